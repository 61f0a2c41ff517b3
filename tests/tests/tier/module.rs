//! Builds Postgres modules without the server's headers.

use std::path::{Path, PathBuf};
use std::process::Command;

use lakebed_pgtest::{Installation, run};

const MAGIC: &str = r#"
static const struct {
    int len, version, max_arguments, max_keys, name_bytes, float8_by_value;
    char abi[32];
#if MAJOR >= 18
    const char *name, *module_version;
#endif
} magic = {sizeof magic, MAJOR * 100, 100, 32, 64, 1, "PostgreSQL"};
const void *Pg_magic_func(void) { return &magic; }
"#;

/// Writes `code` to `source`, and returns the library beside it.
pub fn build(postgres: &Installation, source: &Path, code: &str) -> PathBuf {
    let library = source.with_extension("so");
    std::fs::write(source, [MAGIC, code].concat()).unwrap();
    run(Command::new("cc")
        .args(["-shared", "-fPIC", &format!("-DMAJOR={}", postgres.major), "-o"])
        .arg(&library)
        .arg(source));
    library
}
