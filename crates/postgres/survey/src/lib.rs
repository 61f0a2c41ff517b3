//! Finds out which components of a [platform](lakebed_pghost::platform) a branch uses, and decides whether it may run on another.
#![forbid(unsafe_code)]

mod decision;
mod finding;
mod origin;
mod rules;
mod server;
mod uses;

pub use decision::{ADOPT_VARIABLE, Decision, Mode, Transition};
pub use finding::{FINDING_FILE, Finding, Object, Platform, SURVEY_FILE, SURVEY_VARIABLE};
pub use origin::Origin;
pub use rules::{MAJOR_VERSION, change_of, component};
pub use server::{Connections, Server};
pub use uses::Uses;
