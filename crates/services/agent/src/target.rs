//! Which branch a command about computes means: `BRANCH`, or `TENANT/BRANCH` for another tenant than the first.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::bail;
use lakebed_pghost::directory::check_compute_directory;
use lakebed_placement::Name;
use twox_hash::XxHash3_64;

use super::tenant::TENANT;

/// A branch of some tenant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    tenant: String,
    branch: String,
}

impl FromStr for Target {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Target> {
        let (tenant, branch) = text.split_once('/').unwrap_or((TENANT, text));
        // The names become part of a path.
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_name = |name: &str| !name.is_empty() && !name.starts_with('.') && name.chars().all(plain);
        if !is_name(tenant) || !is_name(branch) {
            bail!(
                "`{text}` is not of the form BRANCH or TENANT/BRANCH; a valid branch name is `{}`",
                Name::similar_to(text)
            );
        }
        Ok(Target::new(tenant, branch))
    }
}

impl Target {
    /// From names that are known to be names.
    pub fn new(tenant: &str, branch: &str) -> Target {
        Target {
            tenant: tenant.to_owned(),
            branch: branch.to_owned(),
        }
    }

    /// Its tenant.
    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    /// Its name.
    pub fn branch(&self) -> &str {
        &self.branch
    }

    /// Path of a connection string.
    pub fn path(&self) -> String {
        format!("{}/{}", self.tenant, self.branch)
    }

    /// The directory of its compute.
    pub fn directory(&self, parent: &Path) -> PathBuf {
        compute_directory(parent, self.file_name())
    }

    /// A name for files, different for every branch: no name has an `@`.
    pub fn file_name(&self) -> String {
        if self.tenant == TENANT {
            self.branch.clone()
        } else {
            format!("{}@{}", self.tenant, self.branch)
        }
    }
}

/// A name that would make the socket path too long is replaced by its hash.
pub(crate) fn compute_directory(parent: &Path, name: String) -> PathBuf {
    let hash = format!("@{:012x}", XxHash3_64::oneshot(name.as_bytes()) >> 16);
    let fits = check_compute_directory(&parent.join(&name), u16::MAX).is_ok();
    parent.join(if fits || name.len() <= hash.len() {
        name
    } else {
        hash
    })
}

/// As a user would write it.
impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.tenant == TENANT {
            f.write_str(&self.branch)
        } else {
            write!(f, "{}/{}", self.tenant, self.branch)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn branches_of_every_tenant_have_names_of_their_own() {
        let table = [
            ("main", "main", "default/main", "main"),
            ("default/main", "main", "default/main", "main"),
            ("acme/main", "acme/main", "acme/main", "acme@main"),
            ("acme/v1.2_x", "acme/v1.2_x", "acme/v1.2_x", "acme@v1.2_x"),
        ];
        for (text, shown, path, file) in table {
            let target: Target = text.parse().unwrap();
            assert_eq!(
                (target.to_string(), target.path(), target.file_name()),
                (shown.to_owned(), path.to_owned(), file.to_owned())
            );
        }
        for text in ["", "/", "a/", "/b", "a/b/c", "..", "a/..", "a@b", "a b"] {
            assert!(text.parse::<Target>().is_err(), "{text}");
        }
    }
}
