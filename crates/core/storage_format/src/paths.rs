//! What is stored where.
//!
//! ```text
//! tenants/<tenant>/shards/<index>-<count>/timelines/<timeline>/layers/<generation>-<number>
//! tenants/<tenant>/shards/<index>-<count>/timelines/<timeline>/manifests/<generation>-<sequence>
//! tenants/<tenant>/shards/<index>-<count>/timelines/<timeline>/recent       advice: which layers were read lately
//! tenants/<tenant>/wal/<timeline>/…                                         what safekeepers upload
//! epochs/<epoch>/tenants/…                                                  the same, once a recovery has moved it
//! control/<cluster>/<epoch>-<revision>                                      backups of the controllers' state
//! control/<cluster>/pulse                                                   shows that their leader is running
//! control/<cluster>/{claim,recovery}-<epoch>, holds/…                       see `recovery`
//! safekeepers/<id>/incarnation                                              numbers of their data directories
//! safekeepers/<id>/superseded-<incarnation>                                 a directory that a recovery has replaced
//! ```
//!
//! Numbers of manifests are 16 hex digits, so that names sort by them. A layer's name carries its writer's generation: a stale owner
//! never overwrites what a newer one wrote. The highest manifest (by generation, then sequence) is the current one. Sequence 0
//! ([`FENCE`]) is no manifest: a new owner stores it first, and owners of lower generations that find it stop.

use lakebed_types::{Epoch, Generation, ShardCount, ShardIdentity, TenantId, TimelineId};

/// Of layers, inside a timeline's directory.
pub const LAYERS: &str = "layers";
/// Of manifests.
pub const MANIFESTS: &str = "manifests";
/// The sequence number of a fence, which is among the manifests and is none.
pub const FENCE: u64 = 0;
/// The object with the names of layers that were read lately.
pub const RECENT: &str = "recent";

/// Directory of all epochs but the original one.
pub const EPOCHS: &str = "epochs";

/// Where `path` is in an epoch.
pub fn in_epoch(epoch: Epoch, path: &str) -> String {
    match epoch {
        Epoch::ORIGINAL => path.to_owned(),
        _ => format!("{EPOCHS}/{:016x}/{path}", epoch.get()),
    }
}

/// The inverse of [`in_epoch`].
pub fn split_epoch(path: &str) -> (Epoch, &str) {
    let split = || {
        let (epoch, rest) = path.strip_prefix(EPOCHS)?.strip_prefix('/')?.split_once('/')?;
        Some((parse_epoch(epoch)?, rest))
    };
    split().unwrap_or((Epoch::ORIGINAL, path))
}

pub(crate) fn parse_epoch(text: &str) -> Option<Epoch> {
    let number = u64::from_str_radix(text, 16).ok()?;
    (number > 0 && format!("{number:016x}") == text).then_some(Epoch::new(number))
}

/// The empty object that marks a safekeeper's data directory as replaced by a recovery.
pub fn superseded(node_id: u64, incarnation: u64) -> String {
    format!("safekeepers/{node_id}/superseded-{incarnation:016x}")
}

/// Directory of all shards of a tenant.
pub fn shards(tenant: TenantId) -> String {
    format!("tenants/{tenant}/shards")
}

/// Directory of one shard.
pub fn shard(tenant: TenantId, shard: ShardIdentity) -> String {
    let (index, count) = (shard.index(), shard.count().get());
    format!("{}/{index}-{count}", shards(tenant))
}

/// Directory of one shard's timeline.
pub fn timeline(tenant: TenantId, of: ShardIdentity, timeline: TimelineId) -> String {
    format!("{}/timelines/{timeline}", shard(tenant, of))
}

/// The timeline in whose directory an object of a shard is, if it is in one.
pub fn timeline_in(path: &str) -> Option<TimelineId> {
    let (_, rest) = path.split_once("/timelines/")?;
    rest.split('/').next()?.parse().ok()
}

/// The tenant in whose directory an object is, if it is in one.
pub fn tenant_in(path: &str) -> Option<TenantId> {
    path.strip_prefix("tenants/")?.split('/').next()?.parse().ok()
}

/// Where an object of a shard may have been written: at `path`, or under the same name in a shard that a split copied it from.
pub fn origins(path: &str) -> Vec<String> {
    let in_former_shards = || {
        let (tenant, rest) = path.split_once("/shards/")?;
        let (own, name) = rest.split_once('/')?;
        let (index, count) = own.split_once('-')?;
        let (index, count): (u8, u8) = (index.parse().ok()?, count.parse().ok()?);
        let former = (1..ShardCount::new(count)?.get())
            .rev()
            .filter(move |former| count % former == 0);
        Some(former.map(move |former| format!("{tenant}/shards/{}-{former}/{name}", index % former)))
    };
    let former = in_former_shards().into_iter().flatten();
    std::iter::once(path.to_owned()).chain(former).collect()
}

/// Name of a manifest inside its timeline's `manifests/`.
pub fn manifest_name(generation: Generation, sequence: u64) -> String {
    format!("{:016x}-{sequence:016x}", generation.0)
}

/// Generation and sequence of a manifest's path, if it is one.
pub fn parse_manifest(path: &str) -> Option<(Generation, u64)> {
    parse_version(path).filter(|(_, sequence)| *sequence != FENCE)
}

/// As [`parse_manifest`], of a fence as well.
pub fn parse_version(path: &str) -> Option<(Generation, u64)> {
    let name = path.rsplit('/').next()?;
    let (generation, sequence) = name.split_once('-')?;
    if generation.len() != 16 || sequence.len() != 16 {
        return None;
    }
    let generation = u64::from_str_radix(generation, 16).ok()?;
    Some((Generation(generation), u64::from_str_radix(sequence, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_comes_from_its_own_shard_or_one_that_was_split() {
        let at = |shard: &str| format!("tenants/t/shards/{shard}/timelines/l/layers/1-2");
        assert_eq!(origins(&at("0-1")), [at("0-1")]);
        assert_eq!(origins(&at("5-6")), ["5-6", "2-3", "1-2", "0-1"].map(at));
    }

    #[test]
    fn manifest_names_sort_and_parse() {
        let low = manifest_name(Generation(2), 255);
        let high = manifest_name(Generation(16), 1);
        assert!(low < high);
        assert_eq!(
            parse_manifest(&format!("x/manifests/{high}")),
            Some((Generation(16), 1))
        );
        assert_eq!(parse_manifest("x/manifests/tmp#1"), None);
        let fence = manifest_name(Generation(16), FENCE);
        assert!(low < fence && fence < high);
        assert_eq!(parse_version(&fence), Some((Generation(16), 0)));
        assert_eq!(parse_manifest(&fence), None);
    }
}
