//! Token keys, issued tokens, and the newest part of the audit log. Nothing here is secret.

use std::collections::{BTreeMap, VecDeque};

use lakebed_types::TenantId;
use serde::{Deserialize, Serialize};

use crate::command::{Outcome, Rejection};

/// The most tokens that have not expired.
pub const MAX_TOKENS: usize = 4096;
/// The most records that wait to be archived; beyond that the oldest are dropped.
pub const MAX_AUDIT_RECORDS: usize = 10_000;

/// Keys and tokens. Expired ones are removed by the next change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tokens {
    /// Keys by ID.
    pub keys: BTreeMap<String, Key>,
    /// The key that may sign.
    pub current: Option<String>,
    /// Tokens by ID, except those that agents get for computes.
    pub issued: BTreeMap<String, Token>,
}

/// A public key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key {
    /// In base64url.
    pub public: String,
    /// No token that it has signed is valid after this time.
    pub until_unix_micros: i64,
}

/// What is remembered of a token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Token {
    /// Its holder.
    pub name: String,
    /// Its role.
    pub role: String,
    /// Its tenant or branch, for people.
    pub scope: String,
    /// The key that signed it.
    pub key: String,
    /// Its expiry.
    pub expires_unix_micros: i64,
    /// Whether it is revoked.
    pub revoked: bool,
}

/// A change of [`Tokens`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenChange {
    /// Makes a new key the current one.
    AddKey {
        /// Its ID.
        id: String,
        /// The key.
        key: Key,
        /// Drop all other keys, and so revoke every token.
        revoke: bool,
    },
    /// Records a token of the current key.
    Issue {
        /// Its ID.
        id: String,
        /// The token.
        token: Token,
    },
    /// Revokes a token.
    Revoke {
        /// Its ID.
        id: String,
    },
}

impl Tokens {
    pub(crate) fn change(&mut self, change: TokenChange, now: i64) -> Result<Outcome, Rejection> {
        match change {
            TokenChange::AddKey { id, key, revoke } => {
                if revoke {
                    self.keys.clear();
                    self.issued.values_mut().for_each(|token| token.revoked = true);
                }
                self.keys.insert(id.clone(), key);
                self.current = Some(id);
            }
            TokenChange::Issue { id, token } => {
                if self
                    .issued
                    .values()
                    .filter(|token| token.expires_unix_micros > now)
                    .count()
                    >= MAX_TOKENS
                {
                    return Err(Rejection::Invalid(
                        "4,096 tokens have not expired yet; give tokens shorter lifetimes",
                    ));
                }
                let key = self
                    .keys
                    .get_mut(&token.key)
                    .filter(|_| self.current.as_ref() == Some(&token.key));
                let key = key.ok_or(Rejection::Invalid(
                    "the signing key has just been replaced; try again",
                ))?;
                key.until_unix_micros = key.until_unix_micros.max(token.expires_unix_micros);
                self.issued.insert(id, token);
            }
            TokenChange::Revoke { id } => match self.issued.get_mut(&id) {
                Some(token) if !token.revoked => token.revoked = true,
                _ => return Ok(Outcome::Unchanged),
            },
        }
        self.issued.retain(|_, token| token.expires_unix_micros > now);
        self.keys.retain(|_, key| key.until_unix_micros > now);
        Ok(Outcome::Applied)
    }
}

/// The audit records that are not in object storage yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLog {
    /// Oldest first.
    pub records: VecDeque<AuditRecord>,
    /// The time of the newest record ever.
    pub last_unix_micros: i64,
    /// Records that were dropped before they were archived.
    pub dropped: u64,
}

/// One request to the control plane. An archive has one of these on each line.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AuditRecord {
    /// When it was recorded; unique and rising.
    pub unix_micros: i64,
    /// Random; identifies the request.
    pub request: u64,
    /// The caller.
    pub who: String,
    /// Where it connected from.
    pub address: String,
    /// What it asked for.
    pub action: String,
    /// The arguments that are not secret.
    pub details: String,
    /// The tenant that it is about.
    pub tenant: Option<TenantId>,
    /// None while it is in progress, or if nobody waited for its end.
    pub result: Option<String>,
}

