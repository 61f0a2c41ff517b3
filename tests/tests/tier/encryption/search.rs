//! Looks for text in files, also inside the compressed blocks of layers and the frames of WAL objects.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use lakebed_layer::format::{Cursor, LayerReader};
use lakebed_types::PageKey;

pub fn files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files(&entry.path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

/// A file's bytes, and whatever decompresses out of them.
fn contents(path: &Path) -> Vec<Bytes> {
    // A running node may have deleted it.
    let stored = Bytes::from(fs::read(path).unwrap_or_default());
    let mut found = vec![stored.clone()];
    if let Ok(object) = lakebed_walframe::Object::open(stored.clone()) {
        found.extend(object.frames().map(|frame| Bytes::from(frame.unwrap().wal)));
    }
    let id = path.file_name().and_then(|name| name.to_str()?.parse().ok());
    if let Some(Ok(layer)) = id.map(|id| LayerReader::open(stored.clone(), id, stored.len() as u64)) {
        found.extend(layer.sections().unwrap());
        let mut cursor = Cursor::new(&layer, PageKey::LOWEST);
        while let Some(piece) = cursor.next(&layer).unwrap() {
            found.extend(piece.values.into_iter().map(|(_, value)| value.body));
        }
    }
    found
}

/// The files at or below `root` that contain `text`.
pub fn containing(root: &Path, text: &str) -> Vec<PathBuf> {
    let finder = memchr::memmem::Finder::new(text);
    let mut paths = files(root);
    paths.retain(|path| contents(path).iter().any(|bytes| finder.find(bytes).is_some()));
    paths
}

/// The layers and WAL objects below `root`, with their bytes.
pub fn encrypted_objects(root: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let read = |path: PathBuf| Some((path.clone(), fs::read(path).ok()?));
    let all = files(root).into_iter().filter_map(read);
    all.filter(|(_, bytes)| lakebed_crypto::container::is_sealed(bytes))
        .collect()
}
