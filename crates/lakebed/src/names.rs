//! Names in place of IDs. Commands that talk to the controllers look them up there, and the others in the controllers' backups.

use anyhow::{Context, bail};
use lakebed_blobstore::BlobStore;
use lakebed_control_client::backups;
use lakebed_placement::history::Period;
use lakebed_placement::replicated::Replicated;
use lakebed_placement::{NodeRole, State};
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};

use crate::cli::ClientArgs;
use crate::client::{controller, status};

/// A node that a name may refer to.
#[derive(Clone, Debug)]
struct Node {
    role: &'static str,
    id: u64,
    address: String,
}

impl Node {
    fn answers_to(&self, name: &str) -> bool {
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        // The first label counts, so that the host `safekeeper-1.internal` with node ID 2 makes `safekeeper-1` ambiguous.
        let label = host.split('.').next().unwrap_or_default();
        !name.is_empty()
            && [&format!("{}-{}", self.role, self.id), &self.address, host, label].contains(&name)
    }
}

/// The ID of the one node that has this ID, name (`ROLE-ID`), address or host.
fn find_node(nodes: &[Node], name: &str) -> anyhow::Result<u64> {
    if let Ok(id) = name.parse() {
        return Ok(id);
    }
    let describe = |node: &Node| format!("{}-{} at {} (ID {})", node.role, node.id, node.address, node.id);
    match nodes
        .iter()
        .filter(|node| node.answers_to(name))
        .collect::<Vec<_>>()[..]
    {
        [node] => Ok(node.id),
        [] => {
            let example = nodes.first().map(|node| format!(", such as {}", describe(node)));
            bail!(
                "no suitable node is named '{name}': give a safekeeper or pageserver by its ID, name, address or host{}",
                example.unwrap_or_default()
            )
        }
        ref several => {
            let several: Vec<String> = several.iter().take(10).copied().map(describe).collect();
            bail!(
                "'{name}' matches several nodes; give the ID of one: {}",
                several.join(", ")
            )
        }
    }
}

/// The IDs of nodes with one of `roles`. IDs alone need no request.
pub async fn nodes(client: &ClientArgs, roles: &[&str], names: &[String]) -> anyhow::Result<Vec<u64>> {
    let mut known = Vec::new();
    if names.iter().any(|name| name.parse::<u64>().is_err()) {
        let status = status::get(&mut controller(client).await?.1).await?;
        anyhow::ensure!(
            !status.limited,
            "permission denied: naming a node needs a credential for the whole cluster"
        );
        for member in status.controllers {
            known.push(Node {
                role: "controller",
                id: member.node_id,
                address: member.address,
            });
        }
        for node in status.nodes {
            let role = if node.role() == v1::NodeRole::Safekeeper {
                "safekeeper"
            } else {
                "pageserver"
            };
            let place = node.node.unwrap_or_default();
            known.push(Node {
                role,
                id: place.node_id,
                address: place.address,
            });
        }
        known.retain(|node| roles.contains(&node.role));
    }
    names.iter().map(|name| find_node(&known, name)).collect()
}

/// As [`nodes`], for one.
pub async fn node(client: &ClientArgs, roles: &[&str], name: String) -> anyhow::Result<u64> {
    Ok(nodes(client, roles, &[name]).await?[0])
}

/// The ID of a safekeeper in a state.
pub fn safekeeper(state: &State, name: &str) -> anyhow::Result<u64> {
    let all = state
        .nodes
        .iter()
        .filter(|(_, node)| node.role == NodeRole::Safekeeper);
    let all = all.map(|(id, node)| Node {
        role: "safekeeper",
        id: id.0,
        address: node.address.clone(),
    });
    find_node(&all.collect::<Vec<_>>(), name)
}

/// The names in a store: the newest backup of each of its clusters. They are read only if a name is given.
pub struct Stored<'a> {
    store: &'a BlobStore,
    states: Option<Vec<Replicated>>,
}

