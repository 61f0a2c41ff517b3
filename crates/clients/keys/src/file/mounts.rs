//! The mount table, which tells a removed key file from a file system that is no longer mounted.

use std::io::{self, ErrorKind};
use std::path::Path;

/// File systems whose server or daemon also denies access when this host's session has expired.
const REMOTE: [&str; 5] = ["nfs", "cifs", "smb", "ceph", "fuse"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mount {
    id: String,
    /// Escaped as in the table.
    point: String,
    pub is_remote: bool,
}

pub(super) struct Mounts(Vec<Mount>);

impl Mounts {
    /// Those of this process; none without `/proc`.
    pub fn read() -> io::Result<Mounts> {
        match std::fs::read("/proc/self/mountinfo") {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                Ok(Mounts(Vec::new()))
            }
            table => Ok(Mounts::parse(&String::from_utf8_lossy(&table?))),
        }
    }

    fn parse(table: &str) -> Mounts {
        let mount = |line: &str| {
            let mut fields = line.split(' ');
            let (id, point) = (fields.next()?, fields.nth(3)?);
            let kind = fields.skip_while(|field| *field != "-").nth(1)?;
            // An automounter's trigger stays when the mount itself fails.
            (kind != "autofs").then(|| Mount {
                id: id.to_owned(),
                point: point.to_owned(),
                is_remote: REMOTE.iter().any(|remote| kind.starts_with(remote)),
            })
        };
        Mounts(table.lines().filter_map(mount).collect())
    }

    /// The mount that holds a path without symbolic links.
    pub fn holding(&self, path: &Path) -> Option<&Mount> {
        let mut escaped = path.to_string_lossy().into_owned();
        for special in ['\\', ' ', '\t', '\n'] {
            escaped = escaped.replace(special, &format!("\\{:03o}", u32::from(special)));
        }
        let above = self
            .0
            .iter()
            .filter(|mount| Path::new(&escaped).starts_with(&mount.point));
        above.max_by_key(|mount| mount.point.len())
    }

    /// What is mounted now where `earlier` was.
    pub fn in_place_of(&self, earlier: &Mount) -> Option<&Mount> {
        self.0.iter().rfind(|mount| mount.point == earlier.point)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_missing_until_something_other_than_an_automounter_takes_its_place() {
        let base =
            "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:9 / /my\\040keys rw shared:1 - autofs auto rw\n";
        let with = |id| {
            Mounts::parse(&format!(
                "{base}{id} 2 0:7 / /my\\040keys rw - nfs4 host:/keys rw\n"
            ))
        };
        let mounted = with(3);
        assert_eq!(mounted.holding(Path::new("/my keys2/a")).unwrap().point, "/");
        let mount = mounted.holding(Path::new("/my keys/a")).unwrap();
        assert!(mount.is_remote);
        assert_eq!(Mounts::parse(base).in_place_of(mount), None);
        assert_eq!(with(4).in_place_of(mount).unwrap().id, "4");
    }
}
