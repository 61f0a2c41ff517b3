//! How other hosts reach a directory's tier. While `public.json` exists, every node requires TLS.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

const FILE: &str = "public.json";
const FORMAT: u32 = 1;

/// The contents of `public.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Public {
    format: u32,
    /// The DNS name or IP address that clients use.
    pub host: String,
    /// Where the gateway and the API listen; none for every address of the host's family.
    pub listen: Option<IpAddr>,
    /// The user's certificate and key; none for those of the directory's CA.
    pub certificate: Option<[PathBuf; 2]>,
}

impl Public {
    /// With the directory's own certificates, on every address.
    pub fn new(host: String) -> Public {
        Public {
            format: FORMAT,
            host,
            listen: None,
            certificate: None,
        }
    }

    /// That of a directory; none if it serves only its own host.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(directory: &Path) -> anyhow::Result<Option<Public>> {
        let path = directory.join(FILE);
        let parse = |bytes: Vec<u8>| {
            let public: Public = serde_json::from_slice(&bytes)?;
            ensure!(public.format == FORMAT, "it is of a later release");
            Ok(Some(public))
        };
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => (read.map_err(Into::into).and_then(parse))
                .with_context(|| format!("cannot read {}", path.display())),
        }
    }

    fn store(public: Option<&Public>, directory: &Path) -> anyhow::Result<()> {
        let path = directory.join(FILE);
        let written = match public {
            // Client commands of other users read it.
            Some(public) => {
                lakebed_fs::atomic::replace_with_mode(&path, &serde_json::to_vec(public)?, 0o644).map(drop)
            }
            None if path.exists() => fs::remove_file(&path),
            None => Ok(()),
        };
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// The directory with the CA and a directory of credentials for each role.
    pub fn credentials(directory: &Path) -> PathBuf {
        directory.join("pki")
    }

    /// The address to listen on.
    pub fn ip(&self) -> IpAddr {
        self.listen.unwrap_or(match self.host.contains(':') {
            true => Ipv6Addr::UNSPECIFIED.into(),
            false => Ipv4Addr::UNSPECIFIED.into(),
        })
    }

    /// `HOST:PORT`.
    pub fn address(&self, port: u16) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{port}", self.host),
            false => format!("{}:{port}", self.host),
        }
    }
}

/// Makes a directory private again if its first public start does not succeed.
#[derive(Debug)]
pub(super) struct Opening {
    directory: PathBuf,
    is_on_trial: AtomicBool,
}

impl Opening {
    /// Commands need the file during the start, to recover the tier.
    pub fn begin(public: Option<&Public>, directory: &Path) -> anyhow::Result<Opening> {
        let opening = Opening {
            directory: directory.to_owned(),
            is_on_trial: (!directory.join(FILE).exists()).into(),
        };
        Public::store(public, directory).map(|()| opening)
    }

    pub fn confirm(&self) {
        self.is_on_trial.store(false, Ordering::SeqCst);
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        if *self.is_on_trial.get_mut()
            && let Err(error) = Public::store(None, &self.directory)
        {
            eprintln!("warning: the directory stays public: {error:#}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_frozen_and_outlasts_only_a_successful_start() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, path) = (directory.path(), directory.path().join(FILE));
        let golden = r#"{"format":1,"host":"2001:db8::1","listen":"::","certificate":["/a.crt","/a.key"]}"#;
        fs::write(&path, golden).unwrap();
        let public = Public::read(directory).unwrap().unwrap();
        assert_eq!(public.address(1), "[2001:db8::1]:1");
        Opening::begin(None, directory).unwrap();
        Opening::begin(Some(&public), directory).unwrap();
        assert_eq!(Public::read(directory).unwrap(), None);
        Opening::begin(Some(&public), directory).unwrap().confirm();
        Opening::begin(Some(&public), directory).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), golden);
        fs::write(&path, golden.replace(":1,", ":2,")).unwrap();
        assert!(Public::read(directory).is_err());
    }
}
