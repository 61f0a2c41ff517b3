//! Pages over the stream of pages, built anew for each read.
//!
//! A pgbench database is loaded and worked on. All pages of main forks of one database are then read twice: from
//! Postgres (`get_raw_page` of the extension pageinspect, after a checkpoint) and from the pageservers at the same
//! LSN. They must agree, but for what Postgres itself lets differ between a page and its replayed copy: hint bits and
//! the like, which no WAL carries, masked as `wal_consistency_checking` does. What the pageservers gave then is the
//! yardstick of the timed part: the version of a page at an LSN never changes, so every answer must have the same CRC32C. That
//! comparison, and the client's half of the stream, run on the machine that is measured.
//!
//! A client is one stream to each shard; its depth is the number of requests, each for `batch`
//! pages, that it keeps under way on each. Pages are drawn uniformly. Pageservers keep no built pages unless
//! `--page-cache-bytes` says so: every read collects the page's chain and replays it. Where one client asks for one page at
//! a time, the pageserver and this process are bound to different processors, and the raw exchange beside it is too: it
//! is mostly the time in which an idle processor wakes up. Beside all others stands what the stream gives if nothing has to be
//! built ([`transport`]).
//!
//! All of it is measured twice: with the chains that the workload left, while pageservers merge nothing, and then once the pages
//! have been read so often that they have got images.

mod kept;
mod transport;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use lakebed_agent::tenant::{BRANCH, TENANT};
use lakebed_control_client::controller::told;
use lakebed_page_client::unpack::unpack;
use lakebed_proto::convert;
use lakebed_proto::stream::pages::{MAX_KEYS, PageStream};
use lakebed_proto::v1::{self, PageStatus};
use lakebed_redo::mask;
use lakebed_transport::Security;
use lakebed_types::shard::shard_of;
use lakebed_types::{
    ForkNumber, Lsn, PAGE_SIZE, PageKey, RelTag, ShardCount, ShardIdentity, TenantId, TimelineId,
};
use postgres::Client;
use rand::{Rng, SeedableRng};
use rustix::process::Pid;
use serde_json::{Value, json};
use tokio::task::{JoinSet, block_in_place};
use twox_hash::XxHash3_64;

use super::Report;
use super::compute::Compute;
use super::merges::{self, Work};
use super::metrics;
use super::pgbench::Pgbench;
use super::ping;
use super::pinned::{self, Pinned};
use super::stats::{Samples, round};
use super::tier::{PrivateTier, TierArgs};

/// Pages read at a time before the timed part.
const BATCH: usize = 256;
const SETTINGS: [&str; 3] = [
    "autovacuum=off",
    "shared_buffers=512MB",
    "bgwriter_lru_maxpages=0",
];
const SHAPES: [Shape; 5] = [
    Shape::of(1, 1, 1),
    Shape::of(8, 1, 1),
    Shape::of(8, 4, 1),
    Shape::of(8, 1, 16),
    Shape::of(8, 4, 16),
];
/// A stream that ends before all was answered.
pub const ENDED: &str = "the pageserver ended the stream";
const PINGS: usize = 20_000;
/// How long the transport alone is measured for each shape.
const TRANSPORT_TIME: Duration = Duration::from_secs(2);
/// How pages are read until they have images, which leaves a processor to merges; how many values each is built from then, and how
/// long that may take.
const SETTLING: Shape = Shape::of(1, 1, 16);
const SETTLED: f64 = 1.01;
const SETTLING_TIME: Duration = Duration::from_secs(180);
/// How often the pages are read from Postgres until nothing changes meanwhile.
const MAX_READINGS: u32 = 5;

/// How pages are asked for.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    clients: usize,
    depth: usize,
    batch: usize,
}

impl Shape {
    /// So many streams to each shard, requests under way on each, and pages in each.
    pub const fn of(clients: usize, depth: usize, batch: usize) -> Shape {
        Shape {
            clients,
            depth,
            batch,
        }
    }
}

