//! Keeps a copy of a directory away from its original.
//!
//! The copy's nodes have stored the addresses of the original's, and belong to the same cluster. So its first start takes
//! other ports, and keeps the original from running until every node knows them.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use super::Layout;

/// A link to the original, until a start has succeeded.
const MARKER: &str = "config/original";

/// The place from which a directory was copied or moved.
#[derive(Debug)]
pub(super) struct Origin {
    lock: Option<File>,
    marker: PathBuf,
}

/// Each start writes the directory's path into the configuration.
fn last_place(path: &Path) -> Option<PathBuf> {
    let config: toml::Table = fs::read_to_string(path.join("config/controller.toml"))
        .ok()?
        .parse()
        .ok()?;
    let data = config.get("controller")?.get("data_dir")?.as_str()?;
    Path::new(data).parent().map(Path::to_owned)
}

impl Origin {
    /// If the directory has not started at this place yet, locks the previous one and forgets the ports of the nodes.
    pub fn leave(path: &Path, layout: &mut Layout) -> anyhow::Result<Option<Origin>> {
        let identity = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
        let marker = path.join(MARKER);
        let marked = marker.read_link().ok();
        let place = marked.clone().or_else(|| last_place(path));
        let Some(place) = place.filter(|place| identity(place) != identity(path)) else {
            return Ok(None);
        };
        // After a move, an unrelated tier may be there.
        let nodes = |it: &Layout| {
            [
                &it.safekeeper_ports[..],
                &it.pageserver_ports,
                &[it.controller_port],
            ]
            .concat()
        };
        let shares_ports = |other| nodes(&other).iter().any(|port| nodes(layout).contains(port));
        let is_related = marked.is_some() || super::read(&place).is_ok_and(shares_ports);
        ensure!(
            !is_related || !path.join(super::STORE_FILE).exists(),
            "{} is a copy of {}, and both would write to one bucket: remove one of them",
            path.display(),
            place.display()
        );
        let lock = File::open(place.join("lock")).ok().filter(|_| is_related);
        ensure!(
            lock.as_ref().is_none_or(|lock| lock.try_lock_shared().is_ok()),
            "{} is a copy of {original}, which is running: run `lakebed down --dir {original}` for the copy's first start. \
             Afterwards both can run",
            path.display(),
            original = place.display()
        );
        // The original may have been moved too, and then has kept its controllers' ports.
        ensure!(
            is_related || !super::has_listener(layout.controller_port),
            "{} was moved or copied, and port {} is in use, perhaps by its original: stop that for this one start",
            path.display(),
            layout.controller_port
        );
        for name in ["objects", "objects/tenants", "objects/safekeepers"] {
            let own = path.join(name);
            ensure!(
                !is_related || !own.exists() || identity(&own) != identity(&place.join(name)),
                "{} is shared with {}: replace the link by a copy of its target",
                own.display(),
                place.display()
            );
        }
        if is_related && marked.is_none() {
            std::os::unix::fs::symlink(&place, &marker)
                .with_context(|| format!("cannot create {}", marker.display()))?;
        }
        layout.safekeeper_ports.fill(0);
        layout.pageserver_ports.fill(0);
        // Clients may have stored the address of a directory that was only moved.
        if is_related {
            (layout.controller_port, layout.supervisor_port) = (0, 0);
            layout.more_controllers.fill([0; 2]);
        }
        Ok(Some(Origin { lock, marker }))
    }

    pub fn release(&self) {
        // A failure only makes the next start careful again.
        let _ = fs::remove_file(&self.marker);
        let _ = self.lock.as_ref().map(File::unlock);
    }
}
