//! Which Postgres programs there are, of which version and where.

use std::os::unix::process::CommandExt;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{LazyLock, Mutex};
use std::{env, fmt, fs, thread};

use lakebed_types::PgVersion;

use crate::{is_full_run, other_user, run};

/// The releases that `tests/postgres-builds` provides; of version 15, any. The heap records differ between those of 17.
pub const RELEASES: [(u16, u16); 6] = [(15, 0), (16, 16), (17, 10), (17, 12), (18, 7), (19, 0)];

/// Clients that speak to a server of any version, so that those of another installation will do.
const CLIENTS: [&str; 3] = ["psql", "pgbench", "pg_isready"];

/// Directory of the programs of version 15: `PG_BIN`, or where Debian puts them.
pub fn bin_dir() -> PathBuf {
    let dir = bin_dir_15();
    assert!(
        dir.join("postgres").exists(),
        "no Postgres in {}: install postgresql-15, or set PG_BIN to the directory of its programs",
        dir.display()
    );
    dir
}

fn bin_dir_15() -> PathBuf {
    env::var_os("PG_BIN").map_or_else(|| PathBuf::from("/usr/lib/postgresql/15/bin"), PathBuf::from)
}

/// A command that runs one of the programs of version 15 as a user that Postgres accepts.
pub fn program(name: &str) -> Command {
    as_postgres(&bin_dir().join(name))
}

/// A command that runs any program as a user that Postgres accepts.
pub fn as_postgres(program: &Path) -> Command {
    let mut command = Command::new(program);
    if let Some((uid, gid)) = other_user() {
        command.uid(uid).gid(gid);
    }
    command
}

/// Where `tests/postgres-builds` keeps what it provides; the rule is the script's.
fn cache_dir() -> PathBuf {
    let set = |name| {
        env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    if let Some(dir) = set("LAKEBED_POSTGRES_BUILDS") {
        return dir;
    }
    if rustix::process::geteuid().is_root() {
        return PathBuf::from("/var/cache/lakebed/postgres");
    }
    set("XDG_CACHE_HOME")
        .or_else(|| set("HOME").map(|home| home.join(".cache")))
        .expect("HOME, XDG_CACHE_HOME or LAKEBED_POSTGRES_BUILDS must be set")
        .join("lakebed/postgres")
}

/// The programs of one release of Postgres.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Installation {
    /// Major version, as in 17 of `17.11`.
    pub major: u16,
    /// Minor release, as in 11 of `17.11`.
    pub minor: u16,
    /// Directory of its programs.
    pub bin_dir: PathBuf,
}

impl Installation {
    /// What is served where nothing else is asked for: see [`bin_dir`].
    pub fn default_15() -> Installation {
        static FOUND: LazyLock<Installation> = LazyLock::new(|| Installation::in_dir(bin_dir()));
        FOUND.clone()
    }

    /// Every installation that there is, the lowest version first: version 15 and what `tests/postgres-builds` made.
    pub fn all() -> Vec<Installation> {
        static FOUND: LazyLock<Vec<Installation>> = LazyLock::new(Installation::find_all);
        FOUND.clone()
    }

    fn find_all() -> Vec<Installation> {
        let cached = fs::read_dir(cache_dir()).into_iter().flatten();
        // Builds are named after their releases, so none has to be started.
        let named =
            |entry: fs::DirEntry| Installation::of(entry.file_name().to_str()?, entry.path().join("bin"));
        let mut all: Vec<Installation> = cached
            .filter_map(|entry| named(entry.expect("an entry of the cache of builds")))
            .filter(|build| build.bin_dir.join("postgres").exists())
            .chain(
                bin_dir_15()
                    .join("postgres")
                    .exists()
                    .then(Installation::default_15),
            )
            .collect();
        all.sort();
        all
    }

    /// The newest supported release.
    pub fn newest() -> Installation {
        Installation::need(19, 0)
    }

    /// A release of 18 that has `pg_upgrade`.
    pub fn upgrading_18() -> Installation {
        Installation::need(18, 6)
    }

    /// Debian's build of 19, which has `pg_upgrade`. It may be a release candidate.
    pub fn upgrading_19() -> Installation {
        let newest = Installation::need(19, 0);
        Installation {
            bin_dir: newest.bin_dir.with_file_name("debian/usr/lib/postgresql/19/bin"),
            ..newest
        }
    }

    /// Its major version.
    pub fn version(&self) -> PgVersion {
        u32::from(self.major).try_into().expect("a supported version")
    }

    /// The releases that this run covers: the oldest and the newest major version, or in a full run all of [`RELEASES`].
    ///
    /// # Panics
    /// When one is missing, with the command that provides it.
    pub fn tested() -> Vec<Installation> {
        let later = RELEASES[1..]
            .iter()
            .filter(|release| is_full_run() || Some(*release) == RELEASES.last());
        let mut tested = vec![Installation::default_15()];
        tested.extend(later.map(|(major, minor)| Installation::need(*major, *minor)));
        tested
    }

    /// As [`Installation::tested`], with only the latest release of each major version.
    pub fn tested_majors() -> Vec<Installation> {
        let mut tested = Installation::tested();
        tested.reverse();
        tested.dedup_by_key(|installation| installation.major);
        tested.reverse();
        tested
    }