impl FromStr for Shape {
    type Err = String;

    fn from_str(text: &str) -> Result<Shape, String> {
        let numbers: Result<Vec<usize>, _> = text.split('x').map(str::parse).collect();
        match numbers.as_deref() {
            Ok(&[clients, depth, batch]) if clients * depth * batch > 0 && batch <= MAX_KEYS => {
                Ok(Shape::of(clients, depth, batch))
            }
            _ => Err(format!(
                "expected CLIENTSxDEPTHxPAGES as in 8x4x16, at most {MAX_KEYS} pages"
            )),
        }
    }
}

/// Its options.
#[derive(Debug, Args)]
pub struct GetpageArgs {
    /// Duration of each measurement, in seconds or with a unit.
    #[arg(long, default_value_t = 8, value_name = "DURATION", value_parser = lakebed_input::seconds)]
    pub seconds: u64,
    /// pgbench scale factor.
    #[arg(long, default_value_t = 10)]
    pub scale: u32,
    /// pgbench transactions to run first, to build up page history.
    #[arg(long, default_value_t = 60_000)]
    pub transactions: u64,
    /// Page cache size of each pageserver.
    #[arg(long, default_value_t = 0, value_name = "SIZE", value_parser = lakebed_input::bytes)]
    pub page_cache_bytes: u64,
    /// Save the tier in this directory, or reuse it and skip loading.
    #[arg(long, value_name = "DIR")]
    pub keep: Option<PathBuf>,
    /// Do not store images of frequently read pages.
    #[arg(long)]
    pub chains_only: bool,
    /// Loads to measure, as clients x pipeline depth x pages per request, such as 8x4x16. Default: a standard
    /// set.
    #[arg(long, value_delimiter = ',')]
    pub shapes: Vec<Shape>,
    #[command(flatten)]
    pub tier: TierArgs,
}

/// A page and what it must be: its bytes' checksum, for that the bytes themselves be read with every answer would make the timed
/// part a measure of this process's memory.
#[derive(Clone, Copy, Debug)]
pub struct Known {
    /// Which.
    pub key: PageKey,
    hash: u64,
}

impl Known {
    /// Whether an answer is right.
    pub fn is(&self, result: &v1::PageResult) -> bool {
        result.status() == PageStatus::Ok
            && result.page.len() == PAGE_SIZE
            && XxHash3_64::oneshot(&result.page) == self.hash
    }
}

/// One shard: where it is, and its pages.
#[derive(Debug)]
pub struct Target {
    /// Of its pageserver.
    pub address: String,
    tenant: TenantId,
    timeline: TimelineId,
    shard: ShardIdentity,
    lsn: Lsn,
    /// Its pages.
    pub pages: Vec<Known>,
    /// The credentials with which it is measured.
    pub security: Option<Arc<Security>>,
}

impl Target {
    /// The request for some of its pages.
    pub fn request(&self, request_id: u64, keys: impl Iterator<Item = PageKey>) -> v1::GetPagesRequest {
        v1::GetPagesRequest {
            request_id,
            shard: Some(convert::shard_ref(self.tenant, self.shard)),
            timeline: self.timeline.0.to_vec().into(),
            at: Some(v1::ReadPoint {
                lsn: self.lsn.0,
                not_modified_since: self.lsn.0,
            }),
            keys: keys.map(|key| key.encode().to_vec().into()).collect(),
        }
    }
}

