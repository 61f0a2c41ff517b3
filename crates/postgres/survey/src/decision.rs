//! Decides what a start does about a host that differs from the branch's record. No I/O.

use std::collections::BTreeSet;

use anyhow::bail;
use lakebed_pghost::platform::{
    ABSENT, COLUMN_VERSIONS, Components, GLIBC, INSTALLED, LOCALE, Record, is_ordering, library,
};

use crate::{MAJOR_VERSION, Uses};

/// In the environment of a primary: its [`Mode`].
pub const ADOPT_VARIABLE: &str = "LAKEBED_ADOPT_PLATFORM";

const EARLIER_RELEASE: &str = "its composite types need a minor release of Postgres from November 2026 or later \
    (15.20, 16.16, 17.12, 18.7, 19.0), and values written on this earlier one would become unreadable";

/// What to do if the branch depends on something that differs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mode {
    /// Do not start.
    #[default]
    Refuse,
    /// Rebuild what is affected, then start.
    Rebuild,
    /// Start, and remember that indexes are suspect.
    NoRebuild,
}

impl Mode {
    /// The value of [`ADOPT_VARIABLE`].
    pub fn as_str(self) -> &'static str {
        match self {
            Mode::Refuse => "",
            Mode::Rebuild => "rebuild",
            Mode::NoRebuild => "no-rebuild",
        }
    }

    /// The inverse.
    ///
    /// # Errors
    /// The value is unknown.
    pub fn parse(text: &str) -> anyhow::Result<Mode> {
        match [Mode::Refuse, Mode::Rebuild, Mode::NoRebuild]
            .into_iter()
            .find(|mode| mode.as_str() == text)
        {
            Some(mode) => Ok(mode),
            None => bail!("{ADOPT_VARIABLE} must be `rebuild` or `no-rebuild`, not `{text}`"),
        }
    }
}

/// What a primary does before it admits clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// It ends, because of these components.
    Refuse(BTreeSet<String>),
    /// Nothing: the branch has no record, and its catalogs give none.
    Unknown,
    /// The order of indexes stays the same, so it may go on even if this record cannot be stored.
    Note(Record),
    /// It stores `during`, stops the replicas, rebuilds what is no longer suspect in `after`, and stores that.
    Change {
        /// Stays if the start is interrupted.
        during: Record,
        /// The result.
        after: Record,
    },
}

/// A branch's record and the components of a host.
#[derive(Clone, Copy, Debug)]
pub struct Transition<'a> {
    record: Option<&'a Record>,
    host: &'a Components,
}

fn orders(component: &str) -> bool {
    is_ordering(component) || component == MAJOR_VERSION
}

/// The version of a component, or of the locale that glibc loads in its place.
fn loaded<'a>(platform: &'a Components, component: &str) -> Option<&'a String> {
    let locale = |name: &str| platform.get(&format!("{LOCALE}{name}"));
    match component.strip_prefix(LOCALE) {
        Some(name) => locale(&lakebed_locales::resolve(name, |name| locale(name).is_some())?),
        None => platform.get(component),
    }
}

