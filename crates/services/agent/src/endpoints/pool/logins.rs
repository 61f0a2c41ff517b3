//! Tells gateways whether an earlier login of a pooled client still stands for a new one.

use lakebed_proto::v1;
use lakebed_proto::v1::pool_logins_server::PoolLogins;
use tonic::{Request, Response, Status};

use crate::endpoints::service::Service;

#[tonic::async_trait]
impl PoolLogins for Service {
    async fn check_login(
        &self,
        request: Request<v1::LoginQuery>,
    ) -> Result<Response<v1::LoginCheck>, Status> {
        let (query, mut check) = (request.into_inner(), v1::LoginCheck::default());
        // The count comes first, so that it includes no termination that has followed a change of this password.
        if let Some(run) = self.0.run_of(&query.endpoint) {
            let admin = run.options().admin_role;
            let mut found = run
                .monitor
                .login_version(&admin, &query.role, &query.database)
                .await;
            if found.is_err() && !query.database.is_ascii() {
                // The encoding of the agent's session may lack the name.
                found = run.monitor.login_version(&admin, &query.role, "").await;
            }
            if let Ok(found) = found {
                (check.version, check.terminations, check.ignores_origin) = found;
                check.ticket = run.awake.borrow().ticket;
            }
        }
        check.verifier = Some(self.0.verifier(&query.endpoint, &query.role).await?);
        Ok(Response::new(check))
    }
}
