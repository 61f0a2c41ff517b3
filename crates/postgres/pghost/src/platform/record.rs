//! The platform on which a branch was last written. It is a file of the data directory, so it has the history of the data.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use anyhow::{Context, bail, ensure};

use super::{Components, Host};

/// Its name in a data directory.
pub const RECORD_FILE: &str = "lakebed.platform";
const HEADER: &str = "lakebed platform 1";

/// See the module header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// All of the host, used or not, so that the first use of a collation needs no new record.
    pub components: Components,
    /// Indexes may have been written with several versions of these.
    pub suspect: BTreeSet<String>,
    /// The start that stored it has yet to finish the change.
    pub is_changing: bool,
}

impl Record {
    /// Of data that was written only on this host.
    pub fn of(host: &Host) -> Record {
        Record {
            components: host.components.clone(),
            ..Record::default()
        }
    }

    /// Writes it into a data directory that is about to be imported.
    ///
    /// # Errors
    /// It has one already, or cannot be written.
    pub fn write(&self, data: &Path) -> io::Result<()> {
        let (mut file, directory) = (fs::File::create_new(data.join(RECORD_FILE))?, data.metadata()?);
        io::Write::write_all(&mut file, self.encode().as_bytes())?;
        std::os::unix::fs::fchown(file, Some(std::os::unix::fs::MetadataExt::uid(&directory)), None)
    }

    /// Reads it from a compute's directory and removes it. A base backup would carry it to a server that does not maintain it.
    ///
    /// # Errors
    /// It is malformed, or of a later release.
    pub fn take(data: &Path) -> anyhow::Result<Option<Record>> {
        let path = data.join(RECORD_FILE);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        fs::remove_file(path)?;
        Record::decode(&text)
            .map(Some)
            .with_context(|| format!("cannot read the branch's {RECORD_FILE}"))
    }

    /// The stored form.
    pub fn encode(&self) -> String {
        let mut lines = vec![HEADER.to_owned()];
        lines.extend(self.is_changing.then(|| "changing".to_owned()));
        lines.extend(self.suspect.iter().map(|name| format!("suspect\t{name}")));
        lines.extend(
            self.components
                .iter()
                .map(|(name, version)| format!("has\t{name}\t{version}")),
        );
        lines.join("\n") + "\n"
    }

    fn decode(text: &str) -> anyhow::Result<Record> {
        let (mut lines, mut record) = (text.lines(), Record::default());
        ensure!(
            lines.next() == Some(HEADER),
            "its format is unknown; upgrade Lakebed on this host"
        );
        for line in lines {
            match line.split('\t').collect::<Vec<_>>()[..] {
                ["changing"] => record.is_changing = true,
                ["suspect", name] => record.suspect.extend([name.to_owned()]),
                ["has", name, version] => record.components.extend([(name.to_owned(), version.to_owned())]),
                _ => bail!("the line `{line}` is malformed"),
            }
        }
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_frozen_and_others_are_refused() {
        let golden =
            "lakebed platform 1\nchanging\nsuspect\tICU\nhas\tICU\t72.1\nhas\tlibrary vector\tinstalled\n";
        let record = Record::decode(golden).unwrap();
        assert!(record.is_changing && record.suspect.contains("ICU") && record.components["ICU"] == "72.1");
        assert_eq!(record.encode(), golden);
        for text in ["", "lakebed platform 2\n", "lakebed platform 1\nhas\tICU\n"] {
            assert!(Record::decode(text).is_err(), "{text}");
        }
    }
}
