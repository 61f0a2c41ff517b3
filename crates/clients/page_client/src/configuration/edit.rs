//! Edits of a branch's settings files.

use anyhow::{Context, bail, ensure};
use lakebed_pgconf::access::{HBA_FILE, MISSING_RULES, REPORTED_RULES, SEES_CLIENTS};
use lakebed_pgconf::{AUTO_FILE, Configuration, Include, canonical, managed, syntax};

use super::Files;

const UNSET_NOTE: &str = "removed by lakebed config";
const SET_NOTE: &str = "# set by lakebed config\n";

/// The files in the syntax of `postgresql.conf`.
fn settings_files(files: &mut Files) -> impl Iterator<Item = &mut Vec<u8>> {
    let read = Configuration::of_data_directory(files).files;
    files
        .iter_mut()
        .filter(move |(path, _)| read.contains(std::path::Path::new(path)))
        .map(|(_, text)| text)
}

/// Applies `NAME=VALUE`.
pub(super) fn set(files: &mut Files, argument: &str) -> anyhow::Result<()> {
    let (name, value) = argument
        .split_once('=')
        .with_context(|| format!("`{argument}` is not of the form NAME=VALUE"))?;
    // Also accept a line as it is written in a file: `name = 'value'`.
    let value = if name.ends_with(' ') {
        value.trim_start()
    } else {
        value
    };
    let is_quoted = value.starts_with('\'') && value.ends_with('\'') && !value.contains('\n');
    let quoted = syntax::parse(argument.as_bytes()).flatten().find(|_| is_quoted);
    let (name, value) = (
        canonical(name),
        quoted.as_ref().map_or(value, |entry| &entry.value),
    );
    ensure!(
        syntax::is_name(&name) && Include::named(&name).is_none(),
        "`{name}` is not the name of a setting"
    );
    // The next ALTER SYSTEM would rewrite it without the escape, and break the file.
    ensure!(
        !value.contains('\n'),
        "the value of {name} must not contain a newline"
    );
    if let Some(managed) = managed::find(&name).filter(|managed| !managed.accepts(value)) {
        match managed.rule {
            managed::Rule::OneOf(values @ [_, _, ..]) => {
                bail!("`{argument}` is refused: {name} can be {}", values.join(" or "))
            }
            _ => bail!("`{argument}` is refused: {}", managed.reason),
        }
    }
    // A later line supersedes an invalid value, but not a syntax error.
    for text in settings_files(files) {
        let errors: Vec<_> = syntax::parse(text).filter_map(Result::err).collect();
        for error in errors.iter().filter(|error| error.name == name) {
            *text = syntax::comment_out(text, error.line, UNSET_NOTE);
        }
    }
    let auto = files.entry(AUTO_FILE.to_owned()).or_default();
    *auto = [
        syntax::set(auto, &name, value).trim_ascii_end(),
        b"\t",
        SET_NOTE.as_bytes(),
    ]
    .concat();
    Ok(())
}

/// Replaces `pg_hba.conf`.
pub(super) fn set_rules(files: &mut Files, rules: &[u8]) -> anyhow::Result<()> {
    let is_rule = |line: &[u8]| !matches!(line.trim_ascii(), [] | [b'#', ..]);
    ensure!(
        rules.split(|&byte| byte == b'\n').any(is_rule),
        "{HBA_FILE} needs at least one rule"
    );
    let rules = rules.strip_prefix(SET_NOTE.as_bytes()).unwrap_or(rules);
    files.insert(HBA_FILE.to_owned(), [SET_NOTE.as_bytes(), rules].concat());
    Ok(())
}

/// Repeats on a follower's new copy what the user has changed in the `old` one.
pub(super) fn inherit(files: &mut Files, old: &Files) -> anyhow::Result<()> {
    let [before, now] = [old, files].map(Configuration::of_data_directory);
    let [was_on, is_on] =
        [&before, &now].map(|all| Some(syntax::boolean(&all.get(SEES_CLIENTS)?.value) != Some(false)));
    let begins = |files: &Files, line: &str| {
        files
            .get(HBA_FILE)
            .is_some_and(|rules| rules.starts_with(line.as_bytes()))
    };
    let keeps_rules = match was_on {
        // The clients of a follower of release 0.3.0 keep their access.
        None => begins(files, REPORTED_RULES),
        // The source's rules can no longer be read.
        Some(was_on) => was_on && is_on != Some(true) || begins(files, MISSING_RULES),
    };
    if keeps_rules || begins(old, SET_NOTE) {
        files.extend(
            old.get(HBA_FILE)
                .map(|rules| (HBA_FILE.to_owned(), rules.clone())),
        );
    }
    match (was_on, is_on) {
        (None, Some(_)) => unset(files, SEES_CLIENTS)?,
        (Some(true), None | Some(false)) => set(files, &format!("{SEES_CLIENTS}=on"))?,
        _ => {}
    }
    let removed = format!("\t# {UNSET_NOTE}\n");
    for (path, text) in old {
        for line in text.split_inclusive(|&byte| byte == b'\n') {
            if let Some([b'#', line @ ..]) = line.strip_suffix(removed.as_bytes()) {
                remove_again(files, path, line, &before);
            } else if line.ends_with(SET_NOTE.as_bytes())
                && let Some(Ok(entry)) = syntax::parse(line).next()
            {
                set(files, syntax::assignment(&entry.name, &entry.value).trim_end())?;
            }
        }
    }
    Ok(())
}

