//! What the loss of one zone, or of one host, would stop.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_proto::v1::{Inventory, ProcessInfo};

use super::checks::{Clean, some_of};
use super::report::Findings;
use super::report::Status::{self, Unknown, Warning};

/// The zone or host of each process that has a known one.
type Domains<'a> = BTreeMap<&'a str, &'a str>;

pub fn check(inventory: &Inventory, out: &mut Findings) -> Clean {
    let (zones, hosts) = (
        domains(inventory, |process| Some(&process.zone)),
        domains(inventory, |process| Some(&process.vitals.as_ref()?.host)),
    );
    let lacking = |known: &Domains| -> Vec<&str> {
        let names = inventory.processes.iter().map(|process| process.name.as_str());
        names.filter(|name| !known.contains_key(name)).collect()
    };
    let (without_zone, without_host) = (lacking(&zones), lacking(&hosts));
    if !without_host.is_empty() {
        out.add(
            Unknown,
            format!("the host of {} is not known", some_of(&without_host)),
            "start or upgrade them, and run this command again",
        );
    }
    let distinct: BTreeSet<&str> = hosts.values().copied().collect();
    if let Some(host) = distinct
        .first()
        .filter(|_| distinct.len() == 1 && without_host.is_empty())
    {
        out.add(
            Warning,
            format!("all nodes run on the host {host}"),
            "for production, use three hosts in different zones; see docs/operate/high-availability.md",
        );
        if zones.is_empty() {
            return (Warning, String::new());
        }
    } else {
        losses(inventory, ("host", &hosts), out);
    }
    if !without_zone.is_empty() {
        out.add(
            Warning,
            format!("no zone is set on {}", some_of(&without_zone)),
            "set `zone` in table [node], so that the controllers can spread data",
        );
    }
    losses(inventory, ("zone", &zones), out);
    if inventory.omitted_groups > 0 {
        out.add(
            Unknown,
            format!(
                "the {} least used sets of safekeepers were not checked",
                inventory.omitted_groups
            ),
            "check their branches with `lakebed safekeeper status TENANT/BRANCH`",
        );
    }
    let count = zones.values().collect::<BTreeSet<_>>().len();
    (
        Status::Ok,
        format!("the cluster survives the loss of any host, or of any of its {count} zones"),
    )
}

/// Advises secondaries where they could be in another zone.
pub fn secondaries(inventory: &Inventory, lacking: &Result<Vec<String>, String>, out: &mut Findings) {
    let zones = domains(inventory, |process| {
        (process.role == "pageserver").then_some(&process.zone)
    });
    match lacking {
        _ if zones.values().collect::<BTreeSet<_>>().len() < 2 => {}
        Ok(names) if names.is_empty() => {}
        Ok(names) => {
            let names = Vec::from_iter(names.iter().map(String::as_str));
            out.add(
                Warning,
                format!(
                    "after the loss of a zone, reads of tenant {} would wait for object storage",
                    some_of(&names)
                ),
                "run `lakebed tenant set TENANT --secondaries on`",
            );
        }
        Err(error) => out.add(
            Unknown,
            format!("cannot list the tenants: {error}"),
            "run this command again",
        ),
    }
}

fn domains<'a>(inventory: &'a Inventory, of: impl Fn(&'a ProcessInfo) -> Option<&'a String>) -> Domains<'a> {
    let all = inventory
        .processes
        .iter()
        .filter_map(|process| Some((process.name.as_str(), of(process)?.as_str())));
    all.filter(|(_, domain)| !domain.is_empty()).collect()
}

/// The domains without which fewer than `needed` of the members are left.
fn critical<'a>(members: &[&str], needed: usize, domains: &Domains<'a>) -> BTreeSet<&'a str> {
    let used: Vec<&str> = members
        .iter()
        .filter_map(|member| domains.get(*member).copied())
        .collect();
    let left = |lost: &str| members.len() - used.iter().filter(|domain| **domain == lost).count();
    used.iter()
        .copied()
        .filter(|domain| left(domain) < needed)
        .collect()
}

fn losses(inventory: &Inventory, (kind, domains): (&str, &Domains), out: &mut Findings) {
    let mut stalled: BTreeMap<&str, (u64, &str)> = BTreeMap::new();
    for group in &inventory.safekeeper_groups {
        let members: Vec<&str> = group.safekeepers.iter().map(String::as_str).collect();
        for domain in critical(&members, members.len() / 2 + 1, domains) {
            stalled.entry(domain).or_insert((0, &group.example)).0 += group.branches;
        }
    }
    for (domain, (count, example)) in stalled {
        let more = if count > 1 {
            format!(" and {} more", count - 1)
        } else {
            String::new()
        };
        out.add(Warning, format!("the loss of {kind} {domain} would stop commits on branch {example}{more}"), format!("spread safekeepers over three {kind}s, and move those branches with `lakebed safekeeper change TENANT/BRANCH --to NODES`"));
    }
    for role in ["controller", "safekeeper", "pageserver", "agent", "gateway"] {
        let members = inventory.processes.iter().filter(|process| process.role == role);
        let members: Vec<&str> = members.map(|process| process.name.as_str()).collect();
        let (needed, loss, count) = match role {
            "controller" => (members.len() / 2 + 1, "a majority of controllers", "three"),
            // With branches, their own sets count.
            "safekeeper" if !inventory.safekeeper_groups.is_empty() => continue,
            "safekeeper" => (2, "a quorum of safekeepers", "three"),
            _ => (1, "", "two"),
        };
        let loss = if loss.is_empty() {
            format!("any {role}")
        } else {
            loss.to_owned()
        };
        for domain in critical(&members, needed, domains) {
            out.add(
                Warning,
                format!("the loss of {kind} {domain} would leave the cluster without {loss}"),
                format!("spread {role}s over at least {count} {kind}s"),
            );
        }
    }
}
