//! A branch's Postgres settings and its isolation.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use lakebed_page_client::configuration::Stored;
use lakebed_proto::v1;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::problem::Problem;
use super::values::BranchPath;
use super::{Answer, Api};

super::rules::routes! {
    // Settings can hold passwords, so viewers may not read them.
    get_settings: ChangeSettings,
    update_settings: ChangeSettings,
}

/// A branch's stored Postgres configuration.
#[derive(Serialize, ToSchema)]
pub(super) struct Settings {
    settings: Vec<Setting>,
    /// Errors in the files.
    problems: Vec<String>,
    /// Subscriptions, synchronous standbys and job schedulers are off.
    isolated: bool,
}

/// One Postgres setting.
#[derive(Serialize, ToSchema)]
struct Setting {
    name: String,
    value: String,
    /// `FILE:LINE`.
    source: String,
    /// Why a compute does not apply it.
    not_applied: Option<String>,
}

impl From<Stored> for Settings {
    fn from(stored: Stored) -> Settings {
        let (settings, problems) = stored.settings();
        let settings = settings.into_iter().map(|it| Setting {
            name: it.name,
            value: it.value,
            source: it.source,
            not_applied: it.not_applied,
        });
        Settings {
            settings: settings.collect(),
            problems,
            isolated: stored.is_isolated(),
        }
    }
}

/// Show a branch's Postgres settings.
///
/// They can hold passwords, so a viewer cannot read them.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches/{branch}/settings", tag = "branches", params(BranchPath), responses((status = 200, description = "Its settings", body = Settings)))]
async fn get_settings(State(api): State<Api>, Path(path): Path<BranchPath>) -> Answer<Settings> {
    let (tenant, branch) = path.names()?;
    Ok(Json(
        Stored::read(api.client().await?, &tenant, &branch).await?.into(),
    ))
}

/// Changes that are applied together.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SettingsChanges {
    /// Values by name.
    #[serde(default)]
    set: BTreeMap<String, String>,
    /// Names, or lines as `FILE:LINE`, to comment out.
    #[serde(default)]
    unset: Vec<String>,
    /// Isolate or activate the branch.
    isolated: Option<bool>,
}

/// Change a branch's Postgres settings, or isolate or activate it.
///
/// Takes effect at the next start of its compute. `set` and `unset` are refused while one runs.
#[utoipa::path(patch, path = "/v1/tenants/{tenant}/branches/{branch}/settings", tag = "branches", params(BranchPath), responses((status = 200, description = "Its settings", body = Settings)))]
async fn update_settings(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    Json(changes): Json<SettingsChanges>,
) -> Answer<Settings> {
    let (tenant, branch) = path.names()?;
    if changes.set.keys().any(|name| name.contains(['=', ' ']))
        || changes.set.values().any(|value| value.contains(['\n', '\0']))
    {
        return Err(Problem::invalid(
            "a name must not contain `=` or a space, nor a value a newline or NUL",
        ));
    }
    // Quoted, so that a value which has quotes of its own keeps them.
    let set: Vec<String> = changes
        .set
        .iter()
        .map(|(name, value)| format!("{name}={}", lakebed_pgconf::quote(value)))
        .collect();
    let request = v1::ChangeSettingsRequest {
        tenant: tenant.clone(),
        branch: branch.clone(),
        set,
        unset: changes.unset,
        isolated: changes.isolated,
    };
    api.client().await?.change_settings(request).await?;
    Ok(Json(
        Stored::read(api.client().await?, &tenant, &branch).await?.into(),
    ))
}
