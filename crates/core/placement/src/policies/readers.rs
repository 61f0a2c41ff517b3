//! Keeps the readers that a primary's policy asks for.
//!
//! This is part of applying a log entry, so no state exists in which a reader admits more than its primary, or in which a read-only
//! name leads to an endpoint that can write.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use super::{BranchRows, Policies, Policy, Row};
use crate::endpoint::{Endpoint, EndpointName, MAX_NAME_BYTES, MAX_PER_BRANCH, Mode, Options};
use crate::index::{Draft, Scope};
use crate::state::is_default;

/// The prefix of a reservation's settings.
const MINIMUMS: &str = "lakebed.min_";
/// Prefixes of the settings that concern one compute only: its log, its reservation and the records of its operations.
const PRIVATE_SETTINGS: [&str; 5] = [
    "log_directory",
    MINIMUMS,
    "lakebed.handover_",
    "lakebed.previous_",
    "lakebed.passwords_from",
];

type Table = BTreeMap<TimelineId, BranchRows>;
type Names = BTreeSet<EndpointName>;

/// A read-only name, and the primary's values that the readers last received. Only differences from those are passed on, so a
/// reader keeps a value that was set on it, or that a failed handover has restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Group {
    pub name: EndpointName,
    options: Options,
    policy: Policy,
}

/// `reader` with the options that cannot differ from its primary's, because they decide whether a client can connect.
pub fn with_access_of(primary: &Options, reader: Options) -> Options {
    Options {
        allowed_networks: primary.allowed_networks.clone(),
        admin_role: primary.admin_role.clone(),
        pool_size: primary.pool_size,
        ..reader
    }
}

pub(super) fn maintain(Policies(table, notable): &mut Policies, state: &mut Draft<'_>, scope: &Scope) {
    let (mut names, mut branches) = (Names::new(), BTreeSet::new());
    let timelines = BTreeSet::from_iter(scope.timelines(table));
    for rows in notable.difference(&timelines).filter_map(|id| table.get(id)) {
        names.extend(
            rows.values()
                .filter_map(|row| Some(row.group.as_ref()?.name.clone())),
        );
    }
    for timeline in timelines {
        for row in table.entry(timeline).or_default().values_mut() {
            let is_live = state.is_live(row.tenant, timeline);
            row.group.take_if(|_| !is_live || row.policy.readers == 0);
            names.extend(row.group.as_ref().map(|group| group.name.clone()));
            if is_live && (row.is_reader || row.policy.readers > 0) {
                branches.insert((row.tenant, timeline));
            }
        }
    }
    if !names.is_empty() {
        rename_intruders(table, state, scope, &names);
    }
    for branch in branches {
        let rows = table.entry(branch.1).or_default();
        remove_surplus(rows, state, branch);
        if let Some(group) = pass_on_changes(rows, state, branch, &mut names) {
            add_missing(rows, state, branch, &group, &names);
        }
    }
}

fn is_taken(state: &Draft<'_>, names: &Names, name: &EndpointName) -> bool {
    names.contains(name) || state.find_endpoint(name.as_str()).is_some()
}

/// Renames the endpoints of new or undeleted branches that would take a read-only name.
fn rename_intruders(table: &mut Table, state: &mut Draft<'_>, scope: &Scope, names: &Names) {
    let tenants = scope.tenants(&state.tenants).into_iter();
    let intruders = tenants
        .flat_map(|id| state.endpoints_of(id))
        .filter(|found| names.contains(found.name));
    let intruders: Vec<_> = intruders
        .map(|it| (it.tenant.0, it.timeline.0, it.name.clone(), it.endpoint.id))
        .collect();
    for (tenant, timeline, old, id) in intruders {
        let new = EndpointName::free(old.as_str(), id, |name| is_taken(state, names, name));
        if let Ok(found) = state.timeline_mut(tenant, timeline)
            && let Some(endpoint) = found.endpoints.remove(&old)
        {
            found.endpoints.insert(new.clone(), endpoint);
        }
        if let Some(rows) = table.get_mut(&timeline)
            && let Some(row) = rows.remove(&old)
        {
            rows.insert(new, row);
        }
    }
}

fn remove_surplus(rows: &mut BranchRows, state: &mut Draft<'_>, (tenant, timeline): (TenantId, TimelineId)) {
    let wanted = rows.values().map(|row| row.policy.readers).max().unwrap_or(0);
    let readers = rows.iter().filter(|(_, row)| row.is_reader);
    let mut readers: Vec<_> = readers.map(|(name, _)| name.clone()).collect();
    // This puts 10 after 9.
    readers.sort_by_key(|name| name.as_str().len());
    for name in readers.iter().skip(wanted as usize) {
        rows.remove(name);
        if let Ok(found) = state.timeline_mut(tenant, timeline) {
            found.endpoints.remove(name);
        }
    }
}

