//! The directory of `lakebed up`: what is where, which ports, one process at a time.
//!
//! | name | content |
//! |---|---|
//! | `lakebed.json` | format, ports, numbers of nodes: a port changes only if it is in use at a start |
//! | `options.json` | the options that later starts reuse |
//! | `store` | URL of the bucket, if that takes the place of `objects/` |
//! | `public.json`, `pki/`, `ca.crt` | how other hosts reach it; its CA and certificates; what clients trust |
//! | `lock` | held while it runs |
//! | `config/` | TOML file of each role, written at each start, and the socket for `lakebed down` |
//! | `controller/`, `controller-N/`, `safekeeper-N/`, `pageserver-N/`, `objects/` | their data |
//! | `computes/` | each emptied at its start and, but for the log of Postgres, at its end |
//! | `lake/` | temporary files of a lake worker |
//! | `mask.key` | wraps the mask keys in the controllers' state |
//! | `log/` | standard error of each process, in two files at most |

mod origin;
mod public;

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lakebed_fs::atomic;
use lakebed_fs::owner::Owner;
use lakebed_fs::permissions;
use lakebed_pghost::directory::check_compute_directory;
use serde::{Deserialize, Serialize};

use super::ports::{Reservation, has_listener, reserve_all};
use super::tenant::BRANCH;
use origin::Origin;
use public::Opening;
pub use public::Public;

/// Newest format of the directory that this version knows.
/// 2 has more than one controller, and 3 a bucket; a directory stays at the lowest that it can.
const FORMAT: u32 = 3;
const BUCKET_FORMAT: u32 = 3;
const STORE_FILE: &str = "store";
/// The port at which clients reach `main` without naming its endpoint.
pub const USUAL_PG_PORT: u16 = 55432;
/// Away from the ports that follow [`USUAL_PG_PORT`], which people give to further computes.
const USUAL_GATEWAY_PORT: u16 = 56432;
const USUAL_CONSOLE_PORT: u16 = 56480;
/// The environment variable with the password for `lakebed up`. Child processes do not inherit it.
pub const PASSWORD_VARIABLE: &str = "LAKEBED_PASSWORD";
/// Longer than the lease of a compute whose safekeepers have stopped.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(30);

/// The contents of `lakebed.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Format of the directory.
    pub format: u32,
    /// Port of the controller's gRPC service.
    pub controller_port: u16,
    /// Port of the supervisor's gRPC service.
    pub supervisor_port: u16,
    /// Port of each safekeeper.
    pub safekeeper_ports: Vec<u16>,
    /// Port of each pageserver.
    pub pageserver_ports: Vec<u16>,
    /// Ports of the admin services: controller, safekeepers, pageservers, in this order.
    pub admin_ports: Vec<u16>,
    /// The gRPC and admin port of each controller after the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_controllers: Vec<[u16; 2]>,
    /// The gateway's Postgres and admin port. Earlier releases ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_ports: Option<[u16; 2]>,
}

/// The directory, held by this process.
#[derive(Debug)]
pub struct UpDirectory {
    /// Where.
    pub path: PathBuf,
    /// What was decided.
    pub layout: Layout,
    /// It was made just now.
    pub fresh: bool,
    /// Port of the compute on the first branch.
    pub postgres: Reservation,
    _ports: Vec<Reservation>,
    /// Dropped while the lock is held.
    opening: Opening,
    _lock: File,
    origin: Option<Origin>,
    bucket: Option<String>,
    public: Option<Public>,
}

/// Requirements for an [`UpDirectory`].
#[derive(Debug, Default)]
pub struct Needs<'a> {
    /// Least number of controllers.
    pub controllers: u8,
    /// Least number of safekeepers.
    pub safekeepers: u8,
    /// Number of shards of a new directory.
    pub shards: u8,
    /// Port of Postgres; 0 for any.
    pub pg_port: u16,
    /// Port of the gateway; none for the one that it had, or else a free one.
    pub gateway_port: Option<u16>,
    /// Name of the user that Postgres runs as.
    pub run_as: &'a str,
    /// Its IDs, when this process is root.
    pub owner: Owner,
}

