//! The programs under test: this build and the released ones.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use lakebed_pgtest::run;

/// The limit on the files that computes keep across a clean stop.
pub const KEPT_FILES_VARIABLE: &str = "LAKEBED_KEPT_FILES_BYTES";

/// The environment of an agent or `lakebed up` that keeps no files, so that a restart proves what the tier has.
/// Its configuration overrides that, as does the same variable in the test's environment.
pub fn cold_starts() -> Option<(&'static str, &'static str)> {
    std::env::var_os(KEPT_FILES_VARIABLE)
        .is_none()
        .then_some((KEPT_FILES_VARIABLE, "0"))
}

/// Directory of the programs under test.
pub fn build_dir() -> PathBuf {
    let test = std::env::current_exe().expect("this test's path");
    let directory = test.ancestors().nth(2).expect("the build directory").to_owned();
    for name in ["lakebed", "liblakebed_compute_shim.so"] {
        assert!(
            directory.join(name).exists(),
            "{name} is not in {}: run `cargo build` with the same profile first",
            directory.display()
        );
    }
    directory
}

/// The program under test, run to its end; what it printed on stdout.
pub fn lakebed(arguments: &[&str]) -> String {
    let mut command = Command::new(build_dir().join("lakebed"));
    run(command.args(arguments).envs(lakebed_s3test::CREDENTIALS))
        .trim_end()
        .to_owned()
}

/// Directory of a released commit's programs, which are compiled on first use.
pub fn released_build(commit: &str) -> PathBuf {
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("released-build"));
    // Compiling may take longer than `run` allows.
    let output = command.arg(commit).stderr(Stdio::inherit()).output();
    let output = output.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", output.status);
    PathBuf::from(String::from_utf8_lossy(&output.stdout).trim_end())
}

/// Whether this is the directory of the first release, which lacks zones, `--prewarm` and the health fields of `status`.
pub(crate) fn is_first_release(programs: &Path) -> bool {
    programs.ends_with("42762df")
}
