//! Judges settings before they are stored, by this host's Postgres, libraries and memory.

use std::collections::BTreeMap;

use lakebed_fs::owner::owner_of;
use lakebed_pghost::requirements;
use lakebed_proto::v1;
use lakebed_proto::v1::setting_checks_server::SettingChecks;
use lakebed_types::PgVersion;
use tonic::{Request, Response, Status};

use super::service::Service;
use crate::binaries;

#[tonic::async_trait]
impl SettingChecks for Service {
    async fn check_settings(
        &self,
        request: Request<v1::CheckSettingsRequest>,
    ) -> Result<Response<v1::SettingsVerdict>, Status> {
        let (request, common) = (request.into_inner(), self.0.computes.common.clone());
        let check = tokio::task::spawn_blocking(move || {
            let version = PgVersion::try_from(request.postgres_major).ok();
            let pg_bin = version.and_then(|version| binaries::find(&common, None, version));
            let pg_bin =
                pg_bin.ok_or_else(|| Status::not_found("this version of Postgres is not installed"))?;
            let owner = owner_of(&common.run_as).map_err(|error| Status::internal(error.to_string()))?;
            let mut settings: BTreeMap<_, _> = request.stored.into_iter().collect();
            let own = common
                .settings
                .iter()
                .filter_map(|setting| setting.split_once('='));
            let own = own.map(|(name, value)| (name.trim().to_lowercase(), value.to_owned()));
            settings.extend(own.filter(|(name, _)| !request.changed.contains(name)));
            settings.extend(request.endpoint);
            let judged = match request.changed.is_empty() {
                true => settings.keys().cloned().collect(),
                false => request.changed,
            };
            let refusal = requirements::refusal(owner, &pg_bin, &settings, &judged).unwrap_or_default();
            Ok(Response::new(v1::SettingsVerdict { refusal }))
        });
        check.await.map_err(|error| Status::internal(error.to_string()))?
    }
}