/// A setting that `before` lacks is removed whatever its value. The source may have removed it too.
fn remove_again(files: &mut Files, path: &str, line: &[u8], before: &Configuration) {
    let entry = syntax::parse(line).flatten().next();
    if let Some(entry) =
        entry.filter(|it| before.get(&it.name).is_none() && Include::named(&it.name).is_none())
    {
        let _ = unset(files, &entry.name);
    } else if let Some(text) = files.get_mut(path)
        && let Some(index) = text
            .split(|&byte| byte == b'\n')
            .position(|own| own.trim_ascii_end() == line)
    {
        *text = syntax::comment_out(text, index + 1, UNSET_NOTE);
    }
}

/// Comments out a setting by name, or a line as `FILE:LINE`.
pub(super) fn unset(files: &mut Files, argument: &str) -> anyhow::Result<()> {
    if let Some((file, line)) = argument.rsplit_once(':') {
        let known = files.keys().cloned().collect::<Vec<_>>().join(", ");
        let text = files
            .get_mut(file)
            .with_context(|| format!("the branch has no configuration file {file}; it has {known}"))?;
        let edited = syntax::comment_out(text, line.parse().unwrap_or(0), UNSET_NOTE);
        ensure!(edited != *text, "{file} has no line {line}");
        *text = edited;
        return Ok(());
    }
    let mut found = false;
    for text in settings_files(files) {
        for line in syntax::lines_of(text, &canonical(argument)) {
            *text = syntax::comment_out(text, line, UNSET_NOTE);
            found = true;
        }
    }
    ensure!(
        found,
        "`{argument}` is not set in the branch's configuration files; see `lakebed config show`"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_copy_keeps_the_users_changes_and_takes_the_sources() {
        let copy = |main: &str, auto: &str, rules: &str| {
            let all = [("postgresql.conf", main), (AUTO_FILE, auto), (HBA_FILE, rules)];
            Files::from(all.map(|(path, text)| (path.to_owned(), text.into())))
        };
        let main = format!("jit = on\n{SEES_CLIENTS} = on\n");
        let fresh = copy(&main, "work_mem = 2MB\ntimezone = UTC\n", REPORTED_RULES);
        let refreshed = |old: &Files| {
            let mut new = fresh.clone();
            inherit(&mut new, old).unwrap();
            new
        };
        let values = |files: &Files| {
            let loaded = Configuration::of_data_directory(files);
            ["jit", "geqo", "work_mem", "timezone", SEES_CLIENTS]
                .map(|name| loaded.get(name).map_or("-", |it| &it.value))
                .join(" ")
        };
        let mut old = copy(&main, "work_mem = 1MB\ngeqo = off\n", "old");
        assert_eq!(refreshed(&old), fresh);
        set(&mut old, "timezone=it's").unwrap();
        unset(&mut old, "jit").unwrap();
        set_rules(&mut old, b"# only a comment\n").unwrap_err();
        set_rules(&mut old, b"mine").unwrap();
        let twice = refreshed(&refreshed(&old));
        assert_eq!(values(&twice), "- - 2MB it's on");
        assert!(twice[HBA_FILE].ends_with(b"mine"));

        let mut old = copy(&main, "", "host a a\nhost b b\n");
        let mut unreadable = copy(&format!("{SEES_CLIENTS} = off"), "", "trust");
        inherit(&mut unreadable, &old).unwrap();
        assert_eq!(
            (&*values(&unreadable), &unreadable[HBA_FILE]),
            ("- - - - on", &old[HBA_FILE])
        );
        unset(&mut old, "pg_hba.conf:1").unwrap();
        let mut tighter = copy(&main, "", "host c c\nhost a a\n");
        inherit(&mut tighter, &old).unwrap();
        assert!(tighter[HBA_FILE].starts_with(b"host c c\n#host a a"));

        let released = refreshed(&refreshed(&copy("", "", "old")));
        assert_eq!(
            (&*values(&released), &*released[HBA_FILE]),
            ("on - 2MB UTC -", &b"old"[..])
        );
    }

    #[test]
    fn set_stores_the_value_as_text_and_repairs_its_line() {
        let table = [
            ("Work-Mem=1 MB", Some("1 MB")),
            ("work_mem = '2MB'", Some("2MB")),
            ("work_mem=it's # \\ ", Some("it's # \\ ")),
            ("work_mem=1\nfsync=off", None),
            ("work_mem", None),
            ("work mem=1", None),
            ("include=other.conf", None),
            ("wal_level=minimal", None),
        ];
        for (argument, expected) in table {
            let mut files = Files::from([("postgresql.conf".to_owned(), Vec::from("work_mem = 17 MB"))]);
            assert_eq!(
                set(&mut files, argument).is_ok(),
                expected.is_some(),
                "{argument}"
            );
            let loaded = Configuration::of_data_directory(&files);
            assert_eq!(loaded.get("work_mem").map(|setting| &*setting.value), expected);
            assert_eq!(loaded.problems.is_empty(), expected.is_some());
        }
    }
}
