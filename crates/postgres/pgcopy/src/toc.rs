//! The table of contents of a `pg_dump` archive, from which objects are removed before `pg_restore` sees them.

use std::collections::HashSet;

use anyhow::Context as _;

/// A row of a system catalog: the OIDs of the catalog and of the object.
pub type ObjectId = (u32, u32);

/// One line of `pg_restore --list`.
pub struct Entry {
    /// Its number in a list for `pg_restore --use-list`.
    pub dump_id: u32,
    /// Zeros for what is part of another object, such as its privileges.
    pub object: ObjectId,
    /// The kind, the schema or `-`, the name and the owner, separated by spaces and without quotes.
    pub description: String,
    dependencies: Vec<u32>,
}

/// Reads the output of `pg_restore --list --verbose`, which replaces line breaks in names.
pub fn parse(listing: &str) -> anyhow::Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    for line in listing.lines() {
        let unexpected = || format!("pg_restore listed something unexpected: {line}");
        if let Some(ids) = line.strip_prefix(";\tdepends on:") {
            let ids: Result<_, _> = ids.split_whitespace().map(str::parse).collect();
            entries.last_mut().with_context(unexpected)?.dependencies = ids.with_context(unexpected)?;
        } else if !line.starts_with(';') {
            entries.push(entry(line).with_context(unexpected)?);
        }
    }
    Ok(entries)
}

fn entry(line: &str) -> Option<Entry> {
    let (dump_id, rest) = line.split_once("; ")?;
    let mut parts = rest.splitn(3, ' ');
    Some(Entry {
        dump_id: dump_id.parse().ok()?,
        object: (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?),
        description: parts.next()?.trim_end().to_owned(),
        dependencies: Vec::new(),
    })
}

/// The dump IDs of some entries, and of all that depend on them.
pub fn with_dependents(entries: &[Entry], is_chosen: impl Fn(&Entry) -> bool) -> HashSet<u32> {
    let mut ids: HashSet<u32> = entries
        .iter()
        .filter(|entry| is_chosen(entry))
        .map(|entry| entry.dump_id)
        .collect();
    loop {
        let before = ids.len();
        for entry in entries {
            if entry.dependencies.iter().any(|id| ids.contains(id)) {
                ids.insert(entry.dump_id);
            }
        }
        if ids.len() == before {
            return ids;
        }
    }
}