impl<'a> Transition<'a> {
    /// An import, and a branch of an earlier release, has no record.
    pub fn new(record: Option<&'a Record>, host: &'a Components) -> Transition<'a> {
        Transition { record, host }
    }

    /// Whether the branch has a record.
    pub fn is_recorded(self) -> bool {
        self.record.is_some()
    }

    /// Whether the host suits the branch whatever that uses.
    pub fn is_harmless(self) -> bool {
        self.is_harmless_to_read() && !self.may_lose_column_versions()
    }

    /// As [`is_harmless`](Self::is_harmless), for a compute that writes nothing.
    pub fn is_harmless_to_read(self) -> bool {
        self.record.is_some_and(|record| {
            !record.is_changing
                && !self.adds_locale()
                && record
                    .components
                    .iter()
                    .all(|(name, version)| self.host.get(name) == Some(version))
        })
    }

    /// Whether some index would be ordered differently.
    pub fn reorders(self) -> bool {
        self.record.is_some_and(|record| {
            let names = record.components.keys().chain(self.host.keys());
            names.filter(|name| is_ordering(name)).any(|name| {
                let versions = loaded(&record.components, name).zip(loaded(self.host, name));
                versions.is_some_and(|(written, own)| written != own)
            })
        })
    }

    /// A new locale must be in the record before clients can use it. A replica may have other rules for it.
    fn adds_locale(self) -> bool {
        let mut locales = self.host.keys().filter(|name| name.starts_with(LOCALE));
        self.record
            .is_some_and(|record| locales.any(|name| !record.components.contains_key(name)))
    }

    /// Whether the record, and the host, are known to lack column versions.
    fn lack_column_versions(self) -> (bool, bool) {
        let lacks = |platform: &Components| {
            platform
                .get(COLUMN_VERSIONS)
                .is_some_and(|version| version == ABSENT)
        };
        (
            self.record.is_some_and(|record| lacks(&record.components)),
            lacks(self.host),
        )
    }

    /// Whether the host lacks column versions, and the last writer may have had them.
    pub fn may_lose_column_versions(self) -> bool {
        self.lack_column_versions() == (false, true)
    }

    /// Whether the record must stop denying column versions before clients write.
    pub fn gains_column_versions(self) -> bool {
        self.lack_column_versions() == (true, false)
    }

    /// See [`Record::suspect`].
    pub fn suspect(self) -> BTreeSet<String> {
        self.record
            .map(|record| record.suspect.clone())
            .unwrap_or_default()
    }

    /// Whether a rebuild began and did not finish.
    pub fn is_interrupted(self) -> bool {
        self.record.is_some_and(|record| record.is_changing)
    }

    /// The versions that the data was written with.
    pub fn needs(self, uses: &Uses) -> Components {
        let written = self.record.map_or(self.host, |record| &record.components);
        let mut needs = written.clone();
        needs.retain(|name, _| uses.may_use(name) || uses.may_use_locale(name, written));
        // A new locale can take over a name that led to another.
        let added = self.host.keys().filter(|name| !written.contains_key(*name));
        if needs.keys().any(|name| name.starts_with(LOCALE)) {
            needs.extend(
                added
                    .filter(|name| uses.may_use_locale(name, self.host))
                    .map(|name| (name.clone(), ABSENT.to_owned())),
            );
        }
        for (name, version) in &uses.stale {
            if needs.get(name) == self.host.get(name) && !self.suspect().contains(name) {
                needs.insert(name.clone(), version.clone());
            }
        }
        // Every installation has this one, so without it the host's libraries are unknown.
        if self.host.contains_key(&library("plpgsql")) {
            let libraries = uses.components.iter().filter(|name| !orders(name));
            needs.extend(libraries.map(|name| (name.clone(), INSTALLED.to_owned())));
        } else {
            needs.retain(|name, _| orders(name));
        }
        let had_versions = written
            .get(COLUMN_VERSIONS)
            .is_some_and(|version| version == INSTALLED);
        if uses.may_use(COLUMN_VERSIONS) || uses.gap.is_some() && had_versions {
            needs.insert(COLUMN_VERSIONS.to_owned(), INSTALLED.to_owned());
        }
        needs
    }

    /// The components that prevent an ordinary start.
    pub fn conflicts(self, uses: &Uses) -> BTreeSet<String> {
        let mut needs = self.needs(uses);
        needs.retain(|name, version| self.host.get(name) != Some(version));
        // The host of an earlier agent does not tell.
        needs.retain(|name, _| name != COLUMN_VERSIONS || self.host.contains_key(name));
        // Another glibc has other locales, which need no mention.
        if needs.contains_key(GLIBC) {
            needs.retain(|name, _| !(name.starts_with(LOCALE) && self.host.contains_key(name)));
        }
        let unfinished = self.suspect().into_iter().filter(|_| self.is_interrupted());
        needs.into_keys().chain(unfinished).collect()
    }

    /// The conflicts, and the components of earlier changes without a rebuild.
    pub fn to_rebuild(self, uses: &Uses) -> BTreeSet<String> {
        &(&self.conflicts(uses) | &self.suspect()) | &uses.foreign
    }

    /// Describes what is wrong with each of these components.
    pub fn differences(self, uses: &Uses, components: &BTreeSet<String>) -> Vec<String> {
        let needs = self.needs(uses);
        let describe = |name: &String| match (
            needs.get(name),
            self.host.get(name).map_or(ABSENT, String::as_str),
        ) {
            _ if name == COLUMN_VERSIONS => EARLIER_RELEASE.to_owned(),
            _ if !orders(name) => format!("the host lacks the extension {name}"),
            _ if self.is_interrupted() && self.suspect().contains(name) => {
                format!("the rebuild after a change of {name} did not finish")
            }
            (Some(needed), has) if needed != has => {
                format!("the data was written with {name} {needed}, and the host has {has}")
            }
            _ => format!("{name} has changed without a rebuild"),
        };
        components.iter().map(describe).collect()
    }

    /// For a primary.
    pub fn decide(self, uses: &Uses, mode: Mode) -> Decision {
        let (conflicts, mut after) = (self.conflicts(uses), Record::default());
        (after.components, after.suspect) = (self.host.clone(), self.to_rebuild(uses));
        if uses.gap.is_some() && self.may_lose_column_versions() {
            // The next start must look again.
            after.components.remove(COLUMN_VERSIONS);
        }
        let can_rebuild = uses.gap.is_none() && conflicts.iter().all(|name| orders(name));
        match mode {
            // No rebuild repairs the values, and nothing would remember the need for it.
            _ if conflicts.contains(COLUMN_VERSIONS) => return Decision::Refuse(conflicts),
            // Nothing else has changed, and the record has accepted whatever else the catalogs show.
            Mode::Refuse if self.may_lose_column_versions() && self.is_harmless_to_read() => {
                after.suspect = self.suspect();
                return Decision::Note(after);
            }
            Mode::Refuse if !conflicts.is_empty() => return Decision::Refuse(conflicts),
            Mode::Rebuild if !can_rebuild && !after.suspect.is_empty() => {
                return Decision::Refuse(after.suspect);
            }
            _ if self.record.is_none() && uses.gap.is_some() && conflicts.is_empty() => {
                return Decision::Unknown;
            }
            _ => {}
        }
        after.suspect.retain(|name| orders(name));
        let mut during = after.clone();
        during.is_changing = true;
        if mode == Mode::Rebuild {
            after.suspect.clear();
        }
        match self.reorders()
            || self.adds_locale()
            || self.is_interrupted()
            || !conflicts.is_empty()
            || after.suspect != during.suspect
        {
            true => Decision::Change { during, after },
            false => Decision::Note(after),
        }
    }
}

