//! Lets the controllers read this process's [meter](lakebed_meter).

use std::collections::BTreeSet;

use lakebed_meter::Quantity;
use lakebed_proto::v1;
use lakebed_proto::v1::meters_server::{Meters, MetersServer};
use lakebed_types::TenantId;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

/// Adds the service to those of a node that is starting.
pub fn add_service(routes: Routes) -> Routes {
    lakebed_meter::start();
    routes.add_service(MetersServer::new(Service))
}

struct Service;

#[tonic::async_trait]
impl Meters for Service {
    async fn read_meter(
        &self,
        request: Request<v1::ReadMeterRequest>,
    ) -> Result<Response<v1::MeterReading>, Status> {
        let request = request.into_inner();
        let tenants: Result<BTreeSet<_>, _> = request
            .tenants
            .iter()
            .map(|id| TenantId::from_slice(id))
            .collect();
        let tenants = tenants.map_err(|_| Status::invalid_argument("a tenant's ID must have 16 bytes"))?;
        let reading = tokio::task::spawn_blocking(move || read(&tenants, request.since_unix_micros)).await;
        reading
            .map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

fn read(tenants: &BTreeSet<TenantId>, since_unix_micros: i64) -> v1::MeterReading {
    let (meter, mut reading) = (lakebed_meter::read(), v1::MeterReading::default());
    reading.complete_since_unix_micros = meter.complete_since_unix_micros();
    reading.counts_sizes = true;
    for ((tenant, timeline), sum) in meter.sums(tenants, since_unix_micros) {
        let mut row = v1::MeterRow::default();
        row.tenant = tenant.0.to_vec().into();
        row.timeline = timeline.map(|id| id.0.to_vec()).unwrap_or_default().into();
        row.changed_unix_micros = sum.changed_unix_micros();
        let counts = row.counts.get_or_insert_default();
        counts.reads = sum.get(Quantity::Reads);
        counts.writes = sum.get(Quantity::Writes);
        counts.lists = sum.get(Quantity::Lists);
        counts.deletes = sum.get(Quantity::Deletes);
        counts.compute_micros = sum.get(Quantity::ComputeMicros);
        counts.cpu_micros = sum.get(Quantity::CpuMicros);
        counts.size_micros = sum.get(Quantity::SizeMicros);
        reading.rows.push(row);
    }
    reading
}