pub async fn run(args: &GetpageArgs, tier: &mut PrivateTier, report: &Report) -> anyhow::Result<()> {
    let cache = ("page_cache_bytes".to_owned(), json!(args.page_cache_bytes));
    tier.told.pageserver.extend([cache]);
    tier.start().await?;
    let (targets, unlike) = match kept::load(tier.home())? {
        Some((lsn, pages)) => {
            let mut targets = shards(&branch(tier).await?, lsn)?;
            kept::share_out(&pages, &mut targets);
            (targets, None)
        }
        None => {
            let (targets, unlike) = targets(tier, args.scale, args.transactions).await?;
            if args.keep.is_some() {
                kept::store(tier.home(), &targets)?;
            }
            (targets, Some(unlike))
        }
    };
    let pages: usize = targets.iter().map(|target| target.pages.len()).sum();
    let chains = chain_lengths(tier).await?;
    let pings = block_in_place(|| ping::apart(PINGS))?;
    let targets = Arc::new(targets);
    report.result(json!({
        "kind": "setup",
        "pages": pages,
        "unlike_the_local_copy": unlike,
        "raw_tcp_p50_us": pings.percentile(50.0),
        "raw_tcp_p99_us": pings.percentile(99.0),
        "chain_lengths_by_shard": chains,
    }));
    let shapes = match args.shapes.is_empty() {
        true => &SHAPES[..],
        false => &args.shapes,
    };
    let time = Duration::from_secs(args.seconds);
    merges::tell(tier, "pause").await?;
    for &shape in shapes {
        report.result(timed(tier, &targets, shape, time).await?);
    }
    if args.chains_only {
        return Ok(());
    }
    merges::tell(tier, "resume").await?;
    report.result(settle(tier, &targets).await?);
    for &shape in shapes {
        report.result(timed(tier, &targets, shape, time).await?);
    }
    Ok(())
}

/// Reads until every page has an image.
pub async fn settle(tier: &PrivateTier, targets: &Arc<Vec<Target>>) -> anyhow::Result<Value> {
    eprintln!("reading until pages have images");
    let (began, before) = (Instant::now(), Built::until_now(tier).await?);
    let merged = Work::until_now(tier).await?;
    let mut last = before;
    loop {
        measure(targets, SETTLING, Duration::from_secs(1)).await?;
        let now = Built::until_now(tier).await?;
        let values = now.since(&last).values_a_page();
        if values <= SETTLED || began.elapsed() > SETTLING_TIME {
            let merged = Work::until_now(tier).await?.since(&merged);
            return Ok(json!({
                "kind": "settled",
                "seconds": round(began.elapsed().as_secs_f64()),
                "pages": now.since(&before).pages,
                "values_a_page": round(values),
                "merged_read_bytes": merged.read_bytes,
                "merged_written_bytes": merged.written_bytes,
            }));
        }
        last = now;
    }
}

/// Measures one shape.
async fn timed(
    tier: &PrivateTier,
    targets: &Arc<Vec<Target>>,
    shape: Shape,
    time: Duration,
) -> anyhow::Result<Value> {
    let Shape {
        clients,
        depth,
        batch,
    } = shape;
    eprintln!("{clients} clients, depth {depth}, {batch} pages a request");
    let pinned = match clients * depth {
        1 => Pinned::apart(&pageservers(tier)?)?,
        _ => None,
    };
    // One exchange at a time is what the raw one is compared with.
    let ceiling = match targets.first() {
        Some(target) if pinned.is_none() => {
            let rate = transport::pages_per_second(target, shape, TRANSPORT_TIME).await?;
            Some(rate.round())
        }
        _ => None,
    };
    let before = Built::until_now(tier).await?;
    let (samples, wrong, took) = measure(targets, shape, time).await?;
    let built = Built::until_now(tier).await?.since(&before);
    let pages = samples.len() * batch;
    Ok(json!({
        "clients": clients,
        "depth": depth,
        "batch": batch,
        "pinned_apart": pinned.is_some(),
        "values_a_page": round(built.values_a_page()),
        "pages_per_s": (pages as f64 / took.as_secs_f64()).round(),
        "transport_alone_pages_per_s": ceiling,
        "p50_us": samples.percentile(50.0),
        "p99_us": samples.percentile(99.0),
        "wrong": wrong,
        "pages": pages,
        "seconds": round(took.as_secs_f64()),
    }))
}

