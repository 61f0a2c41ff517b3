//! What the program's end tells other programs.

use std::process::ExitCode;

use lakebed_compute::Unanswered;

use crate::roles::compute_replica::RestartReplica;

/// Nothing is wrong but that others do not answer yet, or that a replica needs a restart: systemd's unit of a compute starts it again (`EX_TEMPFAIL` of
/// `sysexits.h`).
const TRY_AGAIN: u8 = 75;

/// `branch diff --exit-code` found differences. It has printed them, so this is not shown as an error.
#[derive(Debug, thiserror::Error)]
#[error("the schemas differ")]
pub struct Differs;

/// `branch diff --exit-code` failed, which a script must be able to tell from [`Differs`].
#[derive(Debug, thiserror::Error)]
#[error("cannot compare the schemas")]
pub struct NotCompared;

/// A command has printed its result, and ends with this code.
#[derive(Debug, thiserror::Error)]
#[error("exit code {0}")]
pub struct Reported(pub u8);

/// Makes a command whose output is closed, as by `head`, end like other programs. `println!` panics then, and restoring SIGPIPE
/// would also end the process at a closed socket.
pub fn end_quietly_without_reader() {
    const KILLED_BY_SIGPIPE: i32 = 141;
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic
            .payload_as_str()
            .is_some_and(|text| text.starts_with("failed printing to stdout: Broken pipe"))
        {
            std::process::exit(KILLED_BY_SIGPIPE);
        }
        report(panic);
    }));
}

/// Of a command that failed.
pub fn of(error: &anyhow::Error) -> ExitCode {
    if error.is::<NotCompared>() {
        ExitCode::from(2)
    } else if error.is::<Unanswered>() || error.is::<RestartReplica>() {
        ExitCode::from(TRY_AGAIN)
    } else {
        ExitCode::FAILURE
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use anyhow::anyhow;

    use super::*;

    #[test]
    fn systemd_starts_again_what_may_come_back_however_often_that_takes() {
        let failed = |error| format!("{:?}", of(&error));
        assert_eq!(failed(anyhow!("fenced")), format!("{:?}", ExitCode::FAILURE));
        let unanswered = anyhow!("no quorum").context(Unanswered).context("starting");
        assert_eq!(failed(unanswered), format!("{:?}", ExitCode::from(TRY_AGAIN)));

        let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/systemd");
        let has = |role: &str, setting: &str| {
            let unit = std::fs::read_to_string(units.join(format!("lakebed-{role}.service"))).unwrap();
            unit.lines().any(|line| line == setting)
        };
        assert!(has("compute", "Restart=no"));
        assert!(has("compute", &format!("RestartForceExitStatus={TRY_AGAIN}")));
        for role in ["controller", "safekeeper", "pageserver"] {
            assert!(has(role, "Restart=always"), "{role}");
            assert!(has(role, "StartLimitIntervalSec=0"), "{role}");
        }
    }
}
