//! Endpoints, and what becomes of them when their branch is created, restored, reset or undeleted.

use std::collections::BTreeSet;

use lakebed_types::{TenantId, TimelineId};

use super::{Applied, changed};
use crate::command::{Command, Outcome, Rejection};
use crate::endpoint::{Endpoint, EndpointChange, EndpointName, MAX_PER_BRANCH, Mode, Options};
use crate::index::Draft;

fn stored(options: Options) -> Option<Box<Options>> {
    (options != Options::default()).then(|| Box::new(options))
}

impl Draft<'_> {
    pub(crate) fn change_endpoint(&mut self, change: EndpointChange) -> Applied {
        match change {
            EndpointChange::Create {
                tenant,
                timeline,
                name,
                id,
                mode,
                options,
            } => {
                let endpoint = Endpoint {
                    id,
                    mode,
                    options: stored(options),
                    ..Endpoint::default()
                };
                self.create_endpoint((tenant, timeline), name, endpoint)
            }
            EndpointChange::Configure {
                name,
                before,
                options,
            } => {
                let endpoint = self.endpoint_mut(&name)?;
                if endpoint.options() != *before {
                    return Err(Rejection::EndpointChanged(name));
                }
                let differs = before != options;
                endpoint.options = stored(*options);
                Ok(changed(differs))
            }
            EndpointChange::Delete { name } => {
                let (tenant, timeline) = self.endpoint_place(&name)?;
                self.timeline_mut(tenant, timeline)?.endpoints.remove(&name);
                Ok(Outcome::Applied)
            }
            EndpointChange::Assign {
                name,
                generation,
                agent,
                take_over,
            } => {
                let now = self.clock_unix_micros;
                let endpoint = self.endpoint_mut(&name)?;
                if endpoint.generation != generation {
                    return Ok(Outcome::Unchanged);
                }
                endpoint.generation = generation.saturating_add(1);
                endpoint.agent = Some(agent);
                // A second move in quick succession must still fence the first agent's compute.
                endpoint.taken_over_unix_micros =
                    take_over.then_some(now).or(endpoint.taken_over_unix_micros);
                Ok(Outcome::Applied)
            }
            EndpointChange::Unassign { agent } => {
                let timelines = self
                    .tenants
                    .values_mut()
                    .flat_map(|tenant| tenant.timelines.values_mut());
                let endpoints = timelines.flat_map(|timeline| timeline.endpoints.values_mut());
                let mut any = false;
                for endpoint in endpoints.filter(|endpoint| endpoint.agent.as_ref() == Some(&agent)) {
                    endpoint.generation = endpoint.generation.saturating_add(1);
                    (endpoint.agent, any) = (None, true);
                }
                Ok(changed(any))
            }
        }
    }

    fn endpoint_place(&self, name: &EndpointName) -> Result<(TenantId, TimelineId), Rejection> {
        let found = self.find_endpoint(name.as_str());
        let found = found.ok_or_else(|| Rejection::NoEndpoint(name.clone()))?;
        Ok((found.tenant.0, found.timeline.0))
    }

    fn endpoint_mut(&mut self, name: &EndpointName) -> Result<&mut Endpoint, Rejection> {
        let (tenant, timeline) = self.endpoint_place(name)?;
        let endpoint = self.timeline_mut(tenant, timeline)?.endpoints.get_mut(name);
        endpoint.ok_or_else(|| Rejection::NoEndpoint(name.clone()))
    }

    pub(super) fn create_endpoint(
        &mut self,
        (id, timeline): (TenantId, TimelineId),
        name: Option<EndpointName>,
        endpoint: Endpoint,
    ) -> Applied {
        self.check_complete(id)?;
        self.check_writable(timeline)?;
        let tenant = self.live_tenant(id);
        let tenant = tenant.ok_or_else(|| Rejection::NoTenant(id.to_string()))?;
        let (branch, found) = tenant
            .name_of(timeline)
            .zip(tenant.timelines.get(&timeline))
            .ok_or(Rejection::NoTimeline(timeline))?;
        let is_taken = |name: &EndpointName| self.find_endpoint(name.as_str()).is_some();
        let name =
            name.unwrap_or_else(|| EndpointName::for_branch(&tenant.name, branch, endpoint.id, is_taken));
        if is_taken(&name) {
            return Err(Rejection::EndpointExists(name));
        }
        if let (Mode::Primary, Some(primary)) = (endpoint.mode, found.primary()) {
            return Err(Rejection::HasPrimary {
                branch: branch.clone(),
                endpoint: primary.clone(),
            });
        }
        if found.endpoints.len() >= MAX_PER_BRANCH {
            return Err(Rejection::Invalid("a branch has at most 32 endpoints"));
        }
        self.timeline_mut(id, timeline)?.endpoints.insert(name, endpoint);
        Ok(Outcome::Applied)
    }

    /// Gives a primary endpoint to one branch, or to all. It inherits from the timeline `heir_of`. Format 3 has no endpoints.
    ///
    /// A branch that was imported from a running server gets none: it follows that server, and a stray connection must not
    /// start a compute that writes to it.
    pub(super) fn add_default_endpoints(
        &mut self,
        only: Option<(TenantId, TimelineId)>,
        heir_of: Option<TimelineId>,
    ) {
        if self.cluster.is_none() {
            return;
        }
        let mut all = BTreeSet::new();
        let wanted: Vec<(TenantId, TimelineId)> = match only {
            Some(one) => vec![one],
            None => {
                let tenants = self.tenants.iter();
                tenants
                    .flat_map(|(id, tenant)| tenant.branches.values().map(|timeline| (*id, *timeline)))
                    .collect()
            }
        };
        for (id, timeline) in wanted {
            let Some(tenant) = self.tenants.get(&id) else {
                continue;
            };
            let Some((branch, found)) = tenant.name_of(timeline).zip(tenant.timelines.get(&timeline)) else {
                continue;
            };
            if found.primary().is_some() || found.consistent_lsn.is_valid() || !found.start_lsn.is_valid() {
                continue;
            }
            let endpoint = Endpoint {
                id: (u128::from_be_bytes(timeline.0) >> 64) as u64,
                options: heir_of
                    .and_then(|source| stored(tenant.timelines.get(&source)?.inherited_options())),
                ..Endpoint::default()
            };
            let name = EndpointName::for_branch(&tenant.name, branch, endpoint.id, |name| match only {
                Some(_) => self.find_endpoint(name.as_str()).is_some(),
                None => all.contains(name),
            });
            all.insert(name.clone());
            if let Ok(found) = self.timeline_mut(id, timeline) {
                found.endpoints.insert(name, endpoint);
            }
        }
    }

    /// Endpoints follow the name of a restored branch, except those at a fixed LSN of its previous history.
    pub(super) fn move_endpoints(&mut self, tenant: TenantId, from: TimelineId, to: TimelineId) -> Applied {
        let endpoints = &mut self.timeline_mut(tenant, from)?.endpoints;
        let mut moving: Vec<_> = endpoints
            .extract_if(.., |_, endpoint| !matches!(endpoint.mode, Mode::Fixed(_)))
            .collect();
        for (_, endpoint) in &mut moving {
            endpoint.generation = endpoint.generation.saturating_add(1);
        }
        self.timeline_mut(tenant, to)?.endpoints.extend(moving);
        self.add_default_endpoints(Some((tenant, from)), Some(to));
        Ok(Outcome::Applied)
    }

    /// Renames the endpoints of an undeleted tenant or branch whose names were taken meanwhile.
    pub(super) fn rename_displaced_endpoints(&mut self, tenant: TenantId, timeline: Option<TimelineId>) {
        let (mut taken, mut others, mut own) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        for found in self.endpoints() {
            taken.insert(found.name.clone());
            match found.tenant.0 == tenant && timeline.is_none_or(|id| id == found.timeline.0) {
                true => own.push((found.timeline.0, found.name.clone())),
                false => drop(others.insert(found.name.clone())),
            }
        }
        for (timeline, name) in own.into_iter().filter(|(_, name)| !others.insert(name.clone())) {
            let Ok(found) = self.timeline_mut(tenant, timeline) else {
                continue;
            };
            if let Some(endpoint) = found.endpoints.remove(&name) {
                let name = EndpointName::free(name.as_str(), endpoint.id, |name| taken.contains(name));
                taken.insert(name.clone());
                found.endpoints.insert(name, endpoint);
            }
        }
    }

    /// A restore whose branch keeps its expiry. The previous state is deleted if `discard` says how, and if it can be.
    pub(super) fn reset_branch(&mut self, restore: Command, discard: Option<Option<i64>>) -> Applied {
        let Command::RestoreBranch {
            tenant,
            of,
            timeline,
            parent,
            ref keep_as,
            ..
        } = restore
        else {
            return Err(Rejection::Invalid("a reset consists of a restore"));
        };
        let keep_as = keep_as.clone();
        self.execute(restore)?;
        self.record_reset(timeline, parent);
        self.timeline_mut(tenant, timeline)?.expires_unix_micros =
            self.timeline_mut(tenant, of)?.expires_unix_micros;
        // It stays if it is protected, or has children or an endpoint at a fixed LSN.
        let is_read = self
            .timeline_mut(tenant, of)?
            .endpoints
            .values()
            .any(|endpoint| endpoint.mode != Mode::Primary);
        let _ = match discard.filter(|_| !is_read) {
            Some(Some(purge_unix_micros)) => self.soft_delete_branch(tenant, of, purge_unix_micros),
            Some(None) => self.delete_branch(tenant, &keep_as),
            None => Ok(Outcome::Unchanged),
        };
        Ok(Outcome::Applied)
    }
}