/// What pageservers built, all together.
#[derive(Clone, Copy, Debug, Default)]
struct Built {
    pages: f64,
    values: f64,
}

impl Built {
    async fn until_now(tier: &PrivateTier) -> anyhow::Result<Built> {
        let mut built = Built::default();
        for port in tier.pageserver_admin_ports() {
            let values = metrics::values(port).await?;
            let value = |what: &str| {
                let name = format!("pageserver_page_chain_length_{what}");
                values.get(&name).copied().with_context(|| format!("no {name}"))
            };
            built.pages += value("count")?;
            built.values += value("sum")?;
        }
        Ok(built)
    }

    fn since(&self, before: &Built) -> Built {
        Built {
            pages: self.pages - before.pages,
            values: self.values - before.values,
        }
    }

    /// How many values each page was built from; an image alone is one.
    fn values_a_page(&self) -> f64 {
        self.values / self.pages.max(1.0)
    }
}

fn pageservers(tier: &PrivateTier) -> anyhow::Result<Vec<Pid>> {
    let shards = 1..=tier.directory.layout.pageserver_ports.len();
    let config = |number| tier.directory.config(&format!("pageserver-{number}"));
    shards.map(|number| pinned::process_of(&config(number))).collect()
}

/// Makes a pgbench database of this scale, does so many transactions, and reads all of it from Postgres and from the
/// pageservers; returns its pages, and how many of them were not alike.
pub async fn targets(
    tier: &PrivateTier,
    scale: u32,
    transactions: u64,
) -> anyhow::Result<(Vec<Target>, u64)> {
    let (local, lsn) = block_in_place(|| load(tier, scale, transactions))?;
    read_all(&branch(tier).await?, lsn, local).await
}

pub async fn branch(tier: &PrivateTier) -> anyhow::Result<v1::BranchInfo> {
    let branch = v1::ResolveBranchRequest {
        tenant: TENANT.to_owned(),
        branch: BRANCH.to_owned(),
        ..Default::default()
    };
    let resolved = tier.controller().await?.resolve_branch(branch).await;
    Ok(resolved.map_err(told)?.into_inner())
}

/// The shards of a branch, yet without pages.
pub fn shards(branch: &v1::BranchInfo, lsn: Lsn) -> anyhow::Result<Vec<Target>> {
    let (tenant, timeline) = convert::timeline(branch.timeline.as_ref())?;
    let count = u8::try_from(branch.shards.len()).ok().and_then(ShardCount::new);
    let count = count.context("the branch's shards")?;
    let target = |(index, location): (u8, &v1::ShardLocation)| {
        let node = location.node.clone().context("a shard's node")?;
        Ok(Target {
            address: node.address,
            tenant,
            timeline,
            shard: ShardIdentity::new(index, count).context("a shard")?,
            lsn,
            pages: Vec::new(),
            security: None,
        })
    };
    (0..).zip(&branch.shards).map(target).collect()
}

/// Makes a database with a history; returns its pages, and the LSN at which they are that.
fn load(
    tier: &PrivateTier,
    scale: u32,
    transactions: u64,
) -> anyhow::Result<(BTreeMap<PageKey, Vec<u8>>, Lsn)> {
    let mut compute = Compute::spawn(tier, BRANCH, &SETTINGS)?;
    let (mut client, _) = compute.first_answer()?;
    let pgbench = Pgbench {
        pg_bin: tier.pg_bin.clone(),
        port: compute.port,
        scratch: tier.home().to_owned(),
    };
    eprintln!("pgbench -i and a run");
    pgbench.initialize(scale)?;
    pgbench.run_transactions(4, transactions)?;
    client.batch_execute("create extension pageinspect")?;
    client.batch_execute("checkpoint")?;
    // Reading may write: it prunes pages of the catalogues on its way. The reading after which WAL ends where it ended
    // before has changed nothing.
    for _ in 0..MAX_READINGS {
        eprintln!("reading all pages from Postgres");
        let before = end_of_wal(&mut client)?;
        let pages = raw_pages(&mut client)?;
        if end_of_wal(&mut client)? == before {
            drop(client);
            compute.stop()?;
            return Ok((pages, before));
        }
    }
    bail!("timed out waiting for Postgres to stop writing WAL")
}

