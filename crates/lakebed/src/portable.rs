//! `--portable`: the form of the connection strings that a command prints.
//!
//! A string for a program that replaces the database name, such as a standby, must not come from here.

use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use lakebed_control_client::endpoint::{self, Login};
use lakebed_control_client::policies::Policies;
use lakebed_controller::http::Endpoint;
use lakebed_proto::v1;

static IS_SELECTED: AtomicBool = AtomicBool::new(false);

/// Sets the form for this process.
pub fn select(is_portable: bool) {
    IS_SELECTED.store(is_portable, Ordering::Relaxed);
}

/// A connection string in the selected form.
pub fn connection_string(info: &v1::EndpointInfo, login: Login<'_>) -> Option<String> {
    if !IS_SELECTED.load(Ordering::Relaxed) {
        return endpoint::connection_string(info, login);
    }
    endpoint::portable_connection_string(info, login).inspect(|url| warn_of_escapes(url))
}

/// An endpoint whose connection strings have the selected form.
pub fn view(info: v1::EndpointInfo, policies: &Policies) -> Endpoint {
    if !IS_SELECTED.load(Ordering::Relaxed) {
        return Endpoint::new(info, policies);
    }
    endpoint::portable_connection_string(&info, Login::admin(&info)).inspect(|url| warn_of_escapes(url));
    Endpoint::new(info, policies).into_portable()
}

fn warn_of_escapes(url: &str) {
    static WARNING: Once = Once::new();
    if url.contains('%') {
        WARNING.call_once(|| {
            eprintln!(
                "warning: the connection string has a %, which some tools refuse, because its role or database needs \
                 escaping; names of ASCII letters, digits, `_`, `-` and `.` need none"
            );
        });
    }
}
