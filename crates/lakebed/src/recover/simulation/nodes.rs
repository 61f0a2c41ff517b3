//! The object storage requests of a site's nodes for one branch.
//!
//! A row is [`ROW`] bytes of WAL, all equal to the number of the site that committed it. A layer holds all rows up to its LSN.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, ensure};
use lakebed_blobstore::{BlobStore, paths};
use lakebed_layer::{Edit, LayerDesc, LayerId, LayerKind, LayerMap};
use lakebed_pageserver::deletion;
use lakebed_pageserver::manifest::{self, Cluster, Manifest, Parent, Place};
use lakebed_placement::{State, Timeline};
use lakebed_quorum::acceptor::Durable;
use lakebed_quorum::history::TermHistory;
use lakebed_quorum::membership::Membership;
use lakebed_safekeeper::backup::archive::{Archive, Reader};
use lakebed_safekeeper::backup::plan::{self, Segment, Stretch};
use lakebed_safekeeper::control_file;
use lakebed_storage_format::wal_objects::{self, WalObject, covered};
use lakebed_types::{
    Epoch, Generation, Lsn, NodeId, PageKey, PgVersion, ShardIdentity, SlruKind, Term, TimelineId,
};
use lakebed_walframe::build::cuts;
use lakebed_walframe::{Header, ObjectBuilder};

use super::TENANT;

pub const ROW: u64 = 2048;
const SEGMENT: u64 = 8 * ROW;
pub const CLUSTER: Cluster = Cluster {
    system_identifier: 1,
    postgres_major: PgVersion::V15,
    wal_segment_bytes: 1 << 20,
    data_checksums: false,
};

/// A branch as one site knows it.
pub struct Branch {
    pub id: TimelineId,
    known: Timeline,
    pub shards: Vec<(ShardIdentity, Generation)>,
    /// The committed rows, by the site that wrote each.
    pub rows: RefCell<Vec<u8>>,
    /// The site's safekeepers have WAL from here on.
    local_start: Lsn,
    /// They have reported the WAL up to here as archived.
    pub archived: Cell<Lsn>,
    /// The LSN of each shard's oldest manifest.
    oldest: RefCell<Vec<Lsn>>,
}

impl Branch {
    pub fn new(state: &State, id: TimelineId, rows: Vec<u8>) -> Rc<Branch> {
        let tenant = &state.tenants[&TENANT];
        let known = tenant.timelines[&id].clone();
        let end = Lsn(known.start_lsn.0 + rows.len() as u64 * ROW);
        Rc::new(Branch {
            id,
            shards: tenant
                .shards_in_force()
                .map(|(shard, placed)| (shard, placed.generation))
                .collect(),
            rows: RefCell::new(rows),
            local_start: end,
            archived: Cell::new(end),
            oldest: RefCell::new(vec![known.start_lsn; tenant.shards.len()]),
            known,
        })
    }

    pub fn commit(&self) -> Lsn {
        Lsn(self.known.start_lsn.0 + self.rows.borrow().len() as u64 * ROW)
    }

    pub fn rows_between(&self, begin: Lsn, end: Lsn) -> Vec<u8> {
        let index = |lsn: Lsn| (lsn.0.saturating_sub(self.known.start_lsn.0) / ROW) as usize;
        self.rows.borrow()[index(begin)..index(end)].to_vec()
    }

    fn archive(&self, store: &BlobStore) -> Archive {
        Archive::new(
            store.in_epoch(Epoch::of(self.known.safekeepers.generation)),
            (TENANT, self.id),
        )
    }

    fn place(&self, store: &BlobStore, shard: usize) -> (BlobStore, Place) {
        let store = store.in_epoch(Epoch::of(self.shards[shard].1));
        let place = Place::new(&store, TENANT, self.shards[shard].0, self.id);
        (store, place)
    }

    /// One round of a safekeeper: an upload, the deletion of replaced parts, and expiry.
    pub async fn upload(&self, store: &BlobStore) -> anyhow::Result<()> {
        let (archive, commit) = (self.archive(store), self.commit());
        let listed = archive.list().await?;
        let mut objects: Vec<WalObject> = listed.iter().map(|(object, _)| *object).collect();
        let begin = covered(self.local_start, objects.iter().filter(|object| object.whole));
        let end = Some(Lsn((begin.0 / SEGMENT + 1) * SEGMENT)).filter(|end| *end <= commit);
        if let Some(Stretch { begin, end, whole }) =
            plan::next_upload(Segment { begin, end }, &objects, commit)
        {
            // Every site has the same term and node ID.
            let (term, node) = (Term(1), NodeId(1));
            let object = WalObject {
                begin,
                end,
                term,
                node,
                whole,
            };
            archive
                .store()
                .put_if_absent(&archive.path(&object), self.pack(begin, end).into())
                .await?;
            objects.push(object);
        }
        self.archived
            .set(covered(self.archived.get(), objects.iter()).min(commit));
        let needed = self.oldest.borrow().iter().copied().fold(Lsn::MAX, Lsn::min);
        let mut unneeded = plan::superfluous(&objects);
        unneeded.extend(plan::expired(
            &listed,
            (
                Lsn(needed.0 - 1),
                plan::expiry_limit(&listed).min(plan::last_page(&listed)),
            ),
            i64::MAX,
        ));
        Ok(archive
            .store()
            .delete_all(unneeded.iter().map(|object| archive.path(object)).collect())
            .await?)
    }

