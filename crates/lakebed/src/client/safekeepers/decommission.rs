//! `lakebed safekeeper decommission`: stores an evacuation, which the controllers carry out, and reports its progress.

use anyhow::{anyhow, ensure};
use lakebed_control_client::listing;
use lakebed_controller::http::shapes;
use lakebed_placement::choose::CannotPlace;
use lakebed_proto::v1;
use lakebed_types::NodeId;
use tonic::Code;

use super::{Client, is_finished, json_of, members, numbers, timed_out, unfinished};
use crate::cli::ClientArgs;
use crate::client::node::{id, poll};
use crate::client::{controller, reply, status, told};
use crate::output;

/// Moves every branch off a safekeeper, or with `undo` makes it eligible for new branches again.
pub async fn run(
    args: &ClientArgs,
    node: u64,
    undo: bool,
    lost: bool,
    wait: u64,
    as_json: bool,
) -> anyhow::Result<()> {
    let (_, mut client) = controller(args).await?;
    // Only for the report. It can take long, so it precedes both changes.
    let mut kept = if undo {
        Vec::new()
    } else {
        kept_by(&mut client, node).await?
    };
    let request = v1::DrainSafekeeperRequest {
        node_id: node,
        draining: !undo,
        lost,
    };
    client.drain_safekeeper(request).await.map_err(told)?;
    if undo {
        eprintln!("new branches may be placed on safekeeper {node} again");
        return Ok(());
    }
    let is_stored = evacuate(&mut client, node).await?;
    if !is_stored {
        // This command moves them, so it must not miss a new one.
        kept = kept_by(&mut client, node).await?;
    }
    let (evacuation, mut moved) = (
        Evacuation {
            args,
            node,
            wait,
            is_stored,
        },
        Vec::new(),
    );
    for (number, branch) in (1..).zip(&kept) {
        eprintln!("{number} of {}: {}/{}", kept.len(), branch.tenant, branch.branch);
        match evacuation.follow(Some(branch)).await? {
            None => eprintln!("    deleted or renamed meanwhile"),
            Some(info) if output::is_api() => moved.push(shapes::safekeepers(info)),
            Some(info) if as_json => println!("{}", json_of(&info)),
            Some(info) => eprintln!("    moved to safekeepers {}", numbers(&members(&info).current)),
        }
    }
    // Deleted branches that can still be restored are on it too.
    evacuation.follow(None).await?;
    output::list(moved);
    eprintln!("safekeeper {node} is decommissioned and stores no branches");
    Ok(())
}

/// Stores the evacuation. False if nodes of the first release are left, which had none.
async fn evacuate(client: &mut Client, node: u64) -> anyhow::Result<bool> {
    let status = status::get(client).await?;
    // A drain would replace the record of `lakebed node decommission`.
    if status
        .nodes
        .iter()
        .any(|known| id(known) == node && known.decommissioning)
    {
        return Ok(true);
    }
    match client
        .drain_node(v1::DrainNodeRequest {
            node_id: node,
            draining: true,
        })
        .await
    {
        Ok(_) => Ok(true),
        Err(refusal) if matches!(refusal.code(), Code::Unimplemented | Code::FailedPrecondition) => {
            eprintln!("warning: until the cluster is upgraded, branches move only while this command runs");
            Ok(false)
        }
        Err(error) => Err(told(error)),
    }
}

struct Evacuation<'a> {
    args: &'a ClientArgs,
    node: u64,
    /// Seconds without progress after which the command fails.
    wait: u64,
    is_stored: bool,
}

enum Observation {
    Waiting { branches_left: u64, reason: String },
    Ended(anyhow::Result<Option<Box<v1::SafekeepersInfo>>>),
}

