//! Reports problems with this controller's own certificate.

use std::sync::Arc;
use std::time::Duration;

use lakebed_control_client::controller::Client;
use lakebed_proto::v1;
use lakebed_transport::Security;

use crate::base::controller::Controller;

const INTERVAL: Duration = Duration::from_secs(1);

const TIMEOUT: Duration = Duration::from_secs(5);

/// Reports this controller's own problem to the leader, until it stops.
pub(crate) async fn report(controller: Arc<Controller>) {
    let Some(security) = Security::installed() else {
        return;
    };
    let reporting = async {
        loop {
            if let Some(problem) = security.problem() {
                let call = async |channel| {
                    Client::new(channel)
                        .get_trust(v1::GetTrustRequest { problem })
                        .await
                };
                let _ = controller
                    .peers
                    .connections
                    .call(&controller.own_address().to_string(), TIMEOUT, call)
                    .await;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    let _: Option<()> = controller.ending.run_until_cancelled(reporting).await;
}
