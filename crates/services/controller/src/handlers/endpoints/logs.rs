//! An endpoint's server log. Each agent has the part that was written on it, so the parts are merged here.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use lakebed_proto::v1;
use lakebed_proto::v1::compute_logs_client::ComputeLogsClient;
use prost::Message;

use crate::base::{AgentCalls, Result};
use crate::work::Views;

const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

const CONCURRENT_AGENTS: usize = 32;

/// A page ends with the block that exceeds this.
const PAGE_BYTES: usize = 1 << 20;

const GAP: &str = "lines may be missing: no running agent has a log from before one of the endpoint's moves or \
                   restores; that agent is stopped or has lost its files, or the endpoint did not run then";

pub async fn read_endpoint_log(
    views: Views<'_>,
    calls: AgentCalls<'_>,
    request: v1::EndpointLogRequest,
) -> Result<v1::LogPage> {
    let endpoint = views.endpoint_info(&request.endpoint).await?;
    let listed = views.list_agents(v1::ListAgentsRequest {}).await?.agents;
    let mut agents: Vec<_> = listed.into_iter().filter_map(|load| load.agent).collect();
    if !endpoint.agent.is_empty() && agents.iter().all(|agent| agent.name != endpoint.agent) {
        agents.push(v1::AgentInfo {
            name: endpoint.agent.clone(),
            ..Default::default()
        });
    }
    agents.retain(|agent| {
        !request.following || agent.name == endpoint.agent || request.positions.contains_key(&agent.name)
    });
    let mut parts = futures::stream::iter(agents)
        .map(|agent| read_part(calls, agent, &endpoint, &request))
        .buffer_unordered(CONCURRENT_AGENTS);
    let mut page = v1::LogPage::default();
    let (mut generations, mut first) = (BTreeSet::new(), 1);
    while let Some(part) = parts.next().await {
        match part {
            Ok(part) => {
                generations.extend(part.generations);
                first = first.max(part.expired_before);
                merge(&mut page, part.page.unwrap_or_default(), request.backward);
            }
            Err(warning) => page.warnings.push(warning),
        }
    }
    // The leader forgets an agent that has stopped, so only this shows that one is absent.
    if !request.following && (first..endpoint.generation).any(|earlier| !generations.contains(&earlier)) {
        page.warnings.push(GAP.to_owned());
    }
    Ok(page)
}

async fn read_part(
    calls: AgentCalls<'_>,
    agent: v1::AgentInfo,
    endpoint: &v1::EndpointInfo,
    wanted: &v1::EndpointLogRequest,
) -> Result<v1::ComputeLog, String> {
    let missing = |reason| {
        format!(
            "lines written on agent {} are missing, if there are any: {reason}",
            agent.name
        )
    };
    if !agent.alive {
        return Err(missing("it is down"));
    }
    let mut request = v1::ComputeLogRequest::default();
    request.endpoint = Some(endpoint.clone());
    request.backward = wanted.backward;
    request.from_unix_micros = *wanted
        .positions
        .get(&agent.name)
        .unwrap_or(&wanted.from_unix_micros);
    let call = async |channel| ComputeLogsClient::new(channel).read_compute_log(request).await;
    match calls
        .connections()
        .call(&agent.address, AGENT_TIMEOUT, call)
        .await
    {
        Ok(part) => Ok(part),
        Err(error) if error.is_unknown_call() => Err(missing("it runs an older release")),
        Err(error) => {
            tracing::warn!(agent = agent.name, endpoint = endpoint.name, %error, "cannot read a server log");
            Err(missing("the request failed; see the controller's log"))
        }
    }
}

/// Adds an agent's blocks. The result ends where either input is incomplete, so that later pages continue in order.
fn merge(page: &mut v1::LogPage, part: v1::LogPage, backward: bool) {
    let order = |block: &v1::LogBlock| {
        if backward {
            !block.unix_micros
        } else {
            block.unix_micros
        }
    };
    let incomplete = [&*page, &part].into_iter().filter(|input| input.more);
    let end = incomplete
        .filter_map(|input| input.blocks.last().map(order))
        .min();
    page.blocks.extend(part.blocks);
    page.warnings.extend(part.warnings);
    page.blocks.sort_by_key(order);
    let (count, mut bytes) = (page.blocks.len(), 0);
    page.blocks.retain(|block| {
        let fits = bytes <= PAGE_BYTES;
        bytes += block.encoded_len();
        fits && end.is_none_or(|end| order(block) <= end)
    });
    page.more = end.is_some() || page.blocks.len() < count;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(parts: &[(&[i64], bool)], backward: bool, bytes: usize) -> (Vec<i64>, bool) {
        let mut page = v1::LogPage::default();
        for (times, more) in parts {
            let mut part = v1::LogPage::default();
            part.more = *more;
            for time in *times {
                let mut block = v1::LogBlock::default();
                (block.unix_micros, block.text) = (*time, "x".repeat(bytes));
                part.blocks.push(block);
            }
            merge(&mut page, part, backward);
        }
        (
            page.blocks.iter().map(|block| block.unix_micros).collect(),
            page.more,
        )
    }

    #[test]
    fn a_page_never_passes_a_block_that_was_not_received() {
        assert_eq!(
            merged(&[(&[1, 5], false), (&[3], false)], false, 1),
            (vec![1, 3, 5], false)
        );
        assert_eq!(
            merged(&[(&[1, 5], false), (&[3], true)], false, 1),
            (vec![1, 3], true)
        );
        assert_eq!(
            merged(&[(&[3], true), (&[5, 1], false)], true, 1),
            (vec![5, 3], true)
        );
        assert_eq!(
            merged(&[(&[1, 2], false), (&[3], false)], false, PAGE_BYTES),
            (vec![1], true)
        );
    }
}
