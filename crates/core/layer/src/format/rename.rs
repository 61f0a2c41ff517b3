//! Copies a layer under another ID, which its header, its footer and every block's checksum include.

use std::io::{self, Write};

use super::block;
use super::footer::{FOOTER_BYTES, HEADER_BYTES, encode_header};
use super::reader::{LayerReader, ReadAt};
use crate::LayerId;

/// Writes `layer` as the layer `id`, one block at a time. Its size and contents stay the same.
///
/// # Errors
/// Those of the source and of `sink`, or `InvalidData` for a corrupt block.
pub fn write_renamed(layer: &LayerReader<impl ReadAt>, id: LayerId, sink: &mut impl Write) -> io::Result<()> {
    let (source, mut footer) = (layer.source(), *layer.footer());
    let old = std::mem::replace(&mut footer.desc.id, id);
    sink.write_all(&encode_header(id, footer.desc.kind))?;
    let (mut offset, end) = (HEADER_BYTES as u64, footer.desc.bytes - FOOTER_BYTES as u64);
    while offset < end {
        let corrupt = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("layer {old} has a corrupt block at offset {offset}"),
            )
        };
        let length = block::length(&source.read_at(offset, block::HEADER_BYTES)?);
        let length = length
            .filter(|length| *length as u64 <= end - offset)
            .ok_or_else(corrupt)?;
        let mut bytes = Vec::from(source.read_at(offset, length)?);
        block::rename(&mut bytes, offset, old, id).ok_or_else(corrupt)?;
        sink.write_all(&bytes)?;
        offset += length as u64;
    }
    sink.write_all(&footer.encode())
}