impl<'a> Stored<'a> {
    /// Reads nothing yet.
    pub fn new(store: &'a BlobStore) -> Stored<'a> {
        Stored { store, states: None }
    }

    async fn states(&mut self) -> anyhow::Result<&[Replicated]> {
        if self.states.is_none() {
            // A running controller deletes old backups, so one may vanish after it was listed.
            let states = match read_states(self.store).await {
                Err(_) => read_states(self.store).await,
                states => states,
            };
            self.states =
                Some(states.context("cannot read names from the controllers' backups; give IDs instead")?);
        }
        Ok(self.states.as_deref().unwrap_or_default())
    }

    /// A tenant by its ID or name, or by its last name if it is deleted.
    pub async fn tenant(&mut self, name: &str) -> anyhow::Result<TenantId> {
        if let Ok(id) = name.parse() {
            return Ok(id);
        }
        let states = self.states().await?.iter().map(Replicated::state);
        let found = states.filter_map(|state| {
            state
                .find_tenant(name)
                .or_else(|| state.find_deleted_tenant(name))
        });
        match found.map(|(id, _)| id).collect::<Vec<_>>()[..] {
            [id] => Ok(id),
            [] => bail!("the store's backup has no tenant '{name}'; see `lakebed tenant list`"),
            ref several => {
                let ids: Vec<String> = several.iter().map(ToString::to_string).collect();
                bail!(
                    "several clusters in the store have a tenant '{name}'; give one of the IDs {}",
                    ids.join(", ")
                )
            }
        }
    }

    /// The state of the cluster that has a tenant.
    pub async fn cluster_of(&mut self, tenant: TenantId) -> anyhow::Result<&State> {
        Ok(self.backup_of(tenant).await?.state())
    }

    async fn backup_of(&mut self, tenant: TenantId) -> anyhow::Result<&Replicated> {
        let found = self
            .states()
            .await?
            .iter()
            .find(|backup| backup.state().tenants.contains_key(&tenant));
        found.with_context(|| format!("the store's backup has no tenant {tenant}; give IDs instead of names"))
    }

    /// A timeline by its ID or the name of its branch.
    pub async fn timeline(&mut self, tenant: TenantId, name: &str) -> anyhow::Result<TimelineId> {
        if let Ok(id) = name.parse() {
            return Ok(id);
        }
        let tenant = &self.cluster_of(tenant).await?.tenants[&tenant];
        let live = tenant.branches.iter().find(|(branch, _)| branch.as_str() == name);
        let found = live
            .map(|(_, id)| *id)
            .or_else(|| tenant.find_deleted_branch(name));
        found.with_context(|| {
            format!(
                "tenant {} has no branch '{name}' in the store's backup",
                tenant.name
            )
        })
    }

    /// The timeline that served a branch at a time, and that period of its history. An ID names that timeline at any time.
    pub async fn timeline_at(
        &mut self,
        tenant: TenantId,
        name: &str,
        micros: i64,
    ) -> anyhow::Result<(TimelineId, Option<Period>)> {
        if let Ok(id) = name.parse() {
            return Ok((id, None));
        }
        let present = self.timeline(tenant, name).await?;
        let backup = self.backup_of(tenant).await?;
        let period = backup
            .tables()
            .history(backup.state(), tenant, present)
            .resolve(micros)
            .cloned();
        let period = period.with_context(|| format!("cannot find that time in the history of {name}; to search the WAL of one timeline anyway, give its ID, such as {present}"))?;
        Ok((period.timeline, Some(period)))
    }

    /// A safekeeper in the cluster of a tenant.
    pub async fn safekeeper(&mut self, tenant: TenantId, name: &str) -> anyhow::Result<u64> {
        match name.parse() {
            Ok(id) => Ok(id),
            Err(_) => safekeeper(self.cluster_of(tenant).await?, name),
        }
    }
}

/// An older backup is no substitute for a corrupt one: a restore since then may have given a name to another timeline.
async fn read_states(store: &BlobStore) -> anyhow::Result<Vec<Replicated>> {
    let (versions, mut states) = (backups::list(store).await?, Vec::new());
    anyhow::ensure!(!versions.is_empty(), "the store has none");
    for version in backups::newest(&versions) {
        states.push(backups::read_whole(store, version).await?);
    }
    Ok(states)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_selects_exactly_one_node() {
        let nodes = [
            (1, "safekeeper-0.internal:7001"),
            (2, "safekeeper-1.internal:7001"),
            (3, "192.0.2.1:7001"),
            (4, "192.0.2.1:7011"),
            (5, ""),
        ];
        let nodes = nodes.map(|(id, address)| Node {
            role: "safekeeper",
            id,
            address: address.to_owned(),
        });
        for (name, expected) in [
            ("77", Ok(77)),
            ("safekeeper-3", Ok(3)),
            ("safekeeper-0", Ok(1)),
            ("safekeeper-1.internal", Ok(2)),
            ("192.0.2.1:7011", Ok(4)),
            ("safekeeper-1", Err("matches several")),
            ("192.0.2.1", Err("matches several")),
            ("pageserver-3", Err("no suitable node")),
            ("", Err("no suitable node")),
        ] {
            match (find_node(&nodes, name), expected) {
                (Ok(id), Ok(expected)) => assert_eq!(id, expected, "{name}"),
                (Err(error), Err(text)) => assert!(error.to_string().contains(text), "{name}: {error}"),
                (found, _) => panic!("{name}: {found:?}"),
            }
        }
    }
}
