//! `lakebed scrub`: whether object storage has all that it should, and what it has that nobody needs. What is looked at, and the
//! proof on which something is deleted, say `lakebed_scrub`.

use std::time::Duration;

use anyhow::bail;
use lakebed_blobstore::BlobStore;
use lakebed_keys::BucketKeys;
use lakebed_scrub::{Kind, Options, Report, State, scrub_with_progress};

use crate::cli::ScrubArgs;
use crate::names::Stored;
use crate::progress::Progress;

/// Runs the command; an error also when something is found.
pub async fn run(args: ScrubArgs, as_json: bool) -> anyhow::Result<()> {
    let store = BlobStore::open(&args.store)?;
    let tenant = match &args.tenant {
        Some(name) => Some(Stored::new(&store).tenant(name).await?),
        None => None,
    };
    let options = Options {
        tenant,
        deep: args.deep,
        delete_orphans: args.delete_orphans,
        grace: Duration::from_secs(args.grace_s),
    };
    let keyring = match BucketKeys::load(&store).await {
        Ok(keys) => keys.keyring(tenant).await,
        // The report names what could not be checked without them.
        Err(error) => {
            eprintln!("warning: cannot read tenant keys from the controllers' backups: {error:#}");
            Default::default()
        }
    };
    let progress = Progress::reading("listing objects", &store);
    let on_progress = |done, total| progress.set(format!("checked {done} of {total} timeline directories"));
    let report = scrub_with_progress(&store, &options, &keyring, &on_progress).await?;
    drop(progress);
    match as_json {
        true => println!("{}", serde_json::to_string(&report)?),
        false => print(&report, args.deep),
    }
    let (wrong, orphans) = (report.findings.len(), report.leftovers_of(State::Orphan).count());
    match (wrong, orphans) {
        (0, 0) => Ok(()),
        (0, _) => bail!("found {orphans} orphaned objects; --delete-orphans deletes them"),
        _ if report.findings.iter().all(|finding| finding.kind == Kind::NoKey) => {
            bail!("encrypted objects could not be checked: give this command access to their tenant's key")
        }
        _ => bail!("found {wrong} problems in object storage; see the report"),
    }
}

fn print(report: &Report, deep: bool) {
    println!(
        "{} objects, {} bytes: {} timelines with {} manifests and {} layers, {} objects of WAL",
        report.objects, report.bytes, report.timelines, report.manifests, report.layers, report.wal_objects
    );
    if deep {
        println!("{} bytes were read and checked", report.checked_bytes);
    }
    for finding in &report.findings {
        let kind = serde_json::to_value(finding.kind).unwrap_or_default();
        let kind = kind.as_str().unwrap_or_default();
        println!("{kind}: {}: {}", finding.path, finding.what);
    }
    for leftover in &report.leftovers {
        let state = serde_json::to_value(leftover.state).unwrap_or_default();
        println!(
            "{}: {}, {} bytes, {} s old: {}",
            state.as_str().unwrap_or_default(),
            leftover.path,
            leftover.bytes,
            leftover.age_s,
            leftover.why
        );
    }
    if report.is_clean() {
        println!("no problems found");
    }
}
