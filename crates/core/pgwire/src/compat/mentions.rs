//! Finds the custom settings that a client's statements name, because Postgres does not list them.
//!
//! This is no SQL parser: any dotted name after `SET` or `set_config(` counts. It misses what functions set, so the gateway
//! asks the backend instead ([`crate::probe::Script::examine_for_parking`]).

const MAX_NAMES: usize = 64;
const MAX_NAME_BYTES: usize = 127;

/// The names so far, in lower case.
#[derive(Debug, Default)]
pub struct Mentions {
    word: Vec<u8>,
    follows_set: bool,
    names: Vec<String>,
    is_incomplete: bool,
}

impl Mentions {
    /// Reads statement text, in pieces of any size. A zero byte ends it.
    pub fn scan(&mut self, text: &[u8]) {
        for &byte in text {
            if byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | b'.' | 0x80..) {
                if self.word.len() <= MAX_NAME_BYTES {
                    self.word.push(byte.to_ascii_lowercase());
                }
            } else if byte != b'"' && !self.word.is_empty() {
                self.end_word();
            }
        }
    }

    fn end_word(&mut self) {
        let word = &self.word[..];
        if self.follows_set && word.contains(&b'.') && !self.names.iter().any(|name| name.as_bytes() == word)
        {
            match word.is_ascii() && word.len() <= MAX_NAME_BYTES && self.names.len() < MAX_NAMES {
                true => self.names.push(String::from_utf8_lossy(word).into_owned()),
                false => self.is_incomplete = true,
            }
        }
        self.follows_set = matches!(word, b"set" | b"set_config" | b"pg_catalog.set_config")
            || self.follows_set && matches!(word, b"session" | b"local" | b"e");
        self.word.clear();
    }

    /// `None` if a name could not be recorded.
    pub fn names(&self) -> Option<&[String]> {
        (!self.is_incomplete).then_some(&self.names[..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_after_set_are_found_up_to_a_limit() {
        let mut mentions = Mentions::default();
        let text = b"SET App.a=1; set session \"app\".\"b\" to x.y; select t.c, set_config('app.c', 'v.w', false); set app.a\0";
        text.chunks(3).for_each(|piece| mentions.scan(piece));
        assert_eq!(mentions.names().unwrap(), ["app.a", "app.b", "app.c"]);
        (0..MAX_NAMES).for_each(|number| mentions.scan(format!("set app.n{number}\0").as_bytes()));
        assert_eq!(mentions.names(), None);
    }
}
