//! What needs a key, from backups and the controllers' reports.

use lakebed_keys::usage::{KeyUsage, Need};
use lakebed_placement::{State, StateVersion};
use lakebed_proto::v1::{self, EncryptionPhase};
use serde_json::json;

use crate::TENANT;

const OLD: &str = "vault://transit/old";
const NEW: &str = "vault://transit/new";

/// A store, an epoch, and the tenant's key and version if the backup has the tenant.
type Backup = (&'static str, u64, Option<(&'static str, u64)>);

fn of_backups(oldest_first: &[Backup]) -> KeyUsage {
    let mut usage = KeyUsage::default();
    for (revision, &(store, epoch, key)) in oldest_first.iter().enumerate().rev() {
        let mut state = State::default();
        if let Some((uri, version)) = key {
            let tenant = json!({
                "name": "acme", "state": "active", "shards": [], "branches": {}, "timelines": {},
                "encryption": {
                    "key": { "uri": uri, "ciphertext": "vault:v7:AAAA", "fingerprint": "0f" },
                    "version": version, "stored_version": 1, "settled_version": 1, "required": true,
                },
            });
            state
                .tenants
                .insert(TENANT, serde_json::from_value(tenant).unwrap());
        }
        let version = StateVersion {
            cluster: "c".to_owned(),
            epoch,
            revision: revision as u64,
        };
        usage.add_backup(store, &version, &state);
    }
    usage
}

fn need(usage: KeyUsage, key: &str) -> Option<Need> {
    usage
        .finish(Some(&key.parse().unwrap()))
        .iter()
        .map(|found| found.needed)
        .max()
}

#[test]
fn a_backup_needs_a_key_until_a_later_one_in_its_store_supersedes_it() {
    let (old, new) = (Some((OLD, 1)), Some((NEW, 2)));
    for (next, expected) in [
        (("main", 0, old), Need::Yes),
        (("main", 0, new), Need::No),
        (("main", 0, None), Need::No),
        (("main", 1, new), Need::No),
        (("main", 1, None), Need::Maybe),
        (("copy", 0, new), Need::Yes),
    ] {
        assert_eq!(
            need(of_backups(&[("main", 0, old), next]), OLD),
            Some(expected),
            "{next:?}"
        );
    }
    assert_eq!(
        of_backups(&[("main", 0, old)]).finish(None)[0].key_version,
        Some(7)
    );
}

#[test]
fn an_incomplete_rotation_may_need_a_key_that_is_no_longer_on_record() {
    for (phase, expected) in [
        (EncryptionPhase::Rotating, Some(Need::Maybe)),
        (EncryptionPhase::Encrypted, None),
    ] {
        let mut usage = of_backups(&[("main", 0, Some((NEW, 2)))]);
        let encryption = Some(v1::TenantEncryption {
            key: NEW.to_owned(),
            version: 2,
            phase: phase.into(),
            ..Default::default()
        });
        usage.add_tenant(
            TENANT,
            &v1::TenantInfo {
                encryption,
                ..Default::default()
            },
            &[].into(),
        );
        assert_eq!(need(usage, OLD), expected);
    }
}

#[test]
fn a_key_is_found_under_its_other_names() {
    let arn = "aws-kms://arn:aws:kms:a-1:1:key/mrk-1";
    for (used, asked, expected) in [
        ("file:///keys/a", "file:///keys//./a", Some(Need::Yes)),
        (arn, "aws-kms://mrk-1", Some(Need::Yes)),
        (arn, "aws-kms://arn:aws:kms:b-1:1:key/mrk-1", Some(Need::Yes)),
        (arn, "aws-kms://mrk-2", None),
        ("aws-kms://alias/acme", arn, Some(Need::Maybe)),
    ] {
        assert_eq!(
            need(of_backups(&[("main", 0, Some((used, 1)))]), asked),
            expected,
            "{asked}"
        );
    }
}
