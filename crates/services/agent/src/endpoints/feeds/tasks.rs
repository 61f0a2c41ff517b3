//! The service `FeedTasks`.

use lakebed_logical::cut_over::{self, Trial};
use lakebed_logical::{Destination, Finding};
use lakebed_proto::v1;
use lakebed_proto::v1::feed_tasks_server::FeedTasks;
use tonic::{Request, Response, Status};

use super::logical::{Order, destination_as, to_wire};
use super::{Steps, is_logical};
use crate::computes::Access;

type Answer = Result<Response<v1::CutOverResponse>, Status>;

impl Steps {
    async fn server(&self, request: &v1::CutOverRequest) -> Result<(Destination, Access), Status> {
        let run = self.0.wake(&request.endpoint, |run| run).await?;
        run.touch();
        let access = run.process.access.clone();
        Ok((destination_as(&access, &run.options().admin_role), access))
    }
}

fn respond(result: anyhow::Result<(Vec<Finding>, Vec<String>)>) -> Answer {
    let (findings, access) = result.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
    let mut response = v1::CutOverResponse::default();
    (response.findings, response.access) = (to_wire(findings), access);
    Ok(Response::new(response))
}

#[tonic::async_trait]
impl FeedTasks for Steps {
    async fn run_scoped_step(
        &self,
        request: Request<v1::ScopedStepRequest>,
    ) -> Result<Response<v1::FeedStepResponse>, Status> {
        let request = request.into_inner();
        self.run(
            request.step.unwrap_or_default(),
            request.scope.unwrap_or_default(),
        )
        .await
    }

    async fn try_cut_over(&self, request: Request<v1::CutOverRequest>) -> Answer {
        let request = request.into_inner();
        let (child, access) = self.server(&request).await?;
        let (feed, mut trial) = (request.feed.unwrap_or_default(), Trial::default());
        let endpoint = feed.endpoint.clone().unwrap_or_default();
        (trial.is_logical, trial.has_way_back) = (is_logical(&feed), request.way_back);
        trial.has_tls = endpoint.gateway.is_some_and(|gateway| gateway.tls);
        trial.allowed_networks = endpoint.options.unwrap_or_default().allowed_networks;
        let tried = async {
            let order = Order::new(&self.0, &feed, Default::default())?;
            trial.run(&order.source, &child, || access.connect()).await
        };
        respond(Box::pin(tried).await)
    }

    async fn end_lockouts(&self, request: Request<v1::CutOverRequest>) -> Answer {
        let (primary, _) = self.server(request.get_ref()).await?;
        let ended = cut_over::end_lockouts(&primary, &request.get_ref().access).await;
        respond(ended.map(|findings| (findings, Vec::new())))
    }

    async fn close_way_back(&self, request: Request<v1::CutOverRequest>) -> Answer {
        let (primary, _) = self.server(request.get_ref()).await?;
        respond(
            lakebed_logical::way_back::close(&primary)
                .await
                .map(|findings| (findings, Vec::new())),
        )
    }
}
