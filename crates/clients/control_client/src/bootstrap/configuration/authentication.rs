//! Copies `pg_hba.conf` and `pg_ident.conf` with their includes and `@file` lists.
//!
//! A missing part may have held `reject` rules, so it is replaced by rules that reject everything.

use std::ops::Range;
use std::path::Path;

use lakebed_pgconf::Include;
use lakebed_pgconf::access::{MISSING_RULES, REPORTED_RULES};
use lakebed_pgconf::includes::resolve;

use super::{Adapter, BootstrapError, HBA_FILE, IDENT_FILE, ImportNote, RELOCATED, REMEDY, relative};

/// Used when `pg_hba.conf` is not found. These are the rules of a tenant made by `initdb`.
const LOOPBACK_ONLY: &str = "local all,replication all trust
host all,replication all 127.0.0.1/32 trust
host all,replication all ::1/128 trust
";
const REJECT_ALL: &str = "local all,replication all reject\nhost all,replication all all reject\n";

/// What a file holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Rules,
    Maps,
    /// The names of an `@file`.
    Names,
}

impl Adapter<'_> {
    pub(super) fn copy_authentication(&mut self) -> Result<(), BootstrapError> {
        let (parsed, layout) = (self.parsed(), self.layout);
        let source = |name: &str, file: &str| match layout
            .options
            .get(name)
            .or(parsed.get(name).map(|setting| &setting.value))
        {
            Some(path) => layout.locate(Path::new(path)),
            None => layout.default_location(file),
        };
        let (hba, ident) = (source("hba_file", HBA_FILE), source("ident_file", IDENT_FILE));
        let is_found = self.copy_rules(&hba, HBA_FILE, Content::Rules, 0)?;
        if let (false, Some(rules)) = (is_found, &layout.reported.rules) {
            self.put(HBA_FILE, format!("{REPORTED_RULES}{rules}\n"));
        } else if !is_found {
            self.put(HBA_FILE, [MISSING_RULES, LOOPBACK_ONLY].concat());
            self.warn(format!(
                "{} was not found. The branch refuses remote connections, and lets anyone on the compute's host connect as \
                 any role WITHOUT A PASSWORD. {REMEDY}", hba.display()));
        } else if layout.is_assumed() {
            self.warn(format!(
                "the branch takes its access rules from {}; confirm with SHOW hba_file that the server does too",
                hba.display()
            ));
        }
        if !self.copy_rules(&ident, IDENT_FILE, Content::Maps, 0)? {
            self.put(IDENT_FILE, "");
            self.warn(format!(
                "{} was not found, so the branch has no user name maps",
                ident.display()
            ));
        }
        Ok(())
    }

    /// Returns whether the file exists and, for a list of names, is complete.
    fn copy_rules(
        &mut self,
        source: &Path,
        target: &str,
        content: Content,
        depth: usize,
    ) -> Result<bool, BootstrapError> {
        if self.result.files.contains_key(target) {
            return Ok(true);
        }
        let Some(text) = self.copy(source, target, depth)? else {
            return Ok(false);
        };
        let mut rewritten = Vec::new();
        for (original, line) in logical_lines(&text) {
            match self.relocate_line(&line, (source, target), content, depth)? {
                Some(new) if new == line => rewritten.extend(original),
                Some(new) => rewritten.extend([&new[..], b"\n"].concat()),
                None if content == Content::Names => {
                    self.result.files.remove(target);
                    return Ok(false);
                }
                None => {
                    let (instead, effect) = match content {
                        Content::Rules => (REJECT_ALL, "connections that reach this line are rejected"),
                        _ => ("", "the line is commented out"),
                    };
                    rewritten.extend(
                        [
                            lakebed_pgconf::access::NOT_FOUND.as_bytes(),
                            &line[..],
                            b"\n",
                            instead.as_bytes(),
                        ]
                        .concat(),
                    );
                    let names: Vec<_> = references(&line)
                        .into_iter()
                        .map(|reference| reference.path)
                        .collect();
                    self.warn(format!(
                        "{target} refers to {}, which was not found; {effect}. {REMEDY}",
                        names.join(" or ")
                    ));
                }
            }
        }
        self.put(target, rewritten);
        Ok(true)
    }

    /// Copies the files that a line refers to. Returns the line with their new paths, or `None` if one is missing.
    fn relocate_line(
        &mut self,
        line: &[u8],
        (source, target): (&Path, &str),
        content: Content,
        depth: usize,
    ) -> Result<Option<Vec<u8>>, BootstrapError> {
        let mut new = line.to_vec();
        for Reference { directive, at, path } in references(line).into_iter().rev() {
            let included = self.layout.locate(&resolve(source, &path));
            let (kind, content) = directive.map_or((Include::File, Content::Names), |kind| (kind, content));
            let copied = match self.include(kind, &included, |this, source, target| {
                this.copy_rules(source, target, content, depth + 1)
            })? {
                Some(copied) => copied,
                None if kind == Include::IfExists && self.layout.can_see(&included) => self.place(&included),
                None => return Ok(None),
            };
            if resolve(Path::new(target), &path) != Path::new(&copied) {
                let to = relative(target, &copied);
                new.splice(at, format!("\"{}\"", to.replace('"', "\"\"")).into_bytes());
                self.result.notes.push(ImportNote::Setting {
                    name: "include".to_owned(),
                    from: Some(path),
                    to: Some(to),
                    file: target.to_owned(),
                    reason: RELOCATED.to_owned(),
                });
            }
        }
        Ok(Some(new))
    }
}

