//! Users, who request, repeat and cancel operations, and use and delete the branches meanwhile.

use lakebed_placement::endpoint::{EndpointChange, EndpointName, Mode, Options};
use lakebed_placement::operation::handover::Handover;
use lakebed_placement::operation::{Kind, Operation, OperationId, Phase, Replacement, Upgrade};
use lakebed_placement::records::BranchRef;
use lakebed_placement::records::names::BranchUpdate;
use lakebed_placement::{Change, Command, Name, RequestTag};
use lakebed_types::{Lsn, TimelineId};
use rand::Rng;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::driver::Driver;
use super::hosts::{BAD_SETTING, Hosts};
use super::{GRACE_MICROS, Site, TENANT, aims, name};
use crate::Mutant;
use crate::agents::{self, AGENTS};
use crate::nodes::SAFEKEEPERS;
use crate::rules::Checked;

/// Few, so that they are reused.
const NAMES: [&str; 4] = ["main", "dev", "x", "y"];

#[derive(Default)]
pub struct Users {
    /// The kind and branch of each request, by its ID.
    requests: Vec<(&'static str, Name)>,
    last_id: u64,
}

/// Gives the tenant two running branches, each with a replica, a password and a setting.
pub fn populate(site: &mut Site, driver: &mut Driver, hosts: &mut Hosts, main: TimelineId) -> Checked {
    let dev = branch_off(site, hosts, main, name("dev"))?;
    for (timeline, branch) in [(main, "main"), (dev, "dev")] {
        site.configure(timeline, &format!("of.{branch}"))?;
        if timeline == main || site.one_in(2) {
            hosts.data(timeline).activated_as = Some(name(branch));
            site.oracle.expected(timeline).is_active = true;
        }
        let name = format!("{branch}-replica").parse().ok();
        let replica = EndpointChange::Create {
            tenant: TENANT,
            timeline,
            name,
            id: site.random.random(),
            mode: Mode::Replica,
            options: Options::default(),
        };
        site.log.apply(replica.into())?;
        connect(site, driver, hosts, &branch.parse().expect("a name"))?;
    }
    Ok(())
}

fn branch_off(site: &mut Site, hosts: &mut Hosts, parent: TimelineId, name: Name) -> Checked<TimelineId> {
    let (timeline, lsn) = (TimelineId(site.random.random()), hosts.head(site, parent));
    let expires_unix_micros = site
        .one_in(2)
        .then(|| site.log.unix_micros() + site.random.random_range(0..40_000_000));
    site.log.apply(Command::CreateBranch {
        tenant: TENANT,
        name,
        timeline,
        parent,
        lsn,
        last_record: Lsn(1),
        safekeepers: None,
        expires_unix_micros,
    })?;
    site.reconcile().map(|()| timeline)
}

/// Wakes an endpoint, and sets a new password on a primary that this has started.
fn connect(site: &mut Site, driver: &mut Driver, hosts: &mut Hosts, endpoint: &EndpointName) -> Checked {
    if !hosts.computes.contains_key(endpoint)
        && hosts.start(site, driver, endpoint)?.is_ok()
        && let Some(compute) = hosts
            .computes
            .get_mut(endpoint)
            .filter(|compute| compute.is_primary)
    {
        compute.is_pinned |= site.one_in(6);
        let (timeline, password) = (compute.timeline, site.random.random());
        // One that is set on a previous state or an import may or may not reach the branch.
        if !site
            .tenant()
            .name_of(timeline)
            .is_some_and(|name| NAMES.contains(&name.as_str()))
        {
            return Ok(());
        }
        hosts.data(timeline).password = password;
        site.oracle.expected(timeline).password = Some(password);
    }
    Ok(())
}

impl Users {
    pub fn act(
        &mut self,
        site: &mut Site,
        driver: &mut Driver,
        hosts: &mut Hosts,
        aim: (&'static str, Phase),
    ) -> Checked {
        let running = driver.view(&site.log).running().choose(&mut site.random).cloned();
        if site.one_in(if running.is_some() { 6 } else { 2 }) {
            self.request(site, driver, hosts, aim.0)?;
        }
        if let Some(operation) = running
            .as_ref()
            .filter(|_| site.one_in(if aim.1 == Phase::Undoing { 6 } else { 50 }))
        {
            driver.cancel(site, operation)?;
        }
        // Half of the attention goes to a branch that is being changed.
        let (timelines, random) = (&site.log.state.tenants[&TENANT].timelines, &mut site.random);
        let focus = running.filter(|_| random.random());
        let candidates = timelines
            .iter()
            .filter(|(id, _)| focus.as_ref().is_none_or(|own| own.concerns(**id)));
        let Some((&timeline, found)) = candidates.choose(random) else {
            return Ok(());
        };
        let (tenant, purge_unix_micros) = (TENANT, site.log.unix_micros() + GRACE_MICROS);
        let deleted_as = found.deleted.as_ref().map(|deleted| deleted.name.clone());
        match (
            random.random_range(0..100),
            found.endpoints.keys().choose(random).cloned(),
            deleted_as,
        ) {
            (..30, ..) if site.tenant().purge_unix_micros.is_some() => drop(
                site.log.apply(
                    Change::UndeleteTenant {
                        tenant,
                        name: name("default"),
                    }
                    .into(),
                )?,
            ),
            (..30, _, Some(name)) => drop(
                site.log.apply(
                    Change::UndeleteBranch {
                        tenant,
                        timeline,
                        name,
                    }
                    .into(),
                )?,
            ),
            (..60, Some(endpoint), _) => connect(site, driver, hosts, &endpoint)?,
            (60..65, Some(endpoint), _) => drop(hosts.computes.remove(&endpoint)),
            (65..75, ..) => hosts.commit(timeline),
            (75..85, ..) if !hosts.can_commit(timeline) => {
                let is_sealed = driver.view(&site.log).check_unsealed(timeline).is_err();
                if !is_sealed || site.is(Mutant::WriterIgnoresSeal) {
                    hosts.writers.insert(timeline, site.one_in(4));
                }
            }
            (85..95, ..) => drop(hosts.writers.remove(&timeline)),
            (95..99, ..)
                if site.log.apply(
                    Change::SoftDeleteBranch {
                        tenant,
                        timeline,
                        purge_unix_micros,
                    }
                    .into(),
                )? =>
            {
                site.oracle.deleted(Some(timeline))
            }
            (99, ..)
                if site.one_in(3)
                    && site.log.apply(
                        Change::SoftDeleteTenant {
                            tenant,
                            purge_unix_micros,
                        }
                        .into(),
                    )? =>
            {
                site.oracle.deleted(None)
            }
            _ => {}
        }
        Ok(())
    }

    fn request(
        &mut self,
        site: &mut Site,
        driver: &mut Driver,
        hosts: &mut Hosts,
        favourite: &'static str,
    ) -> Checked {
        let number = if !self.requests.is_empty() && site.one_in(4) {
            site.random.random_range(0..self.requests.len())
        } else {
            let Some(branch) = any_branch(site) else {
                return Ok(());
            };
            let other = site.one_in(3).then(|| aims().choose(&mut site.random)).flatten();
            self.requests
                .push((other.map_or(favourite, |(kind, _)| kind), branch));
            self.requests.len() - 1
        };
        let (kind, name) = self.requests[number].clone();
        let Some(timeline) = site
            .tenant()
            .branches
            .get(&name)
            .copied()
            .filter(|id| site.is_ready(*id))
        else {
            return Ok(());
        };
        self.last_id += 1;
        let id = OperationId(self.last_id);
        let Some(kind) = arguments(site, hosts, kind, id, timeline)? else {
            return Ok(());
        };
        let mut new = Operation::new(
            id,
            BranchRef {
                tenant: TENANT,
                name: name.clone(),
                timeline,
            },
            kind.clone(),
            driver.term,
        );
        new.request = Some(RequestTag {
            id: number.to_string(),
            arguments: 0,
            replaced: None,
        });
        new.activate_as = (matches!(kind, Kind::Restore(_)) && !site.one_in(3)).then_some(name);
        if let (true, Kind::Handover(own)) = (driver.request(site, hosts, new)?, kind)
            && !site.one_in(4)
            && let Some(found) = site.log.state.find_endpoint(own.endpoint.as_str())
        {
            let (before, mut options) = (
                Box::new(found.endpoint.options()),
                Box::new(found.endpoint.options()),
            );
            options.settings.insert(BAD_SETTING.to_owned(), id.to_string());
            site.log.apply(
                EndpointChange::Configure {
                    name: own.endpoint,
                    before,
                    options,
                }
                .into(),
            )?;
        }
        Ok(())
    }
}

/// Mostly one that a user has named, and never the pending import of an upgrade.
fn any_branch(site: &mut Site) -> Option<Name> {
    let is_broad = site.one_in(5);
    let all = site.log.state.tenants[&TENANT].branches.keys();
    let own = all
        .filter(|name| NAMES.contains(&name.as_str()) || is_broad && !name.as_str().starts_with("upgrade-"));
    own.choose(&mut site.random).cloned()
}

fn arguments(
    site: &mut Site,
    hosts: &mut Hosts,
    kind: &str,
    id: OperationId,
    timeline: TimelineId,
) -> Checked<Option<Kind>> {
    let (keep_as, fresh) = (name(&format!("before-{}", id.0)), name(&format!("new-{}", id.0)));
    let mut replacement = |site: &mut Site, parent| {
        let point = (parent, hosts.head(site, parent), Lsn(1));
        Replacement::new(
            TimelineId(site.random.random()),
            point,
            [SAFEKEEPERS[0]].into(),
            keep_as.clone(),
        )
    };
    Ok(match kind {
        "restore" => Some(Kind::Restore(replacement(site, timeline))),
        "reset" => {
            let source = any_branch(site).map(|name| site.tenant().branches[&name]);
            source.filter(|source| *source != timeline).map(|source| {
                let mut new = replacement(site, source);
                (new.settings_from, new.discard) = (source, !site.one_in(4));
                Kind::Reset(new)
            })
        }
        "rename" => {
            let mut update = BranchUpdate::default();
            update.name = NAMES.choose(&mut site.random).copied().map(name);
            update
                .check(site.tenant(), timeline)
                .ok()
                .map(|()| Kind::Rename(update))
        }
        "upgrade" => {
            let mut upgrade = Upgrade::default();
            (upgrade.check, upgrade.name) = (site.one_in(8), site.one_in(4).then_some(fresh));
            Some(Kind::Upgrade(upgrade))
        }
        "switch" => Some(Kind::Switch {
            to: branch_off(site, hosts, timeline, fresh)?,
            keep_as,
        }),
        _ => {
            let to = AGENTS.choose(&mut site.random).copied().map(agents::name);
            let hosted = site
                .log
                .state
                .endpoints()
                .filter(|found| found.timeline.0 == timeline && found.endpoint.agent.is_some());
            hosted
                .choose(&mut site.random)
                .map(|found| Kind::Handover(Handover::new(found, to)))
        }
    })
}