#[cfg(test)]
mod tests {
    use lakebed_types::Lsn;

    use super::*;
    use crate::State;
    use crate::change::Change;
    use crate::fixture::*;

    /// Each endpoint with the first byte of its timeline.
    fn listed(state: &State) -> Vec<(String, u8)> {
        let mut all: Vec<_> = state
            .endpoints()
            .map(|found| (found.name.to_string(), found.timeline.0.0[0]))
            .collect();
        all.sort();
        all
    }

    fn named(names: &[(&str, u8)]) -> Vec<(String, u8)> {
        names
            .iter()
            .map(|(name, timeline)| ((*name).to_owned(), *timeline))
            .collect()
    }

    fn with_dev() -> State {
        let mut state = initialized(active());
        apply(&mut state, branch("dev", 2, 1, 1500)).unwrap();
        make_ready(&mut state, 2);
        state
    }

    fn create(name: &str, timeline: u8, mode: Mode) -> Command {
        let (tenant, timeline, options) = (tenant_id(1), timeline_id(timeline), Options::default());
        EndpointChange::Create {
            tenant,
            timeline,
            name: name.parse().ok(),
            id: 7,
            mode,
            options,
        }
        .into()
    }

    fn restore() -> Command {
        Command::RestoreBranch {
            tenant: tenant_id(1),
            name: "dev".parse().unwrap(),
            of: timeline_id(2),
            keep_as: "old".parse().unwrap(),
            timeline: timeline_id(3),
            parent: timeline_id(1),
            lsn: Lsn(1600),
            last_record: Lsn(1550),
            safekeepers: None,
        }
    }