#[cfg(test)]
mod tests {
    use lakebed_pghost::platform::{ARCHITECTURE, ICU};

    use super::*;

    fn host(icu: &str) -> Components {
        let versions = [
            (ARCHITECTURE, "x86_64"),
            (ICU, icu),
            ("library plpgsql", INSTALLED),
        ];
        versions
            .map(|(name, version)| (name.to_owned(), version.to_owned()))
            .into()
    }

    fn uses(names: &[&str]) -> Uses {
        Uses {
            components: names.iter().map(|name| (*name).to_owned()).collect(),
            ..Uses::default()
        }
    }

    /// Tries every sequence of starts, crashes and first uses. `index` has the versions that have written to an index.
    fn explore(record: &Record, index: &BTreeSet<&str>, depth: u32) {
        let Some(depth) = depth.checked_sub(1) else { return };
        let uses = uses(if index.is_empty() { &[] } else { &[ICU] });
        for icu in ["72", "78"] {
            for mode in [Mode::Refuse, Mode::Rebuild, Mode::NoRebuild] {
                let (host, own, mut index) = (host(icu), BTreeSet::from([icu]), index.clone());
                let transition = Transition::new(Some(record), &host);
                let after = match transition.decide(&uses, mode) {
                    _ if mode == Mode::Refuse && transition.is_harmless() => record.clone(),
                    Decision::Refuse(_) => {
                        assert!(mode == Mode::Refuse && !index.is_empty());
                        continue;
                    }
                    Decision::Unknown | Decision::Note(_) => record.clone(),
                    Decision::Change { during, after } => {
                        explore(&during, &index, depth);
                        if during.suspect != after.suspect {
                            explore(&during, &(&index | &own), depth);
                            index = own.clone();
                        }
                        after
                    }
                };
                assert!(
                    index.is_subset(&own) || after.suspect.contains(ICU),
                    "{record:?} {mode:?}"
                );
                match mode {
                    Mode::Refuse => assert!(after.suspect.is_empty() || after == *record),
                    Mode::Rebuild => assert!(after.suspect.is_empty()),
                    Mode::NoRebuild => {}
                }
                explore(&after, &index, depth);
                explore(&after, &(&index | &own), depth);
            }
        }
    }