fn end_of_wal(client: &mut Client) -> anyhow::Result<Lsn> {
    let row = client.query_one("select pg_current_wal_insert_lsn()::text", &[])?;
    row.get::<_, String>(0).parse().context("an LSN")
}

fn raw_pages(client: &mut Client) -> anyhow::Result<BTreeMap<PageKey, Vec<u8>>> {
    let mut pages = BTreeMap::new();
    let relations = client.query(
        "select c.oid::regclass::text,
                case when c.reltablespace = 0 then d.dattablespace else c.reltablespace end::bigint,
                case when c.relisshared then 0 else d.oid end::bigint,
                pg_relation_filenode(c.oid)::bigint,
                pg_relation_size(c.oid) / 8192
         from pg_class c, pg_database d
         where d.datname = current_database() and relkind in ('r', 'i', 't', 'm', 'S') and relpersistence = 'p'",
        &[],
    )?;
    let number = |value: i64| u32::try_from(value).context("a number of 32 bits");
    for row in relations {
        let (name, blocks): (String, i64) = (row.get(0), row.get(4));
        let rel = RelTag {
            spcnode: number(row.get(1))?,
            dbnode: number(row.get(2))?,
            relnode: number(row.get(3))?,
            fork: ForkNumber::Main,
        };
        for first in (0..blocks).step_by(BATCH) {
            let last = blocks.min(first + BATCH as i64) - 1;
            let rows = client.query(
                "select b, get_raw_page($1, 'main', b) from generate_series($2::bigint, $3) b",
                &[&name, &first, &last],
            )?;
            for row in rows {
                let block = number(row.get(0))?;
                pages.insert(PageKey::Rel { rel, block }, row.get(1));
            }
        }
    }
    Ok(pages)
}

/// All pages from the pageservers, and how many are not what Postgres has.
async fn read_all(
    branch: &v1::BranchInfo,
    lsn: Lsn,
    mut local: BTreeMap<PageKey, Vec<u8>>,
) -> anyhow::Result<(Vec<Target>, u64)> {
    let (mut targets, mut unlike) = (shards(branch, lsn)?, 0);
    for target in &mut targets {
        let (index, count) = (target.shard.index(), target.shard.count());
        let keys: Vec<PageKey> = local
            .keys()
            .filter(|key| shard_of(key, count) == index)
            .copied()
            .collect();
        let mut stream = PageStream::connect(&target.address).await?;
        for keys in keys.chunks(BATCH) {
            stream.ask(&target.request(1, keys.iter().copied()))?;
            let answer = stream.answer().await?.context(ENDED)?;
            for (&key, result) in keys.iter().zip(answer.pages) {
                ensure!(result.status() == PageStatus::Ok, "{key}: {}", result.message);
                let expected = local.remove(&key).unwrap_or_default();
                if !alike(&key, &expected, &result.page) {
                    eprintln!("{key} differs from the page in Postgres");
                    unlike += 1;
                }
                target.pages.push(Known {
                    key,
                    hash: XxHash3_64::oneshot(&result.page),
                });
            }
        }
    }
    Ok((targets, unlike))
}

fn alike(key: &PageKey, expected: &[u8], found: &[u8]) -> bool {
    let block = match key {
        PageKey::Rel { block, .. } => *block,
        _ => 0,
    };
    let masked = |page: &[u8]| -> Option<Box<[u8; PAGE_SIZE]>> {
        let mut page = Box::new(<[u8; PAGE_SIZE]>::try_from(page).ok()?);
        mask::by_layout(&mut page, block);
        Some(page)
    };
    let (expected, found) = (masked(expected), masked(found));
    expected.is_some() && expected == found
}