/// Requirements besides [`Needs`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct MoreNeeds {
    /// Port of the console and HTTP API; none for the one that they had.
    pub console_port: Option<u16>,
    /// The option that errors recommend for a busy Postgres or gateway port, if not their own.
    pub port_option: Option<&'static str>,
    /// URL of the object store; none for the one that it had, or else its own `objects/`.
    pub store: Option<String>,
    /// How other hosts reach it from now on.
    pub public: Option<Public>,
}

/// Where `lakebed up` keeps everything without `--dir`.
pub fn default_directory() -> anyhow::Result<PathBuf> {
    let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
    if let Some(path) = variable("LAKEBED_DIR") {
        // An empty one is the result of a failed command, and must not select another tier.
        return std::path::absolute(path).context("LAKEBED_DIR is not a path");
    }
    if rustix::process::geteuid().is_root() {
        return Ok(PathBuf::from("/var/lib/lakebed"));
    }
    let current = std::env::current_dir().context("the current directory")?;
    Ok(user_directory(
        &current,
        variable("XDG_DATA_HOME"),
        variable("HOME"),
    ))
}

/// Earlier releases used `./lakebed-data`.
fn user_directory(current: &Path, data_home: Option<PathBuf>, home: Option<PathBuf>) -> PathBuf {
    let local = current.join("lakebed-data");
    let mut parents = data_home
        .into_iter()
        .chain(home.map(|home| home.join(".local/share")));
    match parents.find(|parent| parent.is_absolute()) {
        Some(parent) if local.symlink_metadata().is_err() => parent.join("lakebed"),
        _ => local,
    }
}

/// The directory to use.
pub fn directory(given: Option<&Path>) -> anyhow::Result<PathBuf> {
    match given {
        Some(path) => std::path::absolute(path).with_context(|| format!("{}", path.display())),
        None => default_directory(),
    }
}

/// Reads the layout of a directory that some `lakebed up` has made.
pub fn read(path: &Path) -> anyhow::Result<Layout> {
    let file = path.join("lakebed.json");
    let text = match fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => bail!(
            "no tier found in {}: start one with `lakebed up`, or select one with --dir or --connect",
            path.display()
        ),
        Err(error) => return Err(error).with_context(|| format!("reading {}", file.display())),
    };
    #[derive(Deserialize)]
    struct OnlyFormat {
        format: u32,
    }
    let damaged = || format!("{} is corrupt", file.display());
    let OnlyFormat { format } = serde_json::from_str(&text).with_context(damaged)?;
    if format > FORMAT {
        bail!(
            "{} has format {format}, but this version supports up to {FORMAT}: upgrade lakebed. Nothing \
             was changed",
            path.display()
        );
    }
    serde_json::from_str(&text).with_context(damaged)
}