    #[test]
    fn no_client_meets_an_index_of_another_version_without_a_warning() {
        let mut record = Record::default();
        record.components = host("72");
        explore(&record, &BTreeSet::new(), 4);
    }

    #[test]
    fn a_running_compute_is_spared_only_an_adoption_that_changes_nothing() {
        let mut running = crate::Platform {
            components: host("72"),
            ..Default::default()
        };
        assert!(running.has_adopted(&host("72"), &uses(&[ICU])));
        // Otherwise the first index would be built with the library that is being replaced.
        assert!(!running.has_adopted(&host("78"), &uses(&[])));
        let (mut stale, mut gap) = (uses(&[ICU]), uses(&[]));
        stale.stale.insert(ICU.to_owned(), "1".to_owned());
        gap.gap = Some(String::new());
        assert!(!running.has_adopted(&host("72"), &stale));
        assert!(!running.has_adopted(&host("72"), &gap));
        let mut closed = uses(&[ICU]);
        closed.has_closed_database = true;
        assert!(!running.has_adopted(&host("72"), &closed));
        running.is_unrecorded = true;
        assert!(!running.has_adopted(&host("72"), &uses(&[ICU])));
        running.is_unrecorded = false;
        running.suspect.insert(ICU.to_owned());
        assert!(!running.has_adopted(&host("72"), &uses(&[ICU])));
    }

    #[test]
    fn a_host_without_column_versions_is_trusted_only_by_a_record_of_such_a_host() {
        let with = |version: Option<&str>| {
            let mut components = host("72");
            components.extend(version.map(|version| (COLUMN_VERSIONS.to_owned(), version.to_owned())));
            components
        };
        let (mut gap, stamped) = (uses(&[]), uses(&[COLUMN_VERSIONS]));
        gap.gap = Some(String::new());
        let (later, earlier) = (Some(INSTALLED), Some(ABSENT));
        for (written, has, uses, expected) in [
            (None, earlier, &stamped, "refused"),
            (later, earlier, &stamped, "refused"),
            (later, earlier, &gap, "refused"),
            (later, earlier, &uses(&[]), "noted"),
            (None, earlier, &uses(&["library missing"]), "noted"),
            (None, earlier, &gap, "unknown"),
            (later, None, &stamped, "noted"),
            (earlier, later, &gap, "stored"),
            (earlier, earlier, &stamped, "harmless"),
            (None, later, &stamped, "harmless"),
        ] {
            let (mut record, host) = (Record::default(), with(has));
            record.components = with(written);
            let transition = Transition::new(Some(&record), &host);
            let outcome = match transition.decide(uses, Mode::Refuse) {
                _ if transition.is_harmless() => "harmless",
                Decision::Refuse(_) => "refused",
                Decision::Note(_) if transition.gains_column_versions() => "stored",
                Decision::Note(after) if after.components != host => "unknown",
                Decision::Note(_) => "noted",
                other => panic!("{other:?}"),
            };
            assert_eq!(outcome, expected, "{written:?} on {has:?}");
            let forced = transition.decide(uses, Mode::NoRebuild);
            assert!(outcome != "refused" || matches!(forced, Decision::Refuse(_)));
        }
    }