impl Evacuation<'_> {
    /// Waits until a branch has left the node, or without one until all have.
    async fn follow(
        &self,
        branch: Option<&v1::GetSafekeepersRequest>,
    ) -> anyhow::Result<Option<v1::SafekeepersInfo>> {
        let (mut fewest, mut result) = (u64::MAX, None);
        loop {
            // The timeout restarts whenever any branch has moved.
            poll(self.args, self.wait, async |mut client| {
                match self.observe(&mut client, branch).await? {
                    Observation::Waiting { branches_left, .. } if branches_left < fewest => {
                        fewest = branches_left
                    }
                    Observation::Waiting { reason, .. } => return Ok(Some(reason)),
                    Observation::Ended(ended) => result = Some(ended),
                }
                Ok(None)
            })
            .await?;
            if let Some(result) = result.take() {
                return Ok(result?.map(|info| *info));
            }
        }
    }

    /// An error is temporary.
    async fn observe(
        &self,
        client: &mut Client,
        branch: Option<&v1::GetSafekeepersRequest>,
    ) -> anyhow::Result<Observation> {
        let node = self.node;
        let info = match branch {
            Some(branch) => match client.get_safekeepers(branch.clone()).await {
                Err(status) if status.code() == Code::NotFound => return Ok(Observation::Ended(Ok(None))),
                response => Some(reply(response)?),
            },
            None => {
                status::read_barrier(client).await?;
                None
            }
        };
        if info
            .as_ref()
            .is_some_and(|info| is_finished(info) && !members(info).current.contains(&node))
        {
            return Ok(Observation::Ended(Ok(info.map(Box::new))));
        }
        let status = status::get(client).await?;
        ensure!(
            status.leader_id == status.node_id,
            "the controllers have no leader"
        );
        let known = status.nodes.iter().find(|known| id(known) == node);
        if known.is_some_and(|known| !known.draining) {
            return Ok(Observation::Ended(Err(anyhow!(
                "the drain of node {node} was undone"
            ))));
        }
        let branches_left = known.map_or(0, |known| known.load - known.leftovers);
        let reason = match info {
            None if branches_left == 0 => return Ok(Observation::Ended(Ok(None))),
            None => format!("{branches_left} branches left on node {node}"),
            Some(info) if !is_finished(&info) => {
                format!("{}/{}: {}", info.tenant_name, info.name, unfinished(&info))
            }
            Some(info) if !has_replacement(&status.nodes, &members(&info).current) => {
                let cause = CannotPlace::NoReplacement(NodeId(node));
                let undo = match known.is_some_and(|known| known.lost) {
                    true => "",
                    false => ", or repeat this command with --undo",
                };
                return Ok(Observation::Ended(Err(anyhow!(
                    "{cause}; start another one{undo}. Until then, its branches cannot be branched or reset"
                ))));
            }
            Some(info) => {
                if !self.is_stored {
                    let request = v1::ChangeSafekeepersRequest {
                        tenant: info.tenant_name.clone(),
                        branch: info.name.clone(),
                        replace: node,
                        ..Default::default()
                    };
                    client.change_safekeepers(request).await.map_err(told)?;
                }
                let why = timed_out(&info)
                    .unwrap_or_else(|| "its move has not begun; see `lakebed status`".to_owned());
                format!("{}/{}: {why}", info.tenant_name, info.name)
            }
        };
        Ok(Observation::Waiting {
            branches_left,
            reason,
        })
    }
}

fn has_replacement(nodes: &[v1::RegisteredNode], members: &[u64]) -> bool {
    nodes.iter().any(|node| {
        node.role() == v1::NodeRole::Safekeeper
            && !node.draining
            && node.liveness() != v1::Liveness::Down
            && !members.contains(&id(node))
    })
}

/// The branches on a safekeeper.
async fn kept_by(client: &mut Client, node: u64) -> anyhow::Result<Vec<v1::GetSafekeepersRequest>> {
    let mut kept = Vec::new();
    for tenant in listing::tenants(client, false).await.map_err(told)? {
        let branches = listing::branches(client, &tenant.name, false)
            .await
            .map_err(told)?;
        for branch in branches.into_iter().filter(|branch| keeps(branch, node)) {
            kept.push(v1::GetSafekeepersRequest {
                tenant: tenant.name.clone(),
                branch: branch.name,
            });
        }
    }
    Ok(kept)
}

/// Whether a safekeeper counts for a branch, or is about to.
fn keeps(branch: &v1::BranchInfo, node: u64) -> bool {
    let members = branch.membership.iter();
    let mut members = members.flat_map(|members| members.current.iter().chain(&members.next));
    let mut joining = branch.joining.iter().flat_map(|joining| &joining.learners);
    members.any(|member| *member == node) || joining.any(|learner| learner.node_id == node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_safekeeper_that_is_to_join_a_branch_is_not_empty() {
        let learner = v1::NodeLocation {
            node_id: 5,
            ..Default::default()
        };
        let branch = v1::BranchInfo {
            membership: Some(v1::Membership {
                generation: 2,
                current: vec![1, 2, 3],
                next: vec![2, 3, 4],
            }),
            joining: Some(v1::Joining {
                learners: vec![learner],
                ..Default::default()
            }),
            ..Default::default()
        };
        let kept_by: Vec<u64> = (1..=6).filter(|node| keeps(&branch, *node)).collect();
        assert_eq!(kept_by, [1, 2, 3, 4, 5]);
    }
}