/// A change of the [`AuditLog`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditChange {
    /// Appends a record, or completes the record of the same request.
    Record(AuditRecord),
    /// Forgets the records up to this time. The new revision gets the others backed up.
    Archived(i64),
}

impl AuditLog {
    pub(crate) fn change(&mut self, change: AuditChange, now: i64) {
        match change {
            AuditChange::Archived(until) => self.records.retain(|record| record.unix_micros > until),
            AuditChange::Record(record) => {
                if let Some(begun) = self
                    .records
                    .iter_mut()
                    .rev()
                    .find(|known| known.request == record.request)
                {
                    begun.result = begun.result.take().or(record.result);
                    begun.tenant = begun.tenant.or(record.tenant);
                    return;
                }
                self.last_unix_micros = now.max(self.last_unix_micros.saturating_add(1));
                self.records.push_back(AuditRecord {
                    unix_micros: self.last_unix_micros,
                    ..record
                });
                if self.records.len() > MAX_AUDIT_RECORDS {
                    self.records.pop_front();
                    self.dropped = self.dropped.saturating_add(1);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add_key(id: &str, until_unix_micros: i64, revoke: bool) -> TokenChange {
        TokenChange::AddKey {
            id: id.to_owned(),
            key: Key {
                public: String::new(),
                until_unix_micros,
            },
            revoke,
        }
    }

    fn issue(key: &str, expires_unix_micros: i64) -> TokenChange {
        let (name, role, scope) = Default::default();
        TokenChange::Issue {
            id: "t".to_owned(),
            token: Token {
                name,
                role,
                scope,
                key: key.to_owned(),
                expires_unix_micros,
                revoked: false,
            },
        }
    }

    #[test]
    fn a_key_stays_as_long_as_its_tokens_unless_they_are_revoked() {
        let mut tokens = Tokens::default();
        tokens.change(add_key("a", 10, false), 0).unwrap();
        tokens.change(issue("a", 100), 0).unwrap();
        tokens.change(add_key("b", 60, false), 50).unwrap();
        assert!(tokens.change(issue("a", 200), 50).is_err());
        tokens.change(add_key("c", 200, false), 99).unwrap();
        assert!(tokens.keys.keys().eq(["a", "c"]));
        let mut revoked = tokens.clone();
        revoked.change(add_key("d", 200, true), 99).unwrap();
        assert!(revoked.keys.keys().eq(["d"]) && revoked.issued["t"].revoked);
        tokens.change(add_key("d", 200, false), 100).unwrap();
        assert!(tokens.keys.keys().eq(["c", "d"]) && tokens.issued.is_empty());
    }

    #[test]
    fn records_get_distinct_times_and_one_result_and_are_bounded() {
        let mut log = AuditLog::default();
        let record = |request, result: Option<&str>| {
            AuditChange::Record(AuditRecord {
                request,
                result: result.map(str::to_owned),
                ..AuditRecord::default()
            })
        };
        for change in [
            record(1, None),
            record(2, None),
            record(1, Some("ok")),
            record(1, Some("other")),
        ] {
            log.change(change, 7);
        }
        let found: Vec<_> = log
            .records
            .iter()
            .map(|record| (record.unix_micros, record.result.as_deref()))
            .collect();
        assert_eq!(found, [(7, Some("ok")), (8, None)]);
        log.change(AuditChange::Archived(7), 7);
        log.records.resize(MAX_AUDIT_RECORDS, log.records[0].clone());
        log.change(record(3, None), 7);
        assert_eq!(
            (log.records.len(), log.dropped, log.last_unix_micros),
            (MAX_AUDIT_RECORDS, 1, 9)
        );
    }
}
