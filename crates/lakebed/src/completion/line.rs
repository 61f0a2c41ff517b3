//! Which kind of name an incomplete command line needs next.

use std::path::PathBuf;

use clap::{Arg, Command};

use crate::cli::{self, ClientArgs};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Branch,
    Context,
    Endpoint,
    Job,
    Snapshot,
    Tenant,
}

impl Kind {
    fn of(arg: &Arg) -> Option<Kind> {
        Some(match arg.get_value_names()?.first()?.as_str() {
            "BRANCH" => Kind::Branch,
            "CONTEXT" => Kind::Context,
            "ENDPOINT" => Kind::Endpoint,
            "JOB" => Kind::Job,
            "SNAPSHOT" => Kind::Snapshot,
            "TENANT" => Kind::Tenant,
            _ => return None,
        })
    }
}

/// A name to complete.
pub struct Request {
    pub kind: Kind,
    pub prefix: String,
    /// The options before it that select a cluster.
    pub typed: ClientArgs,
    /// The tenant of an earlier TENANT/BRANCH.
    pub tenant: Option<String>,
}

impl Request {
    /// None unless the line ends in a name.
    pub fn of(line: &str) -> Option<Request> {
        let mut root = cli::command();
        root.build();
        let (mut command, mut position) = (&root, 0);
        let (mut typed, mut tenant) = (ClientArgs::default(), None);
        let mut words = words(line).into_iter().skip(1).peekable();
        loop {
            let word = words.next()?;
            let (arg, value) = if let Some(inner) = command.find_subcommand(&word) {
                command = inner;
                continue;
            } else if !word.starts_with('-') {
                position += 1;
                (command.get_positionals().nth(position - 1)?, word)
            } else if let Some((name, value)) = word.split_once('=') {
                (option(command, name)?, value.to_owned())
            } else {
                let arg = option(command, &word)?;
                if !arg.get_action().takes_values() {
                    continue;
                }
                (arg, words.next()?)
            };
            if words.peek().is_none() {
                // Commands such as `scrub` read a store, which may be another cluster's.
                let is_client = option(command, "--context").is_some() && command.get_name() != "scrub";
                let kind = Kind::of(arg).filter(|kind| *kind == Kind::Context || is_client)?;
                return Some(Request {
                    kind,
                    prefix: value,
                    typed,
                    tenant,
                });
            }
            match arg.get_long() {
                Some("connect") => typed.connect = Some(value),
                Some("context") => typed.context = Some(value),
                Some("credentials") => typed.credentials = Some(path(&value)),
                Some("dir") => typed.dir = Some(path(&value)),
                None => tenant = tenant.or(value.split_once('/').map(|(tenant, _)| tenant.to_owned())),
                Some(_) => {}
            }
        }
    }
}

fn option<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| match word.strip_prefix("--") {
        Some(name) => {
            arg.get_long() == Some(name) || arg.get_all_aliases().unwrap_or_default().contains(&name)
        }
        None => arg.get_short().is_some_and(|short| word == format!("-{short}")),
    })
}

fn path(word: &str) -> PathBuf {
    let in_home = word.strip_prefix("~/").zip(std::env::home_dir());
    in_home.map_or_else(|| word.into(), |(rest, home)| home.join(rest))
}

/// Splits a line and removes its quotes, without expanding anything. The last word may be empty.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), String::new(), None);
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match (character, quote) {
            _ if quote == Some(character) => quote = None,
            ('\'' | '"', None) => quote = Some(character),
            ('\\', None | Some('"')) => word.extend(characters.next().filter(|next| *next != '\n')),
            (' ' | '\t' | '\n', None) => words.extend((!word.is_empty()).then(|| std::mem::take(&mut word))),
            _ => word.push(character),
        }
    }
    words.push(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_word_is_recognized() {
        for (line, expected) in [
            ("branch delete ", Some((Kind::Branch, ""))),
            ("-o json branches rm -y  acme/d", Some((Kind::Branch, "acme/d"))),
            (
                "branch create x --at '1 hour ago' --from=m",
                Some((Kind::Branch, "m")),
            ),
            ("endpoint show ", Some((Kind::Endpoint, ""))),
            ("tenant delete a", Some((Kind::Tenant, "a"))),
            ("lake pause ", Some((Kind::Job, ""))),
            ("context use ", Some((Kind::Context, ""))),
            ("branch delete", None),
            ("branch delete --p", None),
            ("branch delete dev ", None),
            ("branch create ", None),
            ("psql -- ", None),
            ("psql --dir ", None),
            ("scrub s --tenant ", None),
        ] {
            let found = Request::of(&format!("lakebed {line}"));
            assert_eq!(
                found.as_ref().map(|found| (found.kind, &*found.prefix)),
                expected,
                "{line}"
            );
        }
        let found = Request::of(r#"lakebed branch diff --dir /a\ "b c" acme/dev "#).unwrap();
        assert_eq!(
            (found.typed.dir, found.tenant),
            (Some("/a b c".into()), Some("acme".into()))
        );
    }
}
