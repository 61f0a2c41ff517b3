//! Warns of limits that are nearly reached.

use lakebed_proto::v1::{LimitKind, LimitsOfTenant};

use super::report::Findings;
use super::report::Status::{Unknown, Warning};
use crate::client::limits::{amount, name};

/// As in the alert `LakebedLimitNear`.
const NEAR: f64 = 0.8;

pub fn check(tenants: &Result<Vec<LimitsOfTenant>, String>, out: &mut Findings) {
    let tenants = match tenants {
        Ok(tenants) => tenants,
        Err(error) => {
            return out.add(
                Unknown,
                format!("the limits of tenants were not checked: {error}"),
                "retry",
            );
        }
    };
    for LimitsOfTenant { tenant, uses, .. } in tenants {
        for it in uses
            .iter()
            .filter(|it| it.used as f64 / it.allowed as f64 >= NEAR)
        {
            let (kind, endpoint) = (it.kind(), &it.endpoint);
            let who = match endpoint.is_empty() {
                true => format!("tenant {tenant}"),
                false => format!("endpoint {endpoint}"),
            };
            let command = match kind {
                LimitKind::LocalDisk => format!("endpoint update {endpoint} --local-disk SIZE"),
                _ => format!("tenant limits {tenant}"),
            };
            let (used, allowed) = (amount(kind, it.used), amount(kind, it.allowed));
            out.add(
                Warning,
                format!(
                    "{who} is at or near its limit on {}: {used} of {allowed}",
                    name(kind)
                ),
                format!("use less, or raise the limit with `lakebed {command}`"),
            );
        }
    }
}
