//! The reasons of the failed or hung endpoints in an agent's heartbeat.

use std::collections::BTreeMap;

use tonic::Request;

use super::Reason;
use crate::metadata::{self, REPORT_REASONS};
use crate::{compat, v1};

/// Each takes one byte of a header.
const MAX_REASONS: usize = 4096;

/// An agent's heartbeat with its reasons.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Heartbeat {
    /// The message.
    pub request: v1::RegisterAgentRequest,
    /// By endpoint. An unspecified reason may be absent.
    pub reasons: BTreeMap<String, Reason>,
}

impl Heartbeat {
    /// The request to send. Failures of the host come first: the leader moves those endpoints, which makes room for more.
    pub fn encode(mut self) -> Request<v1::RegisterAgentRequest> {
        let reason =
            |report: &v1::EndpointReport| self.reasons.get(&report.name).copied().unwrap_or_default();
        let reports = &mut self.request.endpoints;
        reports.sort_by_cached_key(|report| {
            (
                !reason(report).may_be_host(),
                reason(report) == Reason::Unspecified,
            )
        });
        let known = reports
            .iter()
            .map(reason)
            .take_while(|reason| *reason != Reason::Unspecified);
        let reasons = known.take(MAX_REASONS).map(i32::from).collect();
        let mut request = Request::new(self.request);
        metadata::write(
            request.metadata_mut(),
            REPORT_REASONS,
            &v1::ReportReasons { reasons },
        );
        request
    }

    /// Reads the request of an agent of any release.
    pub fn decode(request: Request<v1::RegisterAgentRequest>) -> Heartbeat {
        let sent: Option<v1::ReportReasons> = metadata::read(request.metadata(), REPORT_REASONS);
        let request = request.into_inner();
        let reasons = request
            .endpoints
            .iter()
            .enumerate()
            .filter_map(|(index, report)| {
                let failed = report
                    .status
                    .as_ref()
                    .filter(|status| status.state() == v1::EndpointState::Failed);
                let reason = match &sent {
                    Some(sent) => Reason::try_from(*sent.reasons.get(index)?).ok()?,
                    None => compat::reason(&failed?.message),
                };
                (failed.is_some() || reason == Reason::ComputeHung).then(|| (report.name.clone(), reason))
            });
        Heartbeat {
            reasons: reasons.collect(),
            request,
        }
    }
}