    #[test]
    fn every_branch_gets_a_distinct_label_also_after_an_upgrade() {
        let mut state = active();
        let long = "x".repeat(63);
        let branches = ["Dev.1", "dev_1", "pooler", &long];
        for (timeline, name) in (2..).zip(&branches[..2]) {
            apply(&mut state, branch(name, timeline, 1, 1500)).unwrap();
        }
        assert_eq!(listed(&state), []);
        let mut state = initialized(state);
        for (timeline, name) in (4..).zip(&branches[2..]) {
            apply(&mut state, branch(name, timeline, 1, 1500)).unwrap();
        }
        let long = format!("acme-{}-05050505", &long[..42]);
        let expected = [
            ("acme-dev-1", 2),
            ("acme-dev-1-03030303", 3),
            ("acme-main", 1),
            ("acme-pooler-04040404", 4),
            (&long, 5),
        ];
        assert_eq!(listed(&state), named(&expected));
        assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state);
    }

    #[test]
    fn a_name_is_unique_and_a_branch_has_one_primary() {
        let mut state = with_dev();
        assert!(matches!(
            apply(&mut state, create("acme-main", 2, Mode::Replica)),
            Err(Rejection::EndpointExists(_))
        ));
        assert!(matches!(
            apply(&mut state, create("second", 2, Mode::Primary)),
            Err(Rejection::HasPrimary { .. })
        ));
        apply(
            &mut state,
            EndpointChange::Delete {
                name: "acme-dev".parse().unwrap(),
            }
            .into(),
        )
        .unwrap();
        apply(&mut state, create("second", 2, Mode::Primary)).unwrap();
        assert_eq!(listed(&state), named(&[("acme-main", 1), ("second", 2)]));
    }

    #[test]
    fn endpoints_follow_a_restore_and_a_reset() {
        let mut state = with_dev();
        apply(&mut state, create("follows", 2, Mode::Replica)).unwrap();
        let mut reset = state.clone();
        apply(&mut state, create("fixed", 2, Mode::Fixed(Lsn(1500)))).unwrap();
        let mut still_read = state.clone();
        apply(&mut state, restore()).unwrap();
        let expected = [
            ("acme-dev", 3),
            ("acme-main", 1),
            ("acme-old", 2),
            ("fixed", 2),
            ("follows", 3),
        ];
        assert_eq!(listed(&state), named(&expected));
        let change = Change::ResetBranch {
            restore: Box::new(restore()),
            discard: true,
            purge_unix_micros: Some(50),
        };
        apply(&mut still_read, change.clone().into()).unwrap();
        assert_eq!(listed(&still_read), named(&expected));
        apply(&mut reset, change.into()).unwrap();
        assert_eq!(
            listed(&reset),
            named(&[("acme-dev", 3), ("acme-main", 1), ("follows", 3)])
        );
        assert_eq!(
            reset.tenants[&tenant_id(1)].find_deleted_branch("old"),
            Some(timeline_id(2))
        );
    }

    #[test]
    fn copies_of_a_branch_admit_no_more_networks_than_it() {
        let mut state = with_dev();
        let options = Box::new(Options {
            allowed_networks: vec!["10.0.0.0/8".to_owned()],
            idle_timeout_ms: 0,
            ..Options::default()
        });
        let (name, before) = ("acme-dev".parse().unwrap(), Box::default());
        apply(
            &mut state,
            EndpointChange::Configure {
                name,
                before,
                options,
            }
            .into(),
        )
        .unwrap();
        apply(&mut state, branch("child", 4, 2, 1500)).unwrap();
        apply(&mut state, restore()).unwrap();
        for name in ["acme-child", "acme-old"] {
            let endpoint = state.find_endpoint(name).unwrap().endpoint;
            assert_eq!(endpoint.options().allowed_networks, ["10.0.0.0/8"], "{name}");
            assert!(!endpoint.is_always_on(), "{name}");
        }
    }

    #[test]
    fn an_undeleted_branch_does_not_take_its_name_back() {
        let (mut state, tenant, timeline) = (with_dev(), tenant_id(1), timeline_id(2));
        apply(
            &mut state,
            Change::SoftDeleteBranch {
                tenant,
                timeline,
                purge_unix_micros: 50,
            }
            .into(),
        )
        .unwrap();
        apply(&mut state, branch("dev", 3, 1, 1500)).unwrap();
        apply(
            &mut state,
            Change::UndeleteBranch {
                tenant,
                timeline,
                name: "old".parse().unwrap(),
            }
            .into(),
        )
        .unwrap();
        assert_eq!(
            listed(&state),
            named(&[("acme-dev", 3), ("acme-dev-02020202", 2), ("acme-main", 1)])
        );
    }

    #[test]
    fn names_stay_unique_if_a_branch_is_undeleted_within_a_deleted_tenant() {
        let (mut state, tenant, timeline, purge_unix_micros) = (with_dev(), tenant_id(1), timeline_id(2), 50);
        for command in [
            Change::SoftDeleteBranch {
                tenant,
                timeline,
                purge_unix_micros,
            }
            .into(),
            branch("dev", 3, 1, 1500),
            Change::SoftDeleteTenant {
                tenant,
                purge_unix_micros,
            }
            .into(),
            Change::UndeleteBranch {
                tenant,
                timeline,
                name: "old".parse().unwrap(),
            }
            .into(),
            Change::UndeleteTenant {
                tenant,
                name: "acme".parse().unwrap(),
            }
            .into(),
        ] {
            apply(&mut state, command).unwrap();
        }
        assert_eq!(
            state
                .endpoints()
                .map(|found| found.name)
                .collect::<BTreeSet<_>>()
                .len(),
            3
        );
    }

    #[test]
    fn only_the_first_of_two_assignments_counts() {
        let mut state = with_dev();
        for (agent, outcome) in [("a", Outcome::Applied), ("b", Outcome::Unchanged)] {
            let (name, agent) = ("acme-dev".parse().unwrap(), agent.parse().unwrap());
            let assign = EndpointChange::Assign {
                name,
                generation: 0,
                agent,
                take_over: false,
            };
            assert_eq!(apply(&mut state, assign.into()), Ok(outcome));
        }
        assert_eq!(
            state.find_endpoint("acme-dev").unwrap().endpoint.agent,
            "a".parse().ok()
        );
    }
}