/// Latencies in microseconds, wrong answers, and how long it took.
///
/// # Errors
/// A pageserver does not answer.
pub async fn measure(
    targets: &Arc<Vec<Target>>,
    shape: Shape,
    time: Duration,
) -> anyhow::Result<(Samples, u64, Duration)> {
    let mut streams = Vec::new();
    for client in 0..shape.clients {
        for (index, target) in targets.iter().enumerate() {
            if target.pages.is_empty() {
                bail!("shard {} has no pages", target.shard);
            }
            let stream = match &target.security {
                Some(security) => PageStream::over(security.open(&target.address, None).await?),
                None => PageStream::connect(&target.address).await?,
            };
            streams.push((index, client as u64, stream));
        }
    }
    let began = Instant::now();
    let mut running = JoinSet::new();
    for (index, client, stream) in streams {
        let (targets, until) = (targets.clone(), began + time);
        running.spawn(async move {
            match targets.get(index) {
                Some(target) => ask_randomly(target, client, stream, shape, until).await,
                None => Ok((Samples::default(), 0)),
            }
        });
    }
    let (mut all, mut wrong) = (Samples::default(), 0);
    for result in running.join_all().await {
        let (samples, bad) = result?;
        all = all.with(samples);
        wrong += bad;
    }
    Ok((all, wrong, began.elapsed()))
}

async fn ask_randomly(
    target: &Target,
    seed: u64,
    mut stream: PageStream,
    shape: Shape,
    until: Instant,
) -> anyhow::Result<(Samples, u64)> {
    let mut random = rand::rngs::StdRng::seed_from_u64(seed);
    let mut under_way: BTreeMap<u64, (Vec<&Known>, Instant)> = BTreeMap::new();
    let (mut samples, mut wrong, mut next) = (Samples::default(), 0, 0);
    loop {
        while under_way.len() < shape.depth && Instant::now() < until {
            let places = (0..shape.batch).map(|_| random.random_range(0..target.pages.len()));
            let known: Vec<&Known> = places.filter_map(|place| target.pages.get(place)).collect();
            let request = target.request(next, known.iter().map(|known| known.key));
            under_way.insert(next, (known, Instant::now()));
            stream.request_packed(request)?;
            next += 1;
        }
        if under_way.is_empty() {
            return Ok((samples, wrong));
        }
        let answer = stream.packed_response().await?.context(ENDED)?;
        let asked = under_way.remove(&answer.request_id);
        let (known, asked) = asked.context("an answer to no question")?;
        let pages = answer.pages.into_iter().zip(&known);
        let pages: Vec<_> = pages.map(|(page, known)| unpack(&known.key, page)).collect();
        samples.push(asked.elapsed().as_secs_f64() * 1e6);
        let right = pages.iter().zip(&known).filter(|(page, known)| known.is(page));
        wrong += (known.len() - right.count()) as u64;
    }
}

/// How many values each page was built from until now, as the pageservers count it: `[at most, pages]`.
async fn chain_lengths(tier: &PrivateTier) -> anyhow::Result<Vec<Value>> {
    let mut shards = Vec::new();
    for port in tier.pageserver_admin_ports() {
        let text = metrics::text(port).await?;
        let mut below = 0;
        let mut buckets = Vec::new();
        for line in text.lines() {
            let Some(rest) = line.strip_prefix("pageserver_page_chain_length_bucket{le=\"") else {
                continue;
            };
            let Some((bound, count)) = rest.split_once("\"} ") else {
                continue;
            };
            let count: u64 = count.trim().parse().context("a count")?;
            buckets.push(json!([bound, count - below]));
            below = count;
        }
        shards.push(json!(buckets));
    }
    Ok(shards)
}