/// As [`read`], for a client. The ports of a stopped tier may be those of another, such as the original of a copy.
///
/// # Errors
/// Also if they are.
pub fn read_for_client(path: &Path) -> anyhow::Result<Layout> {
    let layout = read(path)?;
    let is_stopped = match File::open(path.join("lock")) {
        Ok(lock) => !matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    anyhow::ensure!(
        !(is_stopped && has_listener(layout.controller_port)),
        "`lakebed up` is not running in {}, and another process has its port",
        path.display()
    );
    Ok(layout)
}

impl UpDirectory {
    /// Call it once the tier serves. If the directory is a copy, its original can then start again.
    pub fn note_started(&self) {
        self.origin.iter().for_each(Origin::release);
        self.opening.confirm();
    }

    /// URL of its object storage.
    pub fn store(&self) -> String {
        let own = || lakebed_blobstore::file_address::of_directory(&self.path.join("objects"));
        self.bucket.clone().unwrap_or_else(own)
    }

    /// Whether its objects are outside the directory.
    pub fn has_bucket(&self) -> bool {
        self.bucket.is_some()
    }

    /// How other hosts reach it.
    pub fn public(&self) -> Option<&Public> {
        self.public.as_ref()
    }

    /// Locks the directory and reserves its ports; creates it at the first start. Later starts may add nodes.
    ///
    /// # Errors
    /// The directory is unsuitable, locked or of a newer format, or the Postgres port is taken.
    pub fn take(path: PathBuf, needs: &Needs) -> anyhow::Result<UpDirectory> {
        UpDirectory::take_with(path, needs, &MoreNeeds::default())
    }

    /// As [`UpDirectory::take`].
    ///
    /// # Errors
    /// Also if the console's port is taken.
    pub fn take_with(path: PathBuf, needs: &Needs, more: &MoreNeeds) -> anyhow::Result<UpDirectory> {
        let shown = path.display();
        let socket_port = if needs.pg_port == 0 {
            u16::MAX
        } else {
            needs.pg_port
        };
        check_compute_directory(&path.join("computes").join(BRANCH), socket_port)?;
        permissions::check_reachable(&path, needs.run_as, needs.owner)?;
        let file = path.join("lakebed.json");
        let is_ignorable = |entry| is_ignorable(entry, more.store.is_some());
        if !file.exists() && fs::read_dir(&path).is_ok_and(|mut entries| !entries.all(is_ignorable)) {
            bail!(
                "{shown} is not empty and was not created by `lakebed up`: choose another directory with --dir"
            );
        }
        check_owner(&file, needs.owner)?;
        permissions::create_traversable(&path)?;
        let lock = File::create(path.join("lock")).with_context(|| format!("cannot write to {shown}"))?;
        // A command that looks for a running tier holds the lock for a moment.
        let try_lock = |_| {
            lock.try_lock()
                .inspect_err(|_| std::thread::sleep(Duration::from_millis(50)))
                .is_ok()
        };
        if !(0..20).any(try_lock) {
            bail!(
                "`lakebed up` is already running in {shown}: stop it with `lakebed down`, or choose another directory with --dir"
            );
        }
        let stored = file.exists().then(|| read(&path)).transpose()?;
        wait_for_orphans(&path.join("computes"));
        let postgres = Reservation::exactly(needs.pg_port, more.port_option.unwrap_or("--pg-port"))?;
        let mut layout = stored.clone().unwrap_or_else(|| Layout::new(needs.shards.into()));
        let bucket = settle_bucket(&path, stored.as_ref(), more.store.as_deref())?;
        if bucket.is_some() {
            layout.format = layout.format.max(BUCKET_FORMAT);
        }
        let origin = Origin::leave(&path, &mut layout)?;
        layout.grow(needs.safekeepers.into());
        while layout.controllers().len() < needs.controllers.into() {
            layout.more_controllers.push([0; 2]);
            layout.format = layout.format.max(2);
        }
        // Only one tier can have the usual Postgres port, so only that one competes for the usual gateway port.
        let is_public = more.public.is_some();
        let is_usual = needs.pg_port == USUAL_PG_PORT || is_public;
        let usual = if is_usual { USUAL_GATEWAY_PORT } else { 0 };
        let [gateway, _] = layout.gateway_ports.get_or_insert([usual, 0]);
        // Other hosts would not learn of another port.
        if let Some(port) = needs.gateway_port.or(is_public.then_some(*gateway)) {
            anyhow::ensure!(port != postgres.port, "--gateway-port and --pg-port must differ");
            *gateway = Reservation::exactly(port, more.port_option.unwrap_or("--gateway-port"))?.port;
        }
        let taken = [*gateway, postgres.port];
        let console = layout
            .admin_ports
            .first_mut()
            .context("lakebed.json: too few admin ports")?;
        if stored.is_none() && is_usual {
            *console = USUAL_CONSOLE_PORT;
        }
        if let Some(port) = more.console_port.or(is_public.then_some(*console)) {
            *console = Reservation::exactly(port, "--console-port")?.port;
            anyhow::ensure!(
                !taken.contains(console),
                "--console-port: port {port} is for Postgres clients"
            );
        }
        let ports = reserve_all(layout.ports_mut(), postgres.port)?;
        if stored.as_ref() != Some(&layout) {
            store(&path, &layout).with_context(|| format!("cannot write {}", file.display()))?;
        }
        let opening = Opening::begin(more.public.as_ref(), &path)?;
        // The daemons protect their own data directories and the object store.
        for name in ["config", "log"] {
            fs::create_dir_all(path.join(name)).with_context(|| format!("cannot create {shown}/{name}"))?;
            permissions::make_private(&path.join(name));
        }
        let computes = path.join("computes");
        permissions::create_traversable(&computes)?;
        for directory in [&path, &computes] {
            if !permissions::can_enter(needs.owner, directory)? {
                permissions::make_traversable(directory)
                    .with_context(|| format!("cannot give Postgres access to {shown}"))?;
            }
        }
        Ok(UpDirectory {
            path,
            layout,
            fresh: stored.is_none(),
            postgres,
            _ports: ports,
            opening,
            _lock: lock,
            origin,
            bucket,
            public: more.public.clone(),
        })
    }

    /// Path of a role's TOML file.
    pub fn config(&self, role: &str) -> PathBuf {
        self.path.join("config").join(format!("{role}.toml"))
    }

    /// Path of a process's log.
    pub fn log(&self, name: &str) -> PathBuf {
        self.logs().join(format!("{name}.log"))
    }

    /// Where all logs are.
    pub fn logs(&self) -> PathBuf {
        self.path.join("log")
    }
}

/// The directory's bucket. Only its first start can choose one, because the objects would not follow.
fn settle_bucket(
    path: &Path,
    stored: Option<&Layout>,
    given: Option<&str>,
) -> anyhow::Result<Option<String>> {
    let file = path.join(STORE_FILE);
    let known = match (stored, given) {
        (Some(layout), _) if layout.format == BUCKET_FORMAT => {
            let text =
                fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
            text.trim().to_owned()
        }
        (_, None) => return Ok(None),
        (Some(_), Some(_)) => bail!(
            "{} has its objects in `objects/`, and --store applies only to a new directory",
            path.display()
        ),
        (None, Some(url)) => {
            atomic::replace_with_mode(&file, format!("{url}\n").as_bytes(), 0o600)?;
            url.to_owned()
        }
    };
    anyhow::ensure!(
        given.is_none_or(|url| url == known),
        "this directory has its objects in {known}: remove --store, or edit {} if they have moved",
        file.display()
    );
    Ok(Some(known))
}

/// Root would leave private files in another user's tier, which that user could then no longer start.
fn check_owner(file: &Path, postgres: Owner) -> anyhow::Result<()> {
    // There is a separate user for Postgres only when this process is root.
    let (Some((postgres, _)), Ok(found)) = (postgres, fs::metadata(file)) else {
        return Ok(());
    };
    let (directory, owner) = (file.parent().unwrap_or(file).display(), found.uid());
    if owner == postgres {
        // Root can run this one.
        eprintln!(
            "warning: {directory} belongs to user ID {owner}, who will need `chown -R` to use it again"
        );
    } else if owner != 0 {
        bail!("{directory} belongs to user ID {owner}: run `lakebed up` as that user");
    }
    Ok(())
}

/// The computes of a `lakebed up` that was killed hold their ports and directories until their leases expire.
fn wait_for_orphans(computes: &Path) {
    let deadline = Instant::now() + ORPHAN_TIMEOUT;
    for entry in fs::read_dir(computes).into_iter().flatten().flatten() {
        let running = || File::open(entry.path().join("lock")).is_ok_and(|lock| lock.try_lock().is_err());
        if running() {
            eprintln!(
                "waiting for compute {} of the previous run to stop",
                entry.file_name().display()
            );
        }
        while running() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Left by an interrupted first start, present on any new file system, or an object store to recover from and its keys.
fn is_ignorable(entry: std::io::Result<fs::DirEntry>, has_bucket: bool) -> bool {
    entry.is_ok_and(|entry| match entry.file_name().to_str() {
        Some("lock" | "lakebed.json.new" | "lost+found") => true,
        Some("mask.key" | "pki" | STORE_FILE | "store.new") if has_bucket => true,
        Some("objects") if has_bucket => false,
        Some("objects" | "mask.key" | "pki") => {
            entry.path().with_file_name("objects").join("control").is_dir()
        }
        _ => false,
    })
}

impl Layout {
    /// Addresses of all controllers.
    pub fn controllers(&self) -> Vec<String> {
        let more = self.more_controllers.iter().map(|[port, _]| *port);
        [self.controller_port]
            .into_iter()
            .chain(more)
            .map(local)
            .collect()
    }

    /// As [`Layout::api`], for the clients of a tier that may be public.
    pub fn api_of(&self, public: Option<&Public>) -> Option<String> {
        match public {
            Some(public) => Some(format!("https://{}", public.address(*self.admin_ports.first()?))),
            None => self.api(),
        }
    }

    /// URL of the first controller's HTTP API.
    pub fn api(&self) -> Option<String> {
        self.admin_ports
            .first()
            .map(|port| format!("http://{}", local(*port)))
    }

    /// Address of the first controller.
    pub fn controller(&self) -> String {
        local(self.controller_port)
    }

    /// Address of the gateway.
    pub fn gateway(&self) -> Option<String> {
        self.gateway_ports.map(|[port, _]| local(port))
    }

    /// Address of the supervisor, which is also the agent.
    pub fn supervisor(&self) -> String {
        local(self.supervisor_port)
    }

    /// A layout without safekeepers. Its ports are 0 until they are reserved.
    fn new(shards: usize) -> Layout {
        Layout {
            format: 1,
            more_controllers: Vec::new(),
            gateway_ports: None,
            controller_port: 0,
            supervisor_port: 0,
            safekeeper_ports: Vec::new(),
            pageserver_ports: vec![0; shards],
            admin_ports: vec![0; 1 + shards],
        }
    }

    /// Adds safekeepers until there are this many.
    fn grow(&mut self, safekeepers: usize) {
        while self.safekeeper_ports.len() < safekeepers {
            self.safekeeper_ports.push(0);
            let place = self.safekeeper_ports.len().min(self.admin_ports.len());
            self.admin_ports.insert(place, 0);
        }
    }

    fn ports_mut(&mut self) -> Vec<&mut u16> {
        // The gateway first: of two equal ports the first is kept, and its port is in connection strings.
        let gateway = self.gateway_ports.iter_mut().flatten();
        gateway
            .chain(&mut self.admin_ports)
            .chain([&mut self.controller_port, &mut self.supervisor_port])
            .chain(&mut self.safekeeper_ports)
            .chain(&mut self.pageserver_ports)
            .chain(self.more_controllers.iter_mut().flatten())
            .collect()
    }
}

/// An address on this machine.
pub fn local(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn store(path: &Path, layout: &Layout) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(layout)?;
    // Client commands of other users find the tier through this file. It holds only port numbers.
    atomic::replace_with_mode(&path.join("lakebed.json"), text.as_bytes(), 0o644)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_under_the_home_unless_the_current_directory_has_a_tier() {
        let current = tempfile::tempdir().unwrap();
        let local = current.path().join("lakebed-data");
        let of =
            |data: &str, home: &str| user_directory(current.path(), Some(data.into()), Some(home.into()));
        assert_eq!(of("", "/home/a"), Path::new("/home/a/.local/share/lakebed"));
        assert_eq!(of("/data", "/home/a"), Path::new("/data/lakebed"));
        assert_eq!(of("", ""), local);
        fs::create_dir(&local).unwrap();
        assert_eq!(of("/data", "/home/a"), local);
    }

    #[test]
    fn root_does_not_take_over_the_tier_of_another_user() {
        let file = tempfile::NamedTempFile::new().unwrap();
        if rustix::process::geteuid().is_root() {
            check_owner(file.path(), Some((7, 7))).unwrap();
            std::os::unix::fs::chown(&file, Some(65534), None).unwrap();
        }
        let owner = fs::metadata(&file).unwrap().uid();
        let error = check_owner(file.path(), Some((owner + 1, 0)))
            .unwrap_err()
            .to_string();
        assert!(error.contains("as that user"), "{error}");
        check_owner(file.path(), Some((owner, 0))).unwrap();
        check_owner(file.path(), None).unwrap();
    }

    #[test]
    fn only_the_first_start_chooses_a_bucket() {
        let home = tempfile::tempdir().unwrap();
        let take = |name: &str, store: Option<&str>| {
            let more = MoreNeeds {
                store: store.map(str::to_owned),
                ..MoreNeeds::default()
            };
            let taken = UpDirectory::take_with(home.path().join(name), &Needs::default(), &more);
            taken
                .map(|it| (it.layout.format, it.store()))
                .map_err(|error| error.to_string())
        };
        let chosen = Ok((3, "s3://b/p".to_owned()));
        assert_eq!(
            [take("a", Some("s3://b/p")), take("a", None)],
            [chosen.clone(), chosen]
        );
        assert_eq!(
            fs::read_to_string(home.path().join("a/store")).unwrap(),
            "s3://b/p\n"
        );
        assert!(take("a", Some("s3://b/q")).unwrap_err().contains("s3://b/p"));
        fs::remove_file(home.path().join("a/store")).unwrap();
        assert!(take("a", None).unwrap_err().contains("cannot read"));
        assert_eq!(take("b", None).unwrap().0, 1);
        assert!(
            take("b", Some("s3://b/p"))
                .unwrap_err()
                .contains("only to a new directory")
        );
    }

    #[test]
    fn a_directory_is_made_once_kept_and_held_by_one() {
        let home = std::env::temp_dir().join(format!("lakebed-layout-{}", std::process::id()));
        let take = |safekeepers, shards| {
            UpDirectory::take(
                home.clone(),
                &Needs {
                    safekeepers,
                    shards,
                    ..Needs::default()
                },
            )
        };
        let first = take(3, 2).unwrap();
        assert!(first.fresh && first.layout.safekeeper_ports.len() == 3);
        let error = take(3, 2).unwrap_err().to_string();
        assert!(error.contains("already running"), "{error}");
        let layout = first.layout.clone();
        // Only the lock is released: another test could take a port.
        drop(first._lock);
        let again = take(1, 4).unwrap();
        assert_eq!((again.fresh, &again.layout), (false, &layout));
        drop(again);
        let grown = take(5, 4).unwrap();
        drop(grown._lock);
        let more = grown.layout;
        assert_eq!(more, take(3, 2).unwrap().layout);
        assert_eq!(more.safekeeper_ports.len(), 5);
        assert_eq!(more.safekeeper_ports[..3], layout.safekeeper_ports);
        // The services of the others stay where they were.
        assert_eq!(more.admin_ports[..4], layout.admin_ports[..4]);
        assert_eq!(more.admin_ports[6..], layout.admin_ports[4..]);
        assert_eq!(more.pageserver_ports, layout.pageserver_ports);
        let newer = fs::read_to_string(home.join("lakebed.json"))
            .unwrap()
            .replace("\"format\": 1", "\"format\": 9");
        fs::write(home.join("lakebed.json"), newer).unwrap();
        let error = take(3, 2).unwrap_err().to_string();
        assert!(error.contains("format 9"), "{error}");
        fs::write(home.join("lakebed.json"), "{").unwrap();
        assert!(take(3, 2).is_err());
        fs::remove_file(home.join("lakebed.json")).unwrap();
        let error = take(3, 2).unwrap_err().to_string();
        assert!(error.contains("not empty"), "{error}");
        fs::remove_dir_all(home).unwrap();
    }
}