    #[test]
    fn only_the_locales_in_use_must_match() {
        let with = |locales: &str| {
            let locales = locales.split(' ').map(|word| word.split_once('=').unwrap());
            let locales = locales.map(|(name, rules)| (format!("{LOCALE}{name}"), rules.to_owned()));
            Components::from_iter(locales.chain(host("72")))
        };
        let mut record = Record::default();
        record.components = with("en_IN=1 sv_SE.utf8=2");
        for (used, locales, expected) in [
            ("sv_SE.UTF-8", "sv_SE.utf8=2", "Note"),
            ("sv_SE.UTF-8", "en_IN=9 sv_SE.utf8=2", "Change"),
            ("sv_SE.UTF-8", "de_DE=3 en_IN=1 sv_SE.utf8=2", "Change"),
            ("sv_SE.UTF-8", "en_IN=1 sv_SE.utf8=9", "Refuse"),
            ("sv_SE.UTF-8", "en_IN=1", "Refuse"),
            ("swedish", "en_IN=1 sv_SE.utf8=9", "Refuse"),
            ("en_IN.UTF-8", "en_IN=1 en_IN.utf8=9 sv_SE.utf8=2", "Refuse"),
        ] {
            let (host, mut uses) = (with(locales), uses(&[GLIBC]));
            let collations =
                serde_json::json!({ "app": [{ "oid": 1, "name": "", "provider": "c", "locale": used }] });
            uses.collations = serde_json::from_value(collations).unwrap();
            let transition = Transition::new(Some(&record), &host);
            assert_eq!(transition.reorders(), locales.contains("=9"), "{locales}");
            let decision = format!("{:?}", transition.decide(&uses, Mode::Refuse));
            assert!(
                decision.starts_with(expected) && !transition.is_harmless(),
                "{locales}: {decision}"
            );
        }
    }

    #[test]
    fn gaps_libraries_architectures_and_stale_imports_are_refused() {
        let (new, mut old) = (host("78"), Record::default());
        old.components = host("72");
        let mut arm = old.clone();
        arm.components
            .insert(ARCHITECTURE.to_owned(), "aarch64".to_owned());
        let gap = Uses {
            gap: Some(String::new()),
            ..uses(&[])
        };
        let stale = Uses {
            stale: [(ICU.to_owned(), "1".to_owned())].into(),
            ..uses(&[ICU])
        };
        for (record, uses, mode, component) in [
            (Some(&old), &gap, Mode::Rebuild, ICU),
            (
                Some(&old),
                &uses(&["library vector"]),
                Mode::Rebuild,
                "library vector",
            ),
            (Some(&arm), &uses(&[ARCHITECTURE]), Mode::Refuse, ARCHITECTURE),
            (None, &stale, Mode::Refuse, ICU),
        ] {
            let transition = Transition::new(record, &new);
            assert_eq!(
                transition.decide(uses, mode),
                Decision::Refuse([component.to_owned()].into())
            );
            assert!(matches!(
                transition.decide(uses, Mode::NoRebuild),
                Decision::Change { .. }
            ));
        }
        assert_eq!(
            Transition::new(None, &new).decide(&gap, Mode::Refuse),
            Decision::Unknown
        );
    }
}
