//! A current or history layer that is being written.

use std::io::Write;

use lakebed_types::{Lsn, PageKey};

use super::{MergeError, NewLayers, new_layer};
use crate::format::{LayerWriter, WriteError};
use crate::segments::Cut;
use crate::{LayerDesc, LayerKind, Superseded, Value};

#[derive(Debug)]
pub(super) struct Output<S> {
    writer: LayerWriter<S>,
    /// Lowest and highest LSN.
    lsns: (Lsn, Lsn),
    pub superseded: Superseded,
}

impl<S: Write> Output<S> {
    pub fn bytes(&self) -> u64 {
        self.writer.bytes()
    }

    pub fn finish(self) -> Result<(S, LayerDesc), WriteError> {
        self.writer.finish(self.lsns.0, self.lsns.1, &[])
    }
}

/// Appends a value. The first one creates the layer.
pub(super) fn put<S: Write, E>(
    output: &mut Option<Output<S>>,
    layers: &mut impl NewLayers<Sink = S>,
    kind: LayerKind,
    (key, lsn, value): (PageKey, Lsn, &Value),
) -> Result<(), MergeError<E>> {
    let output = match output {
        Some(output) => output,
        None => output.insert(Output {
            writer: new_layer(layers, kind)?,
            lsns: (lsn, lsn),
            superseded: Superseded::default(),
        }),
    };
    output.lsns = (output.lsns.0.min(lsn), output.lsns.1.max(lsn));
    Ok(output.writer.value(&key, lsn, value)?)
}

/// Appends the values of a page that became history, and notes until when they are read.
pub(super) fn put_history<S: Write, E>(
    output: &mut Option<Output<S>>,
    layers: &mut impl NewLayers<Sink = S>,
    key: PageKey,
    cut: &Cut,
) -> Result<(), MergeError<E>> {
    for (lsn, value) in &cut.history {
        put(output, layers, LayerKind::History, (key, *lsn, value))?;
    }
    if let Some(output) = output {
        output.superseded.add_all(&cut.superseded);
    }
    Ok(())
}
