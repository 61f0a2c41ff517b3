//! Why a compute has failed. It prints the reason as the last line of its standard output, which needs no disk and which
//! Postgres does not share.

use std::error::Error;
use std::io;

use lakebed_page_client::key_watch::KeyRevoked;
use lakebed_pghost::programs::ProgramsError;
use lakebed_proto::reason::{Failure, Reason};
use rustix::io::Errno;
use serde_json::{Value, json};
use tonic::{Code, Status};

/// In the environment of a compute whose agent reads the report.
pub const VARIABLE: &str = "LAKEBED_EXIT_REPORT";
const FIELD: &str = "exit_reason";
const HOST_ERRORS: [Errno; 9] = [
    Errno::NOSPC,
    Errno::DQUOT,
    Errno::ROFS,
    Errno::MFILE,
    Errno::NFILE,
    Errno::IO,
    Errno::ACCESS,
    Errno::NOMEM,
    Errno::AGAIN,
];

/// The report, without a newline.
pub fn line(reason: Reason) -> String {
    json!({ FIELD: reason.as_str_name() }).to_string()
}

/// `None` if the line is not a report.
pub(crate) fn parse(line: &str) -> Option<Reason> {
    let report: Value = serde_json::from_str(line).ok()?;
    Some(Reason::from_str_name(report[FIELD].as_str()?).unwrap_or_default())
}

/// The reason of the outermost cause that has one.
pub fn reason_of(error: &anyhow::Error) -> Reason {
    error.chain().find_map(classify).unwrap_or_default()
}

/// A failure to start a compute, for the agent's caller.
pub(crate) fn status(code: Code, error: anyhow::Error) -> Status {
    reason_of(&error).status(code, format!("{error:#}"))
}

fn classify(cause: &(dyn Error + 'static)) -> Option<Reason> {
    if let Some(failure) = cause.downcast_ref::<Failure>() {
        Some(failure.reason)
    } else if cause.is::<KeyRevoked>() {
        Some(Reason::KeyRevoked)
    } else if cause.is::<ProgramsError>() {
        Some(Reason::HostFailure)
    } else if let Some(error) = cause.downcast_ref::<io::Error>() {
        match error.get_ref() {
            // The chain skips an error that is wrapped like this.
            Some(inner) => classify(inner),
            None => classify(&Errno::from_io_error(error)?),
        }
    } else {
        HOST_ERRORS
            .contains(cause.downcast_ref()?)
            .then_some(Reason::HostFailure)
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn the_type_of_a_cause_decides_and_its_text_does_not() {
        let full = || io::Error::from(Errno::NOSPC);
        for (error, expected) in [
            (anyhow!(full()), Reason::HostFailure),
            (anyhow!(io::Error::other(full())), Reason::HostFailure),
            (anyhow!(Errno::ROFS), Reason::HostFailure),
            (
                anyhow!(ProgramsError::Missing {
                    path: "postgres".into()
                }),
                Reason::HostFailure,
            ),
            (anyhow!(KeyRevoked(full().to_string())), Reason::KeyRevoked),
            (
                anyhow!(Reason::BranchNeedsRepair.error(full().to_string())),
                Reason::BranchNeedsRepair,
            ),
            (anyhow!(io::Error::from(Errno::NOENT)), Reason::Unspecified),
            (
                anyhow!("the setting `{}` is refused", full()),
                Reason::Unspecified,
            ),
        ] {
            let error = error.context("starting");
            assert_eq!(parse(&line(reason_of(&error))), Some(expected), "{error:#}");
        }
        assert_eq!(
            parse(r#"{"exit_reason":"REASON_OF_A_LATER_RELEASE"}"#),
            Some(Reason::Unspecified)
        );
        assert_eq!(parse(r#"{"ready":true}"#), None);
    }
}
