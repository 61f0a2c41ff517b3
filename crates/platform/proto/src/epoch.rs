//! The epoch in which a controller knows a timeline, as gRPC metadata of a request to delete it.

use lakebed_types::Epoch;
use tonic::{Request, Status};

use crate::metadata::EPOCH;

/// A request about a timeline of this epoch.
pub fn request<T>(message: T, epoch: Epoch) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(EPOCH, epoch.get().into());
    request
}

/// The epoch that a request names. Earlier releases name none, and know only the original one.
pub fn of<T>(request: &Request<T>) -> Result<Epoch, Status> {
    let Some(value) = request.metadata().get(EPOCH) else {
        return Ok(Epoch::ORIGINAL);
    };
    let number = value.to_str().ok().and_then(|text| text.parse().ok());
    number
        .map(Epoch::new)
        .ok_or_else(|| Status::invalid_argument(format!("{EPOCH} is not a number")))
}
