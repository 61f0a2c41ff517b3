//! Runs the `sh` blocks of `docs/use/getting-started.md` in one shell. A `text` block is the end of the output of the
//! commands before it. This is not among the whole-tier tests, so that `./test --quick` need not compile those.

use std::path::Path;
use std::process::Command;

use lakebed_pgtest::{bin_dir, free_port, run, temp_dir};

const SEPARATOR: &str = "END-OF-STEP";

#[test]
fn the_tutorial_runs_and_prints_what_it_shows() {
    let port = free_port().to_string();
    let page = include_str!("../../../docs/use/getting-started.md").replace("56432", &port);
    let up = format!("lakebed up --listen {port} --pg-bin \"$PG_BIN\"");
    let mut script = "set -euo pipefail\ntrap 'lakebed down --dir \"$LAKEBED_DIR\"' EXIT\necho\n".to_owned();
    let mut shown = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').expect("a code block") {
            ("sh", commands) => script += &commands.replace("lakebed up", &up),
            ("text", output) => {
                script += &format!("echo {SEPARATOR}\n");
                shown.push(output);
            }
            (language, _) => panic!("a `{language}` block would not be tested"),
        }
    }
    let home = temp_dir();
    let programs = Path::new(env!("CARGO_BIN_EXE_lakebed")).parent().unwrap();
    let path = format!("{}:{}:/usr/bin:/bin", programs.display(), bin_dir().display());
    let mut bash = Command::new("bash");
    bash.args(["-c", &script])
        .current_dir(&home)
        .env("PATH", path)
        .env("PG_BIN", bin_dir());
    let output = run(bash.env("TMPDIR", home.path()).env("PSQLRC", "/dev/null"));

    assert!(shown.len() > 1);
    let steps: Vec<&str> = output.split(SEPARATOR).collect();
    assert_eq!(steps.len(), shown.len() + 1, "{output}");
    for (printed, shown) in steps.iter().zip(shown) {
        assert!(
            printed.ends_with(&format!("\n{shown}")),
            "the page shows:\n{shown}the commands print:{printed}"
        );
    }
}
