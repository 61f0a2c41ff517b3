//! A branch's hot pages, and how one page is reconstructed.

use std::cmp::Reverse;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use lakebed_auth::Target;
use lakebed_page_client::explain::{self, Explanation, Relation};
use lakebed_proto::access::MANAGERS;
use lakebed_proto::v1::HotOrder;
use lakebed_proto::{convert, v1};
use lakebed_transport::Caller;
use lakebed_types::{ForkNumber, Lsn, PageKey};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::problem::{Problem, internal};
use super::values::BranchPath;
use super::{Answer, Api};
use crate::base::wire::values::text;

const DEFAULT_HOT_PAGES: u32 = 20;

const MAX_HOT_PAGES: u32 = 100;

super::rules::routes! {
    list_hot_pages: GetTenant,
    // Like settings, a page's history is not for viewers.
    explain_page: ChangeSettings,
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Order {
    Chain,
    Redo,
    Reads,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct HotSelection {
    /// By the longest chain of changes (the default), the time of all replays, or the number of reads.
    #[param(inline)]
    order: Option<Order>,
    /// The most pages in the response.
    #[param(minimum = 1, maximum = 100, default = 20)]
    limit: Option<u32>,
}

/// The pages that computes requested from the pageservers in the last one to two minutes.
#[derive(Serialize, ToSchema)]
struct HotPages {
    items: Vec<HotPage>,
    /// Why the relations have no names.
    unnamed_because: Option<String>,
    /// Shards that did not respond. Their pages are missing.
    errors: Vec<String>,
}

/// The reads of one page.
#[derive(Serialize, ToSchema)]
struct HotPage {
    /// Such as `1663/5/16384 block 7`.
    page: String,
    /// `TABLESPACE/DATABASE/RELFILENODE`; null for a page of `pg_xact` and the like.
    relation: Option<String>,
    fork: Option<&'static str>,
    block: Option<u32>,
    /// Null if the relation was dropped or rewritten, or see `unnamed_because`.
    name: Option<RelationName>,
    shard: u32,
    reads: u64,
    /// The most values that one read replayed.
    longest_chain: u64,
    /// Microseconds of all replays.
    redo_us: f64,
    /// The highest LSN at which it was read.
    lsn: String,
}

/// A relation as the catalog names it.
#[derive(Serialize, ToSchema)]
struct RelationName {
    /// Null for a shared catalog.
    database: Option<String>,
    /// With its schema, quoted as in SQL.
    name: String,
    /// `table`, `index`, `sequence`, `TOAST table` or `materialized view`.
    kind: String,
}

/// The routes' rules may have been checked against a state that did not have the tenant yet.
fn target(branch: &v1::BranchInfo) -> Target<'static> {
    convert::timeline(branch.timeline.as_ref()).map_or(Target::Cluster, |(tenant, timeline)| {
        Target::Timeline(tenant, timeline)
    })
}

fn relation_of(key: PageKey) -> Option<v1::Relation> {
    match key {
        PageKey::Rel { rel, .. } => Some(convert::relation_to_wire(rel.with_fork(ForkNumber::Main))),
        _ => None,
    }
}

/// List a branch's hot pages.
///
/// Relations are named while an endpoint of the branch runs, unless the caller is only a viewer. No endpoint is woken.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches/{branch}/pages/hot", tag = "storage", params(BranchPath, HotSelection), responses((status = 200, description = "The hottest first", body = HotPages)))]
async fn list_hot_pages(
    State(api): State<Api>,
    Extension(caller): Extension<Caller>,
    Path(path): Path<BranchPath>,
    Query(query): Query<HotSelection>,
) -> Answer<HotPages> {
    let limit = query.limit.unwrap_or(DEFAULT_HOT_PAGES);
    if !(1..=MAX_HOT_PAGES).contains(&limit) {
        return Err(Problem::invalid(format!("limit must be 1 to {MAX_HOT_PAGES}")));
    }
    let (order, heat): (_, fn(&v1::HotPage) -> u64) = match query.order {
        None | Some(Order::Chain) => (HotOrder::Chain, |page| page.longest_chain),
        Some(Order::Redo) => (HotOrder::Redo, |page| page.redo_nanoseconds),
        Some(Order::Reads) => (HotOrder::Reads, |page| page.reads),
    };
    let branch = api.branch(path).await?;
    let request = v1::InspectShardRequest {
        max_hot_pages: limit,
        hot_order: order.into(),
        ..Default::default()
    };
    let (timeline, mut pages, mut errors) = (
        branch.timeline.clone().unwrap_or_default(),
        Vec::new(),
        Vec::new(),
    );
    for shard in api.inspect_shards(&timeline, &branch.shards, request).await {
        match shard.result {
            Ok(seen) => {
                for page in seen.hot_pages {
                    pages.push((convert::page_key(&page.key).map_err(internal)?, shard.index, page));
                }
            }
            Err(error) => errors.push(format!("shard {}: {error}", shard.index)),
        }
    }
    pages.sort_by_key(|(key, _, page)| (Reverse(heat(page)), *key));
    pages.truncate(limit as usize);
    let relations = pages.iter().filter_map(|(key, ..)| relation_of(*key)).collect();
    let (names, unnamed_because) = match names(&api, &caller, &branch, relations).await? {
        Ok(names) => (names, None),
        Err(reason) => (Vec::new(), Some(reason)),
    };
    let item = |(key, shard, page): (PageKey, u32, v1::HotPage)| {
        let place = match key {
            PageKey::Rel { rel, block } => Some((rel, block)),
            _ => None,
        };
        let name = names.iter().find(|name| name.relation == relation_of(key));
        HotPage {
            page: key.to_string(),
            relation: place.map(|(rel, _)| rel.with_fork(ForkNumber::Main).to_string()),
            fork: place.map(|(rel, _)| rel.fork.name()),
            block: place.map(|(_, block)| block),
            name: name.cloned().map(|name| RelationName {
                database: text(name.database),
                name: name.name,
                kind: name.kind,
            }),
            shard,
            reads: page.reads,
            longest_chain: page.longest_chain,
            redo_us: page.redo_nanoseconds as f64 / 1000.0,
            lsn: Lsn(page.lsn).to_string(),
        }
    };
    Ok(Json(HotPages {
        items: pages.into_iter().map(item).collect(),
        unnamed_because,
        errors,
    }))
}

/// The inner error says why there are no names.
async fn names(
    api: &Api,
    caller: &Caller,
    branch: &v1::BranchInfo,
    relations: Vec<v1::Relation>,
) -> Result<Result<Vec<v1::RelationName>, String>, Problem> {
    if relations.is_empty() {
        return Ok(Ok(Vec::new()));
    }
    // Names are content of the database.
    if !caller.principal.may(MANAGERS, target(branch)) {
        return Ok(Err("a viewer may not read a database's catalog".to_owned()));
    }
    let endpoints = api.running_endpoints(branch).await?;
    let Some(endpoint) = endpoints.first() else {
        return Ok(Err("no endpoint of this branch is running".to_owned()));
    };
    let seen = api.inspect_compute(endpoint, relations).await;
    Ok(seen.and_then(|seen| text(seen.error).map_or(Ok(seen.names), Err)))
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Fork {
    Main,
    Fsm,
    Vm,
    Init,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct PageSelection {
    /// `TABLESPACE/DATABASE/RELFILENODE`, or the result of `pg_relation_filepath`.
    #[param(example = "base/5/1259")]
    relation: String,
    /// Default: `main`.
    #[param(inline)]
    fork: Option<Fork>,
    /// The block number.
    #[param(maximum = 4294967295u32, format = Int64)]
    block: u32,
    /// Default: the last record that the shard has ingested.
    lsn: Option<String>,
}

/// Show how a page is reconstructed: the layers that are searched, and the changes that are replayed.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches/{branch}/pages/explain", tag = "storage", params(BranchPath, PageSelection), responses((status = 200, description = "The explanation", body = Explanation)))]
async fn explain_page(
    State(api): State<Api>,
    Extension(caller): Extension<Caller>,
    Path(path): Path<BranchPath>,
    Query(page): Query<PageSelection>,
) -> Answer<Explanation> {
    let relation: Relation = page
        .relation
        .parse()
        .map_err(|error| Problem::invalid(format!("`relation`: {error}")))?;
    let lsn = page.lsn.map(|lsn| lsn.parse::<Lsn>()).transpose();
    let lsn = lsn.map_err(|_| Problem::invalid("`lsn` must look like 0/1A2B3C8"))?;
    let fork = match page.fork {
        None | Some(Fork::Main) => ForkNumber::Main,
        Some(Fork::Fsm) => ForkNumber::Fsm,
        Some(Fork::Vm) => ForkNumber::Vm,
        Some(Fork::Init) => ForkNumber::Init,
    };
    let branch = api.branch(path).await?;
    caller.require("ExplainPage", MANAGERS, target(&branch))?;
    let query = explain::Query::new(&branch, relation.page(fork, page.block), lsn);
    let query = query.map_err(|error| Problem::new(StatusCode::CONFLICT, error.to_string()))?;
    let response = api.explain(&query.address, query.request.clone()).await?;
    query.explanation(&response).map(Json).map_err(internal)
}
