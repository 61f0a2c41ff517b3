//! How the import of a branch names its parent.

use prost::Message;

use crate::v1;

/// Path of the chunks that hold an [`v1::ImportParent`].
pub const PARENT_PATH: &str = "/parent";
/// Keeps a chunk below 1 MiB.
const FORKS_PER_CHUNK: usize = 32_768;

/// The chunks whose merged data is `parent`.
pub fn parent_chunks(mut parent: v1::ImportParent) -> Vec<v1::FileChunk> {
    let inherited = std::mem::take(&mut parent.inherited);
    let inherited = inherited.chunks(FORKS_PER_CHUNK).map(|forks| v1::ImportParent {
        inherited: forks.to_vec(),
        ..Default::default()
    });
    let dropped = std::mem::take(&mut parent.dropped);
    let dropped = dropped.chunks(FORKS_PER_CHUNK).map(|forks| v1::ImportParent {
        dropped: forks.to_vec(),
        ..Default::default()
    });
    let chunk = |part: v1::ImportParent| v1::FileChunk {
        path: PARENT_PATH.to_owned(),
        data: part.encode_to_vec().into(),
        ..Default::default()
    };
    std::iter::once(parent)
        .chain(inherited)
        .chain(dropped)
        .map(chunk)
        .collect()
}