    fn pack(&self, begin: Lsn, end: Lsn) -> Vec<u8> {
        let mut builder = ObjectBuilder::new(Header {
            pg_version: CLUSTER.postgres_major,
            segment_bytes: CLUSTER.wal_segment_bytes,
            system_id: CLUSTER.system_identifier,
            begin,
            end,
        });
        let wal: Vec<_> = self
            .rows_between(begin, end)
            .into_iter()
            .map(|row| [row; ROW as usize])
            .collect();
        builder.frame(&cuts(begin, &[end], 1)[0], wal.as_flattened());
        builder.finish(&control_file::encode(&Durable {
            term: Term(1),
            term_history: TermHistory::new(vec![(Term(1), self.known.start_lsn)]).unwrap(),
            membership: Membership {
                generation: self.known.safekeepers.generation,
                old: [NodeId(1)].into(),
                new: None,
            },
            commit: end,
            truncate: self.local_start,
            backup: begin,
            timeline_start: self.known.start_lsn,
            system_id: CLUSTER.system_identifier,
            pg_version: CLUSTER.postgres_major,
            segment_bytes: CLUSTER.wal_segment_bytes.into(),
        }))
    }

    /// Stores each shard's first manifest.
    pub async fn create(&self, store: &BlobStore) -> anyhow::Result<()> {
        let start = self.known.start_lsn;
        let manifest = Manifest {
            format: manifest::FORMAT,
            cluster: CLUSTER,
            parent: self.known.parent.map(|timeline| Parent { timeline, lsn: start }),
            start,
            consistent: start,
            disk_consistent: start,
            map: Arc::default(),
            gone: Vec::new(),
            branches: Default::default(),
            horizon: start,
            leases: Vec::new(),
            based: None,
        };
        for (shard, (_, generation)) in self.shards.iter().enumerate() {
            self.place(store, shard)
                .1
                .write((*generation, 1), &manifest)
                .await?;
        }
        Ok(())
    }

    /// A pageserver: it takes the shard over, then keeps replacing its layer. It deletes all that the archived WAL allows.
    pub async fn serve(&self, store: &BlobStore, shard: usize) -> anyhow::Result<()> {
        let ((store, place), generation) = (self.place(store, shard), self.shards[shard].1);
        let (mut manifest, mut sequence) = manifest::claim(&place, generation)
            .await?
            .context("no manifest")?;
        let mut kept = vec![(sequence, manifest.clone())];
        loop {
            ensure!(
                place.newer_than((generation, sequence)).await?.is_none(),
                "superseded"
            );
            let lsn = self.commit();
            if lsn <= manifest.disk_consistent {
                continue;
            }
            sequence += 1;
            let rows = self.rows_between(Lsn::INVALID, lsn);
            let page = PageKey::Slru {
                kind: SlruKind::Clog,
                page: 0,
            };
            let layer = LayerDesc {
                id: LayerId {
                    generation,
                    number: sequence,
                },
                kind: LayerKind::Level0,
                first: manifest.start,
                last: lsn,
                pages_span: Some((page, page)),
                pages: 1,
                values: 1,
                bytes: rows.len() as u64,
            };
            store.put(&layer_path(&place, &layer), rows.into()).await?;
            manifest.map = Arc::new(LayerMap::default().apply(&Edit::Flush(vec![layer]))?.0);
            manifest.disk_consistent = lsn;
            place.write((generation, sequence), &manifest).await?;
            kept.push((sequence, manifest.clone()));
            while kept
                .get(1)
                .is_some_and(|(_, next)| next.disk_consistent <= self.archived.get())
            {
                let (_, old) = kept.remove(0);
                let versions = place.list().await?.into_iter().map(|(version, _)| version);
                place
                    .delete(
                        &versions
                            .filter(|version| *version < (generation, kept[0].0))
                            .collect::<Vec<_>>(),
                    )
                    .await?;
                store
                    .delete_all(old.map.layers().map(|layer| layer_path(&place, layer)).collect())
                    .await?;
                self.oldest.borrow_mut()[shard] = kept[0].1.disk_consistent;
            }
        }
    }

    pub async fn purge(&self, store: &BlobStore) -> anyhow::Result<()> {
        self.archive(store)
            .store()
            .delete_below(&wal_objects::directory(TENANT, self.id))
            .await?;
        for (index, (shard, generation)) in self.shards.iter().enumerate() {
            let (store, place) = self.place(store, index);
            deletion::delete(&store, &place, (TENANT, *shard), *generation).await?;
        }
        Ok(())
    }

    /// Checks that a shard which starts now reads exactly the committed rows: from its layer, then from the archive.
    pub async fn verify(&self, root: &BlobStore) -> anyhow::Result<()> {
        for shard in 0..self.shards.len() {
            let (store, place) = self.place(root, shard);
            let manifest = place.latest(self.shards[shard].1).await?.context("no manifest")?;
            let (mut rows, mut at) = (Vec::new(), manifest.disk_consistent);
            for layer in manifest.map.layers() {
                rows.extend(store.get(&layer_path(&place, layer)).await?);
            }
            while at < self.archived.get() {
                let wal = self.archive(root).read(&mut Reader::default(), at).await?;
                rows.extend(wal.iter().step_by(ROW as usize));
                at.0 += wal.len() as u64;
            }
            let committed = self.rows.borrow();
            ensure!(
                committed.starts_with(&rows),
                "wrong rows: {rows:?} instead of {committed:?}"
            );
        }
        Ok(())
    }
}

fn layer_path(place: &Place, layer: &LayerDesc) -> String {
    format!("{}/{}/{}", place.directory(), paths::LAYERS, layer.id)
}
