//! Roles and the access check.

use std::fmt;
use std::str::FromStr;

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

/// What a caller is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Operates the cluster.
    Admin,
    /// Manages one tenant's branches, endpoints and settings.
    TenantAdmin,
    /// Reads metadata of the cluster or of one tenant, but no pages, WAL or Postgres settings.
    Viewer,
    /// Reads and writes one branch.
    Compute,
    /// Reads one branch.
    Replica,
    /// A controller; it passes every check.
    Controller,
    /// A safekeeper.
    Safekeeper,
    /// A pageserver.
    Pageserver,
    /// An agent.
    Agent,
    /// A gateway.
    Gateway,
    /// A lake worker.
    Lake,
}

const NAMES: [(Role, &str); 11] = [
    (Role::Admin, "admin"),
    (Role::TenantAdmin, "tenant-admin"),
    (Role::Viewer, "viewer"),
    (Role::Compute, "compute"),
    (Role::Replica, "replica"),
    (Role::Controller, "controller"),
    (Role::Safekeeper, "safekeeper"),
    (Role::Pageserver, "pageserver"),
    (Role::Agent, "agent"),
    (Role::Gateway, "gateway"),
    (Role::Lake, "lake"),
];

impl Role {
    /// Whether it is that of a daemon, which only a certificate can state.
    pub fn is_node(self) -> bool {
        self >= Role::Controller
    }

    /// Whether it is meaningless without a tenant, which only a token can state.
    pub fn needs_tenant(self) -> bool {
        self == Role::TenantAdmin || self.needs_branch()
    }

    /// Whether it is limited to one branch.
    pub fn needs_branch(self) -> bool {
        matches!(self, Role::Compute | Role::Replica)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(
            NAMES
                .iter()
                .find(|(role, _)| role == self)
                .map_or("", |(_, name)| name),
        )
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Role, String> {
        let found = NAMES.iter().find(|(_, name)| *name == text);
        found
            .map(|(role, _)| *role)
            .ok_or_else(|| format!("there is no role `{}`", text.escape_debug()))
    }
}

/// A role, and where it applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
// An unknown field may be a restriction.
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The role.
    pub role: Role,
    /// None means the whole cluster. It is an ID, so that a new tenant of the same name is not covered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<TenantId>,
    /// A compute's timeline, and the name of its branch when the grant was made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<(TimelineId, String)>,
}

/// What a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// The whole cluster, or nothing that exists.
    Cluster,
    /// Nothing in particular: the response is limited to what the caller [sees](Principal::sees).
    Visible,
    /// A tenant's metadata, with the branch that the request names. None: there is no such tenant.
    Named(Option<TenantId>, &'a str),
    /// What all branches of a tenant share, such as the state of its key.
    Shared(TenantId),
    /// A timeline.
    Timeline(TenantId, TimelineId),
}

impl Grant {
    /// A role in the whole cluster.
    pub fn everywhere(role: Role) -> Grant {
        Grant {
            role,
            tenant: None,
            branch: None,
        }
    }

    fn covers(&self, target: Target<'_>) -> bool {
        let Some(own) = self.tenant else {
            return !self.role.needs_tenant();
        };
        match (target, &self.branch) {
            (Target::Cluster, _) => false,
            (_, None) if self.role.needs_branch() => false,
            (Target::Visible, _) => true,
            (Target::Shared(tenant), _) => tenant == own,
            (Target::Named(tenant, _), None) => tenant == Some(own),
            (Target::Timeline(tenant, _), None) => tenant == own,
            // A compute must be able to learn that its tenant was deleted, or that its branch's name has moved.
            (Target::Named(tenant, branch), Some((timeline, name))) => {
                tenant.is_none_or(|tenant| tenant == own)
                    && (branch == name || branch.parse().ok() == Some(*timeline))
            }
            (Target::Timeline(tenant, timeline), Some((own_timeline, _))) => {
                (tenant, timeline) == (own, *own_timeline)
            }
        }
    }
}

/// A caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principal {
    /// For the audit log, such as `token:alice`.
    pub name: String,
    /// What it may do.
    pub grants: Vec<Grant>,
    /// False for a caller that was admitted without a credential.
    pub authenticated: bool,
}

