//! Followers, for people.

use indicatif::HumanBytes;
use lakebed_controller::http::{Follower, FollowerFinding};
use lakebed_types::Lsn;

use crate::progress::share;

const BAR_WIDTH: usize = 24;

/// The progress of a copy; empty until its size is known.
pub fn bar(done: u64, total: u64) -> String {
    if total == 0 {
        return String::new();
    }
    let filled = "#".repeat((done.min(total) as f64 / total as f64 * BAR_WIDTH as f64) as usize);
    format!("[{filled:-<BAR_WIDTH$}] {}", share(done, total))
}

pub fn finding(finding: &FollowerFinding) -> String {
    let fix = finding.fix.iter().flat_map(|fix| fix.lines());
    fix.fold(
        format!("{}: {}", finding.severity, finding.message),
        |text, line| text + "\n    " + line,
    )
}

fn size(bytes: u64) -> String {
    HumanBytes(bytes).to_string()
}

/// Prints followers and their problems.
pub fn table(followers: &[Follower]) {
    let mut out = crate::client::table(&["FOLLOWER", "PHASE", "LAG", "RETAINED", "SOURCE"]);
    for it in followers {
        out.add_row([
            format!("{}/{}", it.tenant, it.branch),
            it.phase.clone(),
            it.lag_bytes.map_or("-".to_owned(), size),
            size(it.retained_bytes),
            it.source.clone(),
        ]);
    }
    println!("{out}");
    for it in followers {
        for problem in &it.problems {
            println!("follower {}/{}: {}", it.tenant, it.branch, finding(problem));
        }
    }
}

pub fn details(follower: &Follower) {
    let it = follower.clone();
    let lsn = |text: Option<String>| text?.parse::<Lsn>().ok();
    // A logical follower's own WAL has other LSNs than its source's.
    let ingested = lsn(it.committed_lsn.clone())
        .zip(lsn(it.pageserver_lsn))
        .filter(|_| !it.logical && it.lag_bytes.is_some());
    let is_copying = ["copying", "refreshing"].contains(&it.phase.as_str());
    let limit = it
        .retention_limit_bytes
        .map(|limit| format!(" of at most {}", size(limit)));
    let retained = size(it.retained_bytes) + &limit.unwrap_or_default();
    let fields = [
        ("follower", Some(format!("{}/{}", it.tenant, it.branch))),
        (
            "source",
            Some(it.source + if it.logical { " (logical)" } else { "" }),
        ),
        ("primary", it.host),
        ("phase", Some(it.phase)),
        ("activity", it.waiting_for.or(it.activity)),
        ("copy", is_copying.then(|| bar(it.copied_bytes, it.total_bytes))),
        ("copied", it.copied),
        (
            "refreshed every",
            it.every_seconds.map(|seconds| format!("{seconds} s")),
        ),
        ("current as of", it.current_as_of),
        ("committed LSN", it.committed_lsn),
        ("lag of the quorum", it.lag_bytes.map(size)),
        (
            "further lag of the pageservers",
            ingested.map(|(committed, ingested)| size(committed.0.saturating_sub(ingested.0))),
        ),
        (
            "last contact",
            it.contact_age_ms.map(|age| format!("{} s ago", age / 1000)),
        ),
        (
            "WAL retained on the source",
            (is_copying || it.lag_bytes.is_some()).then_some(retained),
        ),
        ("slot", it.slot),
        ("agent", it.agent),
        ("endpoint", it.endpoint),
        ("demoted at", it.demoted_lsn),
        ("promoted at", it.promoted_lsn),
        (
            "old source",
            it.source_wrote_again
                .then(|| "has run as a primary since the promotion".to_owned()),
        ),
        ("previous state", it.backup),
        ("operation", it.operation),
    ];
    for (name, value) in fields {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            println!("{name}: {value}");
        }
    }
    let is_problem = |found: &FollowerFinding| {
        found.severity == "error" || it.problems.iter().any(|it| it.message == found.message)
    };
    let others = it.findings.iter().filter(|found| !is_problem(found));
    for found in it.problems.iter().chain(others) {
        println!("{}", finding(found));
    }
}
