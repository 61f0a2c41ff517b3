//! Which rules for sorting and searching text come from which component.

use std::collections::BTreeSet;

use lakebed_catalog::{Change, Collation, DEFAULT_COLLATION, Provider};
use lakebed_pghost::platform::{ARCHITECTURE, C_UTF8, GLIBC, ICU, LOCALE};

/// Postgres's own Unicode tables and text search. No host has this component, but an upgrade without a rebuild leaves it suspect.
pub const MAJOR_VERSION: &str = "the major version";

/// The component that decides a collation's order.
pub fn component(collation: &Collation) -> Option<&'static str> {
    match (collation.provider, collation.locale.to_ascii_uppercase().as_str()) {
        (Provider::Icu, _) => Some(ICU),
        (Provider::Libc, "C" | "POSIX") => None,
        (Provider::Libc, locale) if locale.starts_with("C.") => Some(C_UTF8),
        (Provider::Libc, _) => Some(GLIBC),
        _ => None,
    }
}

/// The locales whose files a collation reads.
pub(crate) fn libc_locales(collation: &Collation) -> impl Iterator<Item = &str> {
    let order = (collation.provider == Provider::Libc).then_some(collation.locale.as_str());
    order
        .into_iter()
        .chain(collation.ctype.as_deref())
        .filter(|name| !lakebed_locales::is_built_in(name))
}

/// What other versions of these components may change in a database with these collations.
pub fn change_of(components: &BTreeSet<String>, collations: &[Collation]) -> Change {
    let (mut change, is_upgrade) = (Change::default(), components.contains(MAJOR_VERSION));
    (change.unicode, change.stemmers, change.case_folding) = (is_upgrade, is_upgrade, is_upgrade);
    change.char_signedness = components.contains(ARCHITECTURE);
    // An alias can stand for any locale, so a change of one counts as a change of all.
    let has_new_locale = components.iter().any(|name| name.starts_with(LOCALE));
    let is_new = |name: &str| components.contains(name) || name == GLIBC && has_new_locale;
    for collation in collations {
        // Even in `C.UTF-8`, a later glibc knows the case of more characters.
        let has_new_ctype =
            is_new(GLIBC) && !matches!(collation.ctype.as_deref(), None | Some("C" | "POSIX"));
        let has_new_classes = match collation.provider {
            Provider::Builtin => is_upgrade && collation.locale != "C",
            Provider::Libc => has_new_ctype,
            _ => false,
        };
        if component(collation).is_some_and(is_new) {
            change.collations.push(collation.oid);
        } else if has_new_classes {
            change.character_classes.push(collation.oid);
        }
        // Text search finds words with libc whatever the provider.
        change.case_folding |= collation.oid == DEFAULT_COLLATION && has_new_ctype;
    }
    change
}
