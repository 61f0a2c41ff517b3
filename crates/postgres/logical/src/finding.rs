//! What a check or a feed reports to the user.

/// The most objects that one finding names.
const MAX_NAMES: usize = 10;

/// How much a [`Finding`] matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Severity {
    /// The copy differs from the source by design.
    Note,
    /// The user probably has to act.
    Warning,
    /// The request is refused, or the copy is not current.
    Error,
}

/// A problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// How much it matters.
    pub severity: Severity,
    /// A short, stable name.
    pub check: &'static str,
    /// What was found.
    pub message: String,
    /// Statements or instructions; may be empty.
    pub fix: String,
}

impl Severity {
    pub(crate) fn finding(
        self,
        check: &'static str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> Finding {
        Finding {
            severity: self,
            check,
            message: message.into(),
            fix: fix.into(),
        }
    }
}

/// The first names, and the number of the others.
pub(crate) fn list<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> String {
    let mut names = names.into_iter();
    let first: Vec<String> = names
        .by_ref()
        .take(MAX_NAMES)
        .map(|name| name.as_ref().to_owned())
        .collect();
    match names.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// The first distinct statements.
pub(crate) fn statements(all: impl IntoIterator<Item = String>) -> String {
    let mut distinct = Vec::new();
    for statement in all {
        if distinct.len() < MAX_NAMES && !distinct.contains(&statement) {
            distinct.push(statement);
        }
    }
    distinct.join(" ")
}