/// `PRIMARY-ro`, or `PRIMARY-SALT-ro` if that is taken or too long.
fn read_only_name(
    primary: &str,
    salt: u64,
    is_taken: impl Fn(&EndpointName) -> bool,
) -> Option<EndpointName> {
    let stem = &primary[..primary.len().min(MAX_NAME_BYTES - 12)];
    let salted = (0..).map(|attempt| format!("{stem}-{:08x}-ro", salt.wrapping_add(attempt) as u32));
    let mut candidates = [format!("{primary}-ro")].into_iter().chain(salted);
    candidates.find_map(|name| name.parse().ok().filter(|name| !is_taken(name)))
}

/// Returns the group, unless the branch should have no readers.
fn pass_on_changes(
    rows: &mut BranchRows,
    state: &mut Draft<'_>,
    (tenant, timeline): (TenantId, TimelineId),
    names: &mut Names,
) -> Option<Group> {
    let (primary, row) = rows.iter_mut().find(|(_, row)| row.policy.readers > 0)?;
    let mut options = state
        .timeline(tenant, timeline)?
        .endpoints
        .get(primary)?
        .options();
    options.settings.retain(|name, _| {
        // The minimums of a range are its bottom.
        row.policy.autosize && name.starts_with(MINIMUMS)
            || !PRIVATE_SETTINGS.iter().any(|prefix| name.starts_with(prefix))
    });
    let name = match &row.group {
        Some(group) => group.name.clone(),
        None => read_only_name(primary.as_str(), row.id, |name| is_taken(state, names, name))?,
    };
    names.insert(name.clone());
    let new = Group {
        name,
        options,
        policy: row.policy,
    };
    let old = row.group.replace(Box::new(new.clone()));
    for (name, row) in rows.iter_mut().filter(|(_, row)| row.is_reader) {
        let endpoint = state.timeline(tenant, timeline)?.endpoints.get(name)?;
        let mut options = with_access_of(&new.options, endpoint.options());
        if let Some(old) = old.as_deref().filter(|old| **old != new) {
            copy_differences(old, &new, &mut options, &mut row.policy);
        }
        // A needless write would count as a change, and bring the tenant here again.
        let options = stored(options);
        if endpoint.options != options {
            state
                .timeline_mut(tenant, timeline)
                .ok()?
                .endpoints
                .get_mut(name)?
                .options = options;
        }
    }
    Some(new)
}

fn copy_differences(old: &Group, new: &Group, options: &mut Options, policy: &mut Policy) {
    macro_rules! copy {
        ($part:ident: $($field:ident),*) => {$(
            if old.$part.$field != new.$part.$field {
                $part.$field.clone_from(&new.$part.$field);
            }
        )*};
    }
    copy!(options: idle_timeout_ms, idle_policy, memory_bytes, cpu_millis, custom_settings);
    copy!(policy: hang_timeout_ms, sized, autosize, auto_move, maintenance_window, local_disk_bytes);
    let (old, new) = (&old.options.settings, &new.options.settings);
    options
        .settings
        .retain(|name, _| new.contains_key(name) || !old.contains_key(name));
    for (name, value) in new.iter().filter(|(name, value)| old.get(*name) != Some(value)) {
        options.settings.insert(name.clone(), value.clone());
    }
}

fn add_missing(
    rows: &mut BranchRows,
    state: &mut Draft<'_>,
    (tenant, timeline): (TenantId, TimelineId),
    group: &Group,
    names: &Names,
) {
    let missing =
        (group.policy.readers as usize).saturating_sub(rows.values().filter(|row| row.is_reader).count());
    let revision = state.version().map_or(0, |version| version.revision);
    // The ID must differ from that of every earlier namesake, and be the same on all controllers.
    let seed = u128::from_be_bytes(timeline.0) as u64
        ^ state.clock_unix_micros as u64
        ^ revision.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    for id in (0..missing as u64).map(|index| seed.wrapping_add(index)) {
        let mut numbered = (1..=MAX_PER_BRANCH).map(|number| format!("{}-{number}", group.name));
        let text = numbered.find(|text| !text.parse().is_ok_and(|name| is_taken(state, names, &name)));
        let text = text.as_deref().unwrap_or(group.name.as_str());
        let name = EndpointName::free(text, id, |name| is_taken(state, names, name));
        let Ok(found) = state.timeline_mut(tenant, timeline) else {
            return;
        };
        let endpoint = Endpoint {
            id,
            mode: Mode::Replica,
            options: stored(group.options.clone()),
            ..Endpoint::default()
        };
        found.endpoints.insert(name.clone(), endpoint);
        let policy = Policy {
            readers: 0,
            max_lag_ms: None,
            standby: false,
            ..group.policy
        };
        rows.insert(
            name,
            Row {
                policy,
                is_reader: true,
                ..Row::new(tenant, id)
            },
        );
    }
}

fn stored(options: Options) -> Option<Box<Options>> {
    (!is_default(&options)).then(|| Box::new(options))
}
