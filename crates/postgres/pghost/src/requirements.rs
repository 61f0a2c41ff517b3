//! What settings need of a host and of each other. Postgres itself finds this out only during a start.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};

use lakebed_fs::owner::Owner;
use lakebed_fs::permissions::can_enter;
use rustix::process::Signal;

use crate::settings::{ask, probe};

/// The settings that [`refusal`] reads even if they have not changed.
pub const CONTEXT: [&str; 7] = [
    "dynamic_library_path",
    "max_connections",
    "reserved_connections",
    "superuser_reserved_connections",
    "ssl",
    "ssl_cert_file",
    "ssl_key_file",
];

/// Why Postgres would not start, or admit no session, on this host after the `changed` ones of `settings` were set. Other
/// settings are not judged, so that mistakes can be corrected one at a time.
pub fn refusal(
    owner: Owner,
    pg_bin: &Path,
    settings: &BTreeMap<String, String>,
    changed: &[String],
) -> Option<String> {
    let changed = || settings.iter().filter(|(name, _)| changed.contains(name));
    let get = |name: &str| settings.get(name).map(String::as_str);
    let number =
        |name, default: i64| get(name).map_or(Some(default), |text| text.parse::<i32>().ok().map(i64::from));
    let file = |name| {
        let path = get(name)?;
        is_missing(owner, Path::new(path)).then(|| format!("the file {path} in {name} does not exist"))
    };
    ask(owner, pg_bin, changed()).or_else(|| {
        changed().find_map(|(name, value)| match name.as_str() {
            "shared_preload_libraries" | "session_preload_libraries" | "local_preload_libraries" => {
                let search = match name.starts_with("local") {
                    true => "$libdir/plugins",
                    false => get("dynamic_library_path").unwrap_or("$libdir"),
                };
                let libdir = library_directory(pg_bin)?;
                if let Some(library) = missing_library(owner, &libdir, search, value) {
                    return Some(format!("the library \"{library}\" in {name} is not installed"));
                }
                let reason = (search == "$libdir").then(|| link_error(owner, pg_bin, &libdir, value))??;
                Some(format!("a library in {name} cannot be loaded: {reason}"))
            }
            "hba_file" => file("hba_file"),
            "ssl" | "ssl_cert_file" | "ssl_key_file" if get("ssl").is_some_and(is_on) => {
                file("ssl_cert_file").or_else(|| file("ssl_key_file"))
            }
            "max_connections" | "reserved_connections" | "superuser_reserved_connections" => {
                let reserved =
                    number("superuser_reserved_connections", 3)? + number("reserved_connections", 0)?;
                (number("max_connections", 100)? <= reserved)
                    .then(|| format!("max_connections must be more than the {reserved} reserved connections"))
            }
            "shared_buffers" => {
                let kib = memory("MemTotal:")? + memory("SwapTotal:")?;
                (buffer_bytes(value)? > kib << 10).then(|| {
                    format!(
                        "shared_buffers = {value} exceeds the host's {} MiB of memory",
                        kib >> 10
                    )
                })
            }
            "huge_pages" if is_on(value) => {
                let on_demand = std::fs::read_to_string("/proc/sys/vm/nr_overcommit_hugepages").ok()?;
                (memory("Hugetlb:")? == 0 && on_demand.trim() == "0")
                    .then(|| "the host has no huge pages; use huge_pages = try".to_owned())
            }
            _ => None,
        })
    })
}

/// The size that a value of `shared_buffers` stands for, if it is written in decimal.
pub fn buffer_bytes(value: &str) -> Option<u64> {
    let number = value.trim_end_matches(char::is_alphabetic);
    let units = [("", 13), ("B", 0), ("kB", 10), ("MB", 20), ("GB", 30), ("TB", 40)];
    let (_, shift) = units
        .into_iter()
        .find(|(unit, _)| *unit == &value[number.len()..])?;
    Some((number.trim().parse::<f64>().ok()? * 2f64.powi(shift)) as u64)
}

fn is_on(value: &str) -> bool {
    ["on", "true", "yes", "1"]
        .iter()
        .any(|word| word.eq_ignore_ascii_case(value))
}

fn memory(key: &str) -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    text.lines()
        .find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
}

/// False where Postgres's user cannot look, so that the answer reveals nothing about other users' files.
fn is_missing(owner: Owner, path: &Path) -> bool {
    let closest = path.ancestors().find(|ancestor| ancestor.exists());
    path.is_absolute()
        && path.try_exists().is_ok_and(|exists| !exists)
        && closest.is_some_and(|closest| can_enter(owner, closest).unwrap_or(false))
}

