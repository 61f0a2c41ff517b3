//! Optional fields of JSON requests.

use serde::{Deserialize, Deserializer};

/// Tells a null from a field that is left out.
pub fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(field: D) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

/// A number for which gRPC takes 0 as the default, or as no limit.
pub fn positive<T: Default + PartialEq>(name: &str, given: Option<T>) -> Result<T, String> {
    match given {
        Some(zero) if zero == T::default() => Err(format!("`{name}` must be at least 1")),
        given => Ok(given.unwrap_or_default()),
    }
}