impl Principal {
    /// A caller without a credential, where that is allowed.
    pub fn anonymous(role: Role) -> Principal {
        Principal {
            name: "anonymous".to_owned(),
            grants: vec![Grant::everywhere(role)],
            authenticated: false,
        }
    }

    /// Whether it has one of `roles` for `target`.
    pub fn may(&self, roles: &[Role], target: Target<'_>) -> bool {
        self.grants.iter().any(|grant| {
            (grant.role == Role::Controller || roles.contains(&grant.role)) && grant.covers(target)
        })
    }

    /// The holder's name and the ID, if it has presented one of Lakebed's tokens.
    pub fn token(&self) -> Option<(&str, &str)> {
        self.name.strip_prefix("token:")?.rsplit_once('/')
    }

    /// Whether it passes every check.
    pub fn is_unrestricted(&self) -> bool {
        self.may(&[], Target::Cluster)
    }

    /// Whether lists may include this tenant; none stands for what belongs to no tenant.
    pub fn sees(&self, tenant: Option<TenantId>) -> bool {
        let target = tenant.map_or(Target::Cluster, |tenant| Target::Named(Some(tenant), ""));
        self.grants
            .iter()
            .any(|grant| grant.branch.is_none() && grant.covers(target))
    }

    /// The message for a request that [`may`](Self::may) refuses. It does not reveal whether the target exists.
    pub fn denial(&self, action: &str, roles: &[Role]) -> String {
        let list = |roles: &mut dyn Iterator<Item = Role>| {
            roles
                .map(|role| role.to_string())
                .collect::<Vec<_>>()
                .join(" or ")
        };
        let own = list(&mut self.grants.iter().map(|grant| grant.role));
        let why = if self.may(roles, Target::Visible) {
            "its credential is limited to another tenant or branch".to_owned()
        } else if roles.is_empty() {
            "only controllers may do that".to_owned()
        } else {
            format!("that needs the role {}", list(&mut roles.iter().copied()))
        };
        format!(
            "permission denied: {} ({own}) may not use {action}: {why}",
            self.name
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: TenantId = TenantId([1; 16]);
    const THEIRS: TenantId = TenantId([2; 16]);
    const MAIN: TimelineId = TimelineId([3; 16]);

    fn with(role: Role, tenant: Option<TenantId>, branch: bool) -> Principal {
        let branch = branch.then(|| (MAIN, "main".to_owned()));
        Principal {
            grants: vec![Grant { role, tenant, branch }],
            ..Principal::anonymous(role)
        }
    }

    #[test]
    fn a_grant_covers_only_its_own_scope() {
        let targets = [
            Target::Cluster,
            Target::Named(Some(OURS), "main"),
            Target::Named(Some(OURS), "dev"),
            Target::Named(Some(THEIRS), "main"),
            Target::Named(None, "main"),
            Target::Timeline(OURS, MAIN),
            Target::Timeline(OURS, TimelineId([4; 16])),
            Target::Timeline(THEIRS, MAIN),
        ];
        for (role, tenant, branch, expected) in [
            (Role::Viewer, None, false, "yyyyyyyy"),
            (Role::Viewer, Some(OURS), false, "-yy--yy-"),
            (Role::Compute, Some(OURS), true, "-y--yy--"),
            // Grants that lack their scope open nothing.
            (Role::Compute, Some(OURS), false, "--------"),
            (Role::TenantAdmin, None, false, "--------"),
        ] {
            let principal = with(role, tenant, branch);
            let found = targets.map(|target| if principal.may(&[role], target) { 'y' } else { '-' });
            assert_eq!(String::from_iter(found), expected, "{principal:?}");
            assert!(
                !targets
                    .iter()
                    .any(|target| principal.may(&[Role::Admin], *target))
            );
        }
    }

    #[test]
    fn a_role_in_one_tenant_does_not_combine_with_another_tenant() {
        let mut principal = with(Role::TenantAdmin, Some(OURS), false);
        principal.grants.push(Grant::everywhere(Role::Viewer));
        assert!(!principal.may(&[Role::TenantAdmin], Target::Named(Some(THEIRS), "")));
        assert!(principal.sees(Some(THEIRS)) && principal.sees(None));
        assert!(!with(Role::Compute, Some(OURS), true).sees(Some(OURS)));
    }
}
