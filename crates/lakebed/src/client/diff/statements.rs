//! The statements of a schema dump, and the differences between two lists of them.

use std::time::{Duration, Instant};

use similar::{Algorithm, DiffTag, TextDiff, capture_diff_slices_deadline};

/// After this long, a diff is completed with larger hunks than necessary.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Splits a dump, leaving out comments, psql commands and session settings. Quoted text, such as a function's body, is kept
/// whatever it looks like.
pub fn of(dump: &str) -> Vec<String> {
    // These two are properties of the relations that follow, so a change of value is part of the schema.
    let mut storage = [
        ("SET default_tablespace = ", "'';\n"),
        ("SET default_table_access_method = ", "heap;\n"),
    ];
    let (mut statements, mut current, mut quote) = (Vec::new(), String::new(), None);
    for line in dump.split_inclusive('\n') {
        if current.is_empty() {
            if let Some((prefix, value)) = storage.iter_mut().find(|(prefix, _)| line.starts_with(prefix)) {
                let new = &line[prefix.len()..];
                if std::mem::replace(value, new) == new {
                    continue;
                }
            } else if is_noise(line, statements.is_empty()) {
                continue;
            }
        }
        // A semicolon alone does not end a rule or a BEGIN ATOMIC body.
        if quote.is_none() && line == "\n" && current.ends_with(";\n") {
            statements.push(std::mem::take(&mut current));
        } else {
            let replacement = quote.is_none().then(|| without_column_version(line)).flatten();
            quote = open_quote(line, quote);
            current += replacement.as_deref().unwrap_or(line);
        }
    }
    statements.extend((!current.is_empty()).then_some(current));
    statements
}

fn is_noise(line: &str, in_preamble: bool) -> bool {
    let starts = |prefixes: &[&str]| prefixes.iter().any(|prefix| line.starts_with(prefix));
    starts(&["\n", "--", "\\restrict ", "\\unrestrict "])
        || in_preamble && starts(&["SET ", "SELECT pg_catalog.set_config("])
}

/// What remains of a line that sets the internal column option `pg_attver`. Only a `pg_dump` that is older than its server prints it.
fn without_column_version(line: &str) -> Option<String> {
    let (head, options) = line.strip_suffix(");\n")?.rsplit_once(" SET (")?;
    let (versions, others): (Vec<_>, Vec<_>) =
        options.split(", ").partition(|it| it.starts_with("pg_attver="));
    (head.starts_with("ALTER ") && !versions.is_empty()).then(|| match others.is_empty() {
        true => String::new(),
        false => format!("{head} SET ({});\n", others.join(", ")),
    })
}

/// The quotation mark or dollar tag that is open after a line. pg_dump escapes a mark only by doubling it, and quotes names
/// that contain a dollar sign.
fn open_quote<'a>(mut rest: &'a str, mut open: Option<&'a str>) -> Option<&'a str> {
    loop {
        if let Some(mark) = open {
            let Some((_, after)) = rest.split_once(mark) else {
                return open;
            };
            rest = after;
        }
        rest = &rest[rest.find(['\'', '"', '$'])?..];
        let length = match rest.strip_prefix('$') {
            None => Some(1),
            Some(tag) => {
                let after = tag.trim_start_matches(|c: char| c == '_' || c.is_ascii_alphabetic());
                after.starts_with('$').then_some(rest.len() - after.len() + 1)
            }
        };
        open = length.map(|length| &rest[..length]);
        rest = &rest[length.unwrap_or(1)..];
    }
}

/// The hunks of a unified diff. Each has whole statements, so a changed column appears with its table's name.
pub fn hunks(old: &[String], new: &[String]) -> String {
    let deadline = Instant::now() + TIMEOUT;
    let (mut text, mut positions) = (String::new(), [0, 0]);
    for operation in capture_diff_slices_deadline(Algorithm::Patience, old, new, Some(deadline)) {
        let sides = [
            old[operation.old_range()].concat(),
            new[operation.new_range()].concat(),
        ];
        let lines = sides
            .each_ref()
            .map(|side| side.split_inclusive('\n').collect::<Vec<_>>());
        let [from, to] = [0, 1].map(|side| {
            let (start, count) = (positions[side], lines[side].len());
            positions[side] += count;
            format!("{},{count}", start + count.min(1))
        });
        if operation.tag() != DiffTag::Equal {
            text += &format!("@@ -{from} +{to} @@\n");
            let diff = TextDiff::configure()
                .algorithm(Algorithm::Patience)
                .deadline(deadline)
                .diff_slices(&lines[0], &lines[1]);
            text.extend(
                diff.iter_all_changes()
                    .map(|line| format!("{}{line}", line.tag())),
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noise_is_removed_but_not_its_like_in_quotes() {
        let kept = [
            "CREATE FUNCTION f() AS $_$ $$ it's;\n\n--\nSET a = 1;\n\n\\restrict x\n$_$;\n",
            "CREATE FUNCTION g(int)\nBEGIN ATOMIC\n SELECT $1;\n SELECT $1;\nEND;\n",
            "COMMENT ON TABLE \"a'$$\" IS 'it''s;\n\n-- text\n';\n",
            "SET default_tablespace = fast;\n",
            "SET default_tablespace = '';\n",
        ];
        let dump = format!(
            "--\n\n\\restrict K\n\nSET a = 0;\nSELECT pg_catalog.set_config('x');\n\nSET default_tablespace = '';\n\n{}\n\
             SET default_table_access_method = heap;\n\n\\unrestrict K\n\n",
            kept.join("\n\n--\n-- Name: it's; Type: TABLE\n--\n\n")
        );
        assert_eq!(of(&dump), kept);
    }

    #[test]
    fn the_versions_of_columns_are_no_part_of_a_schema() {
        let set = |options: &str| format!("ALTER TABLE ONLY t ALTER COLUMN a SET ({options});\n");
        let (version, both) = (set("pg_attver=7"), set("pg_attver=8, n_distinct=2"));
        let function = format!("CREATE FUNCTION f() AS $$\n{version}$$;\n");
        assert_eq!(
            of(&format!("T;\n{version}{both}\n{function}")),
            [format!("T;\n{}", set("n_distinct=2")), function]
        );
    }

    #[test]
    fn a_hunk_has_the_changed_statements_and_no_others() {
        let old = of("A;\n\nT (\n1\n2\n3\n4\n);\n\nB;\n");
        let new = of("A;\n\nT (\n1\n2\n3\n5\n);\n\nB;\n\nC;\n");
        assert_eq!(
            hunks(&old, &new),
            "@@ -2,6 +2,6 @@\n T (\n 1\n 2\n 3\n-4\n+5\n );\n@@ -8,0 +9,1 @@\n+C;\n"
        );
    }
}
