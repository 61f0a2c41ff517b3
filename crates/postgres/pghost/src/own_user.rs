//! A compute with a user ID of its own. It has no TCP port: its sockets are in its directory, which only that user can enter.

use std::fmt;

use anyhow::Context;

/// The environment variable in which an agent gives a compute its [`OwnUser`].
pub const VARIABLE: &str = "LAKEBED_OWN_USER";
/// In the compute's directory: the directory of the socket that replaces the TCP port. Short, because socket paths are limited.
pub const CLIENT_SOCKETS: &str = "net";
/// In the compute's directory: the socket of its admin service.
pub const ADMIN_SOCKET: &str = "admin.sock";

/// Whether this process is such a compute.
pub fn is_assigned() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// A user without an entry in `/etc/passwd`. It is displayed as the value of [`VARIABLE`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnUser {
    /// Both the user ID and the group ID.
    pub id: u32,
    /// Supplementary group IDs.
    pub groups: Vec<u32>,
}

impl OwnUser {
    /// See the fields.
    pub fn new(id: u32, groups: Vec<u32>) -> OwnUser {
        OwnUser { id, groups }
    }

    /// The user that this process is to become.
    ///
    /// # Errors
    /// The variable is malformed.
    pub fn assigned() -> anyhow::Result<Option<OwnUser>> {
        let Some(text) = std::env::var_os(VARIABLE) else {
            return Ok(None);
        };
        let ids: Result<Vec<u32>, _> = text.to_string_lossy().split(',').map(str::parse).collect();
        let mut ids = ids.with_context(|| format!("{VARIABLE} must be a list of numbers"))?;
        Ok(Some(OwnUser::new(ids.remove(0), ids)))
    }
}

impl fmt::Display for OwnUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.id)?;
        self.groups.iter().try_for_each(|group| write!(f, ",{group}"))
    }
}
