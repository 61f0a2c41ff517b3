//! Decides which rules for sorting and searching text differ between the old data and the new version.

use std::collections::BTreeSet;

use lakebed_catalog::{Change, Collation, DEFAULT_COLLATION, Provider};
use lakebed_pghost::platform::{C_UTF8, Record, is_ordering};
use lakebed_survey::{change_of, component};
use lakebed_types::PgVersion;

pub(crate) struct Rules {
    pub old: PgVersion,
    pub new: PgVersion,
    /// The components of the platform that the data was not, or not only, written with.
    pub replaced: BTreeSet<String>,
}

impl Rules {
    pub fn new((old, written): (PgVersion, &Record), (new, host): (PgVersion, &Record)) -> Rules {
        let differs = |name: &&String| {
            is_ordering(name)
                && host
                    .components
                    .get(*name)
                    .is_some_and(|own| *own != written.components[*name])
        };
        let mut replaced = written.suspect.clone();
        replaced.extend(written.components.keys().filter(differs).cloned());
        Rules { old, new, replaced }
    }

    /// The change of a database that used the collations `before`, and now has those `after`.
    pub fn change(&self, before: &[Collation], after: &[Collation]) -> Change {
        let mut change = change_of(&self.replaced, after);
        // Every major version has had a later Unicode.
        change.unicode = true;
        // The migration notes omit this: for example, the stem of "added" has changed from "ad" to "add".
        let reaches_18 = self.old < PgVersion::V18 && self.new >= PgVersion::V18;
        // Version 19 has another stemmer for Dutch.
        change.stemmers |= reaches_18 || self.old <= PgVersion::V18 && self.new > PgVersion::V18;
        for now in after {
            // One that sorts by code point has a version only in some releases.
            let has_version = component(now).is_some_and(|name| name != C_UTF8);
            let is_same = |old: &Collation| {
                old.name == now.name && old.recorded.as_ref().or(old.actual.as_ref()) == now.actual.as_ref()
            };
            if has_version && !before.iter().any(is_same) && !change.collations.contains(&now.oid) {
                change.collations.push(now.oid);
            } else if now.provider == Provider::Builtin && now.locale != "C" {
                change.character_classes.push(now.oid);
            }
            // Before version 18, text search used libc whatever the provider.
            change.case_folding |=
                now.oid == DEFAULT_COLLATION && reaches_18 && now.provider != Provider::Libc;
        }
        change
    }
}

#[cfg(test)]
mod tests {
    use lakebed_pghost::platform::{GLIBC, ICU};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_collation_has_changed_if_its_version_or_its_library_has() {
        // The provider and locale; the recorded and the new version; a replaced component; order, classes and case folding.
        for (provider, locale, recorded, actual, replaced, expected) in [
            (
                "c",
                "en_US",
                Some("2.36"),
                Some("2.36"),
                ICU,
                [false, false, false],
            ),
            ("c", "en_US", Some("2.31"), Some("2.36"), "", [true, false, false]),
            ("c", "C.utf8", None, None, GLIBC, [false, true, true]),
            ("c", "C.utf8", None, None, C_UTF8, [true, false, false]),
            ("c", "C", None, None, GLIBC, [false, false, false]),
            ("c", "C", None, None, C_UTF8, [false, false, false]),
            (
                "i",
                "en",
                Some("153.120"),
                Some("153.120"),
                "",
                [false, false, true],
            ),
            (
                "i",
                "en",
                Some("153.120"),
                Some("153.120"),
                ICU,
                [true, false, true],
            ),
            (
                "i",
                "en",
                Some("153.120"),
                Some("153.136"),
                "",
                [true, false, true],
            ),
            ("b", "C.UTF-8", Some("1"), Some("1"), "", [false, true, true]),
        ] {
            let collation = |recorded: Option<&str>| {
                let fields = json!({
                    "oid": 100, "name": "default", "provider": provider, "locale": locale, "ctype": locale,
                    "recorded": recorded, "actual": actual,
                });
                [serde_json::from_value(fields).unwrap()]
            };
            let rules = Rules {
                old: PgVersion::V17,
                new: PgVersion::V18,
                replaced: [replaced.to_owned()].into(),
            };
            // `initdb` has recorded the new version.
            let change = rules.change(&collation(recorded), &collation(actual));
            let found = [
                change.collations == [100],
                change.character_classes == [100],
                change.case_folding,
            ];
            assert_eq!(found, expected, "{provider} {locale} {recorded:?} {replaced}");
        }
    }
}
