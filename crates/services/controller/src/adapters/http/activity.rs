//! An endpoint's recent commit latency and cache hit rate.

use axum::Json;
use axum::extract::{Path, State};
use lakebed_proto::v1::ComputeSample;
use serde::Serialize;
use utoipa::ToSchema;

use super::endpoints::EndpointPath;
use super::inspect::is_running;
use super::{Answer, Api};
use crate::base::wire::values::text;
use crate::rfc3339;

super::rules::routes! {
    get_activity: GetEndpoint,
}

/// What a compute did in the last 15 minutes. Each list has the oldest interval first, and is empty unless the compute runs.
#[derive(Default, Serialize, ToSchema)]
struct Activity {
    /// Mean time that a WAL flush waited for the quorum. Intervals without a flush are left out.
    commit_latency_seconds: Vec<Interval>,
    /// Concurrent commits share a flush.
    flushes_per_second: Vec<Interval>,
    /// The share of block accesses that did not wait for a pageserver.
    cache_hit_ratio: Vec<Interval>,
    /// Why the newest figures are missing.
    error: Option<String>,
}

/// A mean over a period.
#[derive(Serialize, ToSchema)]
pub(super) struct Interval {
    #[schema(format = DateTime)]
    pub from: String,
    #[schema(format = DateTime)]
    pub to: String,
    pub value: f64,
}

/// Show an endpoint's recent commit latency and cache hit rate.
///
/// This neither wakes the endpoint nor keeps it awake.
#[utoipa::path(get, path = "/v1/endpoints/{endpoint}/activity", tag = "endpoints", params(EndpointPath), responses((status = 200, description = "Its activity", body = Activity)))]
async fn get_activity(State(api): State<Api>, Path(path): Path<EndpointPath>) -> Answer<Activity> {
    let endpoint = api.endpoint(path.endpoint).await?;
    if !is_running(&endpoint) {
        return Ok(Json(Activity::default()));
    }
    let (samples, error) = match api.inspect_compute(&endpoint, Vec::new()).await {
        Ok(seen) => (seen.samples, text(seen.error)),
        Err(error) => (Vec::new(), Some(error)),
    };
    Ok(Json(Activity {
        error,
        ..rates(&samples)
    }))
}

fn rates(samples: &[ComputeSample]) -> Activity {
    let mut with_statistics = samples.to_vec();
    with_statistics.retain(|sample| sample.blocks_used.is_some());
    Activity {
        commit_latency_seconds: intervals(samples, |from, to| {
            let micros = ratio(
                to.flush_micros.checked_sub(from.flush_micros)?,
                to.flushes.checked_sub(from.flushes)?,
            );
            Some(micros? / 1e6)
        }),
        flushes_per_second: intervals(samples, |from, to| {
            let micros = u64::try_from(to.unix_micros - from.unix_micros).ok()?;
            Some(ratio(to.flushes.checked_sub(from.flushes)?, micros)? * 1e6)
        }),
        cache_hit_ratio: intervals(&with_statistics, |from, to| {
            // Postgres's statistics can be reset, and lag behind the compute's own counter.
            let used = to.blocks_used?.checked_sub(from.blocks_used?)?;
            ratio(
                used.saturating_sub(to.blocks_fetched.checked_sub(from.blocks_fetched)?),
                used,
            )
        }),
        error: None,
    }
}

fn ratio(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}

fn intervals(
    samples: &[ComputeSample],
    mean: impl Fn(&ComputeSample, &ComputeSample) -> Option<f64>,
) -> Vec<Interval> {
    let interval = |pair: &[ComputeSample]| {
        Some(Interval {
            value: mean(&pair[0], &pair[1])?,
            from: rfc3339::format(pair[0].unix_micros),
            to: rfc3339::format(pair[1].unix_micros),
        })
    };
    samples.windows(2).filter_map(interval).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_skip_idle_intervals_and_reset_statistics() {
        let samples = [
            (0, 0, 0, 0, Some(0)),
            (5, 10, 20_000, 10, None),
            (10, 10, 20_000, 25, Some(100)),
            (15, 30, 30_000, 25, Some(40)),
            (20, 30, 30_000, 125, Some(50)),
        ]
        .map(
            |(second, flushes, flush_micros, blocks_fetched, blocks_used)| ComputeSample {
                unix_micros: second * 1_000_000,
                flushes,
                flush_micros,
                blocks_fetched,
                blocks_used,
            },
        );
        let values = |list: &[Interval]| {
            list.iter()
                .map(|it| (it.value * 1e6).round() / 1e6)
                .collect::<Vec<_>>()
        };
        let found = rates(&samples);
        assert_eq!(values(&found.commit_latency_seconds), [0.002, 0.0005]);
        assert_eq!(values(&found.flushes_per_second), [2.0, 0.0, 4.0, 0.0]);
        assert_eq!(values(&found.cache_hit_ratio), [0.75, 0.0]);
    }
}