    /// This release alone, or in a full run [`Installation::tested_majors`].
    pub fn or_all_majors(self) -> Vec<Installation> {
        if is_full_run() {
            Installation::tested_majors()
        } else {
            vec![self]
        }
    }

    /// Runs a test on this release alone, or in a full run as [`Installation::each`] does.
    pub fn or_each(self, test: impl Fn(&Installation) + Sync) {
        if is_full_run() {
            Installation::each(test)
        } else {
            test(&self)
        }
    }

    /// One release of each major version, even in a run that is not full.
    pub fn every_major() -> Vec<Installation> {
        let mut later = RELEASES[1..].to_vec();
        later.dedup_by_key(|(major, _)| *major);
        let later = later
            .into_iter()
            .map(|(major, minor)| Installation::need(major, minor));
        [Installation::default_15()].into_iter().chain(later).collect()
    }

    /// Runs a test against each of [`Installation::tested`], as many at a time as there are processors. The next one begins as soon as one is done:
    /// they take from seconds to minutes, since some compress WAL slowly.
    ///
    /// # Panics
    /// When the test does, in a thread that has the installation's name.
    pub fn each(test: impl Fn(&Installation) + Sync) {
        let at_a_time = thread::available_parallelism().map_or(1, usize::from);
        let (test, waiting) = (&test, Mutex::new(Installation::tested().into_iter()));
        let next = || waiting.lock().expect("nobody panics with it").next();
        thread::scope(|scope| {
            let in_turn = || {
                while let Some(installation) = next() {
                    let thread = thread::Builder::new().name(format!("Postgres {installation}"));
                    let started = thread.spawn_scoped(scope, move || test(&installation));
                    if let Err(panic) = started.expect("a thread").join() {
                        resume_unwind(panic);
                    }
                }
            };
            for _ in 0..at_a_time {
                scope.spawn(in_turn);
            }
        });
    }

    /// The lowest release of that major version that is at least this one.
    ///
    /// # Panics
    /// When there is none, with the command that provides it.
    pub fn need(major: u16, minor: u16) -> Installation {
        let found = Installation::all()
            .into_iter()
            .find(|one| one.major == major && one.minor >= minor);
        found.unwrap_or_else(|| {
            panic!("Postgres {major}.{minor} is not here: run `tests/postgres-builds {major}.{minor}`")
        })
    }

    fn in_dir(bin_dir: PathBuf) -> Installation {
        let printed = run(Command::new(bin_dir.join("postgres")).arg("--version"));
        // "postgres (PostgreSQL) 15.18 (whose build it is)"
        let release = printed.split_whitespace().nth(2).unwrap_or_default();
        Installation::of(release, bin_dir.clone())
            .unwrap_or_else(|| panic!("{}: no release of Postgres: {printed}", bin_dir.display()))
    }

    fn of(release: &str, bin_dir: PathBuf) -> Option<Installation> {
        let (major, minor) = release.split_once('.')?;
        Some(Installation {
            major: major.parse().ok()?,
            minor: minor.parse().ok()?,
            bin_dir,
        })
    }

    /// A command that runs one of its programs as a user that Postgres accepts. A client that speaks to any version
    /// (`psql`, `pgbench`, `pg_isready`) is another installation's where this one has none.
    pub fn program(&self, name: &str) -> Command {
        let own = self.bin_dir.join(name);
        if own.exists() || !CLIENTS.contains(&name) {
            return as_postgres(&own);
        }
        let others = Installation::all();
        // The latest, as clients know the servers before them.
        let other = others
            .iter()
            .rev()
            .map(|other| other.bin_dir.join(name))
            .find(|other| other.exists());
        as_postgres(&other.unwrap_or_else(|| panic!("no installation of Postgres has {name}")))
    }

    /// Whether heap records of this release name the pages of the visibility map whose bits they clear.
    pub fn names_map_pages(&self) -> bool {
        match self.major {
            ..=16 => false,
            17 => self.minor >= 11,
            18 => self.minor >= 6,
            19.. => true,
        }
    }

    /// The directory of the server's headers. A build without any gets Debian's for its major version.
    ///
    /// # Panics
    /// When they are missing, with the command that provides them.
    pub fn headers(&self) -> PathBuf {
        ["../include/server", "../include/postgresql/server"]
            .map(|own| self.bin_dir.join(own))
            .into_iter()
            .chain([cache_dir().join(format!("headers-{}", self.major))])
            .find(|directory| directory.exists())
            .unwrap_or_else(|| panic!("the headers of Postgres {self} are not here: run `./test --setup`"))
    }

    fn suites_dir(&self) -> PathBuf {
        cache_dir().join(self.to_string()).join("suites")
    }

    /// Whether [`Installation::suites`] exist.
    pub fn has_suites(&self) -> bool {
        self.suites_dir().exists()
    }

    /// Directory of Postgres's own suites for this release: `regress` and `isolation` below it have the programs and
    /// the files.
    ///
    /// # Panics
    /// When it is missing, with the command that provides it.
    pub fn suites(&self) -> PathBuf {
        let dir = self.suites_dir();
        assert!(
            dir.exists(),
            "the suites of Postgres {self} are not here: run `tests/postgres-builds --suites`"
        );
        dir
    }
}

/// The version, as in `17.11`.
impl fmt::Display for Installation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}
