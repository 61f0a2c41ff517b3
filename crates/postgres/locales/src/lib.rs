//! Checksums of glibc's locales. Distributions and administrators can change their rules without changing the version of glibc.
#![forbid(unsafe_code)]

mod files;

use std::collections::BTreeMap;

pub use crc32c::crc32c as checksum;
pub use files::{CACHE_VARIABLE, cache, installed};

/// In the environment of Postgres: the [`Locales`] that the shim lets it load.
pub const LOCALES_VARIABLE: &str = "LAKEBED_LOCALES";

/// The checksums of `LC_COLLATE` and `LC_CTYPE`, by the name under which a locale is installed.
pub type Locales = BTreeMap<String, [u32; 2]>;

/// The value of [`LOCALES_VARIABLE`].
pub fn encode(locales: &Locales) -> String {
    let line = |(name, [collate, ctype]): (&String, &[u32; 2])| format!("{collate} {ctype} {name}\n");
    locales.iter().map(line).collect()
}

/// Leaves out a malformed line, whose locale then cannot be loaded.
pub fn decode(text: &str) -> Locales {
    let parse = |line: &str| {
        let mut words = line.splitn(3, ' ');
        let checksums = [words.next()?.parse().ok()?, words.next()?.parse().ok()?];
        Some((words.next()?.to_owned(), checksums))
    };
    text.lines().filter_map(parse).collect()
}

/// Whether the rules are part of the library.
pub fn is_built_in(name: &str) -> bool {
    matches!(name, "C" | "POSIX")
}

/// The installed locale that glibc loads for `language_TERRITORY.codeset@modifier`. `None` means any, as for an alias.
pub fn resolve(name: &str, is_installed: impl Fn(&str) -> bool) -> Option<String> {
    let (rest, modifier) = name.split_at(name.find('@').unwrap_or(name.len()));
    let (region, codeset) = rest.split_once('.').unwrap_or((rest, ""));
    let codeset = codeset
        .replace(|c: char| !c.is_ascii_alphanumeric(), "")
        .to_ascii_lowercase();
    let prefix = if codeset.bytes().all(|byte| byte.is_ascii_digit()) {
        "iso"
    } else {
        ""
    };
    [
        name.to_owned(),
        format!("{region}.{prefix}{codeset}{modifier}"),
        format!("{region}{modifier}"),
    ]
    .into_iter()
    .find(|name| is_installed(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_locale_resolve_to_the_installed_one() {
        let names = ["en_US", "en_US.utf8", "en_IN", "de_DE.iso885915@euro"];
        let locales = Locales::from(names.map(|name| (name.to_owned(), [1, u32::MAX])));
        assert_eq!(decode(&encode(&locales)), locales);
        for (name, expected) in [
            ("en_US", Some("en_US")),
            ("en_US.UTF-8", Some("en_US.utf8")),
            ("en_IN.UTF-8", Some("en_IN")),
            ("de_DE.8859-15@euro", Some("de_DE.iso885915@euro")),
            ("german", None),
        ] {
            assert_eq!(
                resolve(name, |name| locales.contains_key(name)).as_deref(),
                expected
            );
        }
    }
}