/// Each record as it stands in the file, and with its continuation lines joined.
fn logical_lines(text: &[u8]) -> Vec<(&[u8], Vec<u8>)> {
    let (mut lines, mut joined, mut start, mut end) = (Vec::new(), Vec::new(), 0, 0);
    for mut line in text.split_inclusive(|&byte| byte == b'\n') {
        end += line.len();
        while let [rest @ .., b'\n' | b'\r'] = line {
            line = rest;
        }
        joined.extend(line.strip_suffix(b"\\").unwrap_or(line));
        if !line.ends_with(b"\\") || end == text.len() {
            lines.push((&text[start..end], std::mem::take(&mut joined)));
            start = end;
        }
    }
    lines
}

/// A path in a record.
struct Reference {
    /// `None` for an `@file`.
    directive: Option<Include>,
    at: Range<usize>,
    path: String,
}

fn references(line: &[u8]) -> Vec<Reference> {
    let tokens = tokens(line);
    if let [(_, word), (at, path)] = &tokens[..]
        && let directive @ Some(_) = Include::named(word)
    {
        return vec![Reference {
            directive,
            at: at.clone(),
            path: path.clone(),
        }];
    }
    let lists = tokens
        .into_iter()
        .filter(|(at, text)| line[at.start] == b'@' && text.len() > 1);
    lists
        .map(|(at, text)| Reference {
            directive: None,
            at: at.start + 1..at.end,
            path: text[1..].to_owned(),
        })
        .collect()
}

/// The position and unquoted text of each token before the comment.
fn tokens(line: &[u8]) -> Vec<(Range<usize>, String)> {
    let (mut tokens, mut at) = (Vec::new(), 0);
    while line.get(at).is_some_and(|&byte| byte != b'#') {
        let (start, mut text, mut quoted) = (at, Vec::new(), false);
        while let Some(&byte) = line.get(at).filter(|byte| quoted || !b" \t\r,#".contains(byte)) {
            let doubled = !quoted && at > start && line[at - 1] == b'"';
            if byte != b'"' || doubled {
                text.push(byte);
            }
            quoted ^= byte == b'"';
            at += 1;
        }
        if at == start {
            at += 1;
        } else {
            tokens.push((start..at, String::from_utf8_lossy(&text).into_owned()));
        }
    }
    tokens
}
