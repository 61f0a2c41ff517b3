//! How much an agent keeps, and for how long. Pure.

use std::time::Duration;

use lakebed_proto::v1::KeptVerdict;

/// The most branches with kept files. One request to the controllers covers them.
pub(super) const MAX_SETS: usize = 4096;
const MAX_AGE: Duration = Duration::from_secs(7 * 86_400);
/// How long files stay without word from the controllers: if their tenant has no key, and if it may have one.
const UNCONFIRMED_PLAIN: Duration = Duration::from_secs(3600);
const UNCONFIRMED: Duration = Duration::from_secs(60);
/// Room for running computes to grow between two measurements. A small disk reserves half of its space.
const RESERVE_BYTES: u64 = 3 << 30;

/// The bytes that kept files may take, if `available` were free without them.
///
/// A running compute evicts once its cache exceeds the free space, so kept files leave more than that.
pub(super) fn budget(configured: Option<u64>, available: u64, largest_cache: u64) -> u64 {
    let reserve = largest_cache.saturating_add(largest_cache / 4 + RESERVE_BYTES.min(available / 2));
    configured
        .unwrap_or(available / 4)
        .min(available.saturating_sub(reserve))
}

/// One standby gets an equal share of the budget, or all that the others do not use.
pub(super) fn standby_share(budget: u64, standbys: usize, used_by_others: u64) -> u64 {
    (budget / standbys as u64).max(budget.saturating_sub(used_by_others))
}

/// Why a branch's files must be deleted, given the last verdict and its age.
pub(super) fn expiry(
    verdict: KeptVerdict,
    unconfirmed: Duration,
    age: Duration,
    is_stopping: bool,
) -> Option<&'static str> {
    let is_plain = verdict == KeptVerdict::Plain;
    let patience = if is_plain { UNCONFIRMED_PLAIN } else { UNCONFIRMED };
    match verdict {
        KeptVerdict::Deleted => Some("the branch was deleted"),
        KeptVerdict::Revoked => Some("the tenant's key is revoked"),
        KeptVerdict::Moved => Some("the endpoint was moved or deleted"),
        _ if is_stopping && !is_plain => Some("a stopped agent would not notice the revocation of a key"),
        _ if unconfirmed > patience => Some("the controllers have not confirmed the branch and its key"),
        _ if age > MAX_AGE => Some("the branch has not run for a week"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_files_yield_before_a_running_compute_evicts() {
        const DISK: u64 = 100 << 30;
        assert_eq!([None, Some(7)].map(|limit| budget(limit, DISK, 0)), [DISK / 4, 7]);
        assert_eq!(budget(None, DISK, u64::MAX), 0);
        for cache in (0..=100).map(|gib| gib << 30) {
            for configured in [None, Some(u64::MAX)] {
                let kept = budget(configured, DISK - cache, cache);
                assert!(kept == 0 || DISK - cache - kept > cache.max(2 << 30), "{cache}");
            }
        }
    }

    #[test]
    fn files_stay_only_while_a_revocation_would_be_noticed() {
        use KeptVerdict::*;
        for (verdict, unconfirmed_s, days, is_stopping, stays) in [
            (Plain, 3600, 7, true, true),
            (Plain, 3601, 0, false, false),
            (Plain, 0, 8, false, false),
            (Encrypted, 60, 7, false, true),
            (Encrypted, 61, 0, false, false),
            (Encrypted, 0, 0, true, false),
            (Unspecified, 60, 0, false, true),
            (Unspecified, 61, 0, false, false),
            (Unspecified, 0, 0, true, false),
            (Deleted, 0, 0, false, false),
            (Revoked, 0, 0, false, false),
            (Moved, 0, 0, false, false),
        ] {
            let [unconfirmed, age] = [unconfirmed_s, days * 86_400].map(Duration::from_secs);
            assert_eq!(
                expiry(verdict, unconfirmed, age, is_stopping).is_none(),
                stays,
                "{verdict:?} {unconfirmed_s}"
            );
        }
    }
}
