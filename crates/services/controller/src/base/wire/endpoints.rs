//! Endpoints between the schema and the domain.

pub mod options;
pub mod policy;
pub mod size;
mod window;

use lakebed_controller_core::operations::compat::is_reserved;
use lakebed_placement::Timeline;
use lakebed_placement::endpoint::{EndpointName, InvalidEndpointName, Located, Mode};
use lakebed_proto::settings::PASSWORDS_FROM;
use lakebed_proto::{convert, v1};
use lakebed_types::TimelineId;
use tonic::Status;

pub use options::changed;

/// An endpoint name from a request.
pub fn name(text: &str) -> Result<EndpointName, Status> {
    text.parse()
        .map_err(|error: InvalidEndpointName| Status::invalid_argument(error.to_string()))
}

/// What the state says of an endpoint.
pub fn info(
    found: Located<'_>,
    branch: Option<&lakebed_placement::Name>,
    passwords_from: Option<TimelineId>,
) -> v1::EndpointInfo {
    let endpoint = found.endpoint;
    let (mode, lsn) = match endpoint.mode {
        Mode::Primary => (v1::EndpointMode::Primary, 0),
        Mode::Replica => (v1::EndpointMode::Replica, 0),
        Mode::Fixed(lsn) => (v1::EndpointMode::Fixed, lsn.0),
    };
    let lake = found.lake.filter(|_| endpoint.mode == Mode::Primary);
    let lake_slots = lake.and_then(|lake| {
        Some(v1::LakeSlots {
            max_wal_bytes: lake
                .slots(found.tenant.0, found.timeline.0)?
                .into_iter()
                .collect(),
            next_job: lake.last_id.saturating_add(1),
        })
    });
    let mut visible = endpoint.options();
    visible.settings.retain(|name, _| !is_reserved(name));
    if let Some(previous) = passwords_from {
        let primary = found
            .tenant
            .1
            .timelines
            .get(&previous)
            .and_then(Timeline::primary);
        visible.settings.insert(
            PASSWORDS_FROM.to_owned(),
            format!("{previous}/{}", primary.map_or("", |name| name.as_str())),
        );
    }
    v1::EndpointInfo {
        lake_slots,
        name: found.name.to_string(),
        id: endpoint.id,
        tenant_name: found.tenant.1.name.to_string(),
        branch: branch.map(ToString::to_string).unwrap_or_default(),
        timeline: Some(convert::timeline_ref(found.tenant.0, found.timeline.0)),
        mode: mode.into(),
        lsn,
        options: Some(options::to_wire(visible)),
        generation: endpoint.generation,
        agent: endpoint
            .agent
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        ..Default::default()
    }
}