/// `$libdir`. Not every package has `pg_config`.
pub(crate) fn library_directory(pg_bin: &Path) -> Option<PathBuf> {
    let program = pg_bin.join("postgres").canonicalize().ok()?;
    let prefix = program.ancestors().nth(2)?;
    let candidates = ["lib", "lib/postgresql", "lib64/pgsql"].map(|directory| prefix.join(directory));
    candidates
        .into_iter()
        .find(|directory| directory.join("plpgsql.so").exists())
}

fn missing_library<'a>(owner: Owner, libdir: &Path, search: &str, list: &'a str) -> Option<&'a str> {
    let is_absent = |path: &str| {
        let path = path
            .strip_prefix("$libdir")
            .map_or(path.to_owned(), |rest| format!("{}{rest}", libdir.display()));
        is_missing(owner, Path::new(&format!("{path}.so"))) && is_missing(owner, Path::new(&path))
    };
    library_names(list).find(|name| match name.contains('/') {
        true => is_absent(name),
        false => {
            !name.is_empty()
                && search
                    .split(':')
                    .all(|directory| is_absent(&format!("{directory}/{name}")))
        }
    })
}

fn library_names(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let names = list.split(move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    names.map(|name| name.trim().trim_matches('"'))
}

/// What the dynamic linker finds wrong with the listed libraries that are in `libdir`. It only lists them, and runs none of their code.
fn link_error(owner: Owner, pg_bin: &Path, libdir: &Path, list: &str) -> Option<String> {
    let files: Vec<String> = library_names(list)
        .map(|name| name.strip_prefix("$libdir/").unwrap_or(name))
        .filter(|name| {
            name.chars()
                .all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
        })
        .map(|name| format!("./{}.so", name.strip_suffix(".so").unwrap_or(name)))
        .filter(|file| libdir.join(file).exists())
        .collect();
    if files.is_empty() {
        return None;
    }
    let output = probe(owner, &pg_bin.join("postgres").canonicalize().ok()?)
        .arg("--version")
        .current_dir(libdir)
        .env("LD_TRACE_LOADED_OBJECTS", "1")
        .env("LD_PRELOAD", files.join(" "))
        .output()
        .ok()?;
    if [Signal::BUS, Signal::SEGV]
        .map(Signal::as_raw)
        .map(Some)
        .contains(&output.status.signal())
    {
        return Some("its file is damaged".to_owned());
    }
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    text.lines().find_map(|line| {
        if let Some(dependency) = line.trim().strip_suffix(" => not found") {
            // One of Postgres's own libraries may have been loaded through another setting.
            return (!libdir.join(dependency).exists()).then(|| format!("{dependency} is not installed"));
        }
        let reason = line.split_once("error while loading shared libraries: ");
        if let Some((_, reason)) = reason.or(line.split_once(": ").filter(|_| line.contains(": version `"))) {
            return Some(reason.to_owned());
        }
        let (file, reason) = line
            .split_once("'./")?
            .1
            .split_once("' from LD_PRELOAD cannot be preloaded (")?;
        Some(format!("{file}: {}", reason.split(')').next()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_must_be_intact_and_have_its_dependencies() {
        let (home, pg_bin) = (tempfile::tempdir().unwrap(), lakebed_pgtest::bin_dir());
        let intact = std::fs::read(library_directory(&pg_bin).unwrap().join("auto_explain.so")).unwrap();
        let with = |old: &[u8], new: &[u8]| {
            let at = memchr::memmem::find(&intact, old).unwrap();
            [&intact[..at], new, &intact[at + new.len()..]].concat()
        };
        for (name, bytes) in [
            ("intact", intact.clone()),
            ("needy", with(b"libc.so.6", b"libX")),
            ("newer", with(b"GLIBC_2.", b"GLIBC_9.")),
            ("junk", b"junk".to_vec()),
            ("cut", intact[..2048].to_vec()),
        ] {
            std::fs::write(home.path().join(format!("{name}.so")), bytes).unwrap();
        }
        let error = |list| link_error(None, &pg_bin, home.path(), list);
        assert_eq!(error("intact, /elsewhere/junk"), None);
        assert_eq!(
            error("intact,\"$libdir/junk\"").unwrap(),
            "junk.so: file too short"
        );
        assert_eq!(error("needy.so").unwrap(), "libX.so.6 is not installed");
        assert!(error("newer").unwrap().contains("version `GLIBC_9."));
        assert_eq!(error("cut").unwrap(), "its file is damaged");
    }

    #[test]
    fn a_probe_inherits_only_where_to_find_programs_libraries_and_locales() {
        let output = probe(None, Path::new("env")).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let others = text
            .lines()
            .filter(|line| !line.split('=').next().unwrap().ends_with("PATH"));
        assert_eq!(others.collect::<Vec<_>>(), ["LC_ALL=C"]);
    }
}
