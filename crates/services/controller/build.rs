//! Lists the files of `console/`, so that the program includes them.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::{env, fs};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=console");
    let (mut directories, mut files) = (vec![PathBuf::from("console")], Vec::new());
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            match path.is_dir() {
                true => directories.push(path),
                false => files.push(path),
            }
        }
    }
    files.sort();
    let mut table = String::from("&[\n");
    for path in files {
        let media_type = match path.extension().and_then(|extension| extension.to_str()) {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("svg") => "image/svg+xml",
            // Type declarations, and what editors leave behind.
            _ => continue,
        };
        let name = path.strip_prefix("console")?.display().to_string();
        let source = format!("/{}", path.display());
        writeln!(
            table,
            "({name:?}, {media_type:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {source:?}))),"
        )?;
    }
    Ok(fs::write(
        Path::new(&env::var("OUT_DIR")?).join("console.rs"),
        table + "]\n",
    )?)
}
