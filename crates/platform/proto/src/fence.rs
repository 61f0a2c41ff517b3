//! [Fencing tokens](lakebed_types::fence) as gRPC metadata. Earlier releases neither send nor check them.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, PoisonError};

use lakebed_types::fence::{Fence, FencingToken};
use tonic::metadata::MetadataMap;
use tonic::{IntoRequest, Request, Status};

use crate::metadata::FENCING_TOKEN;

/// A request with a token.
pub fn request<T>(message: impl IntoRequest<T>, token: FencingToken) -> Request<T> {
    let mut request = message.into_request();
    write(request.metadata_mut(), token);
    request
}

/// The token that a node has issued instead of executing a call.
pub fn issued(status: &Status) -> Option<FencingToken> {
    read(status.metadata()).ok()?
}

fn write(metadata: &mut MetadataMap, token: FencingToken) {
    metadata.insert(
        FENCING_TOKEN,
        token.to_string().parse().expect("digits and a hyphen"),
    );
}

fn read(metadata: &MetadataMap) -> Result<Option<FencingToken>, Status> {
    let Some(value) = metadata.get(FENCING_TOKEN) else {
        return Ok(None);
    };
    let token = value.to_str().ok().and_then(|text| text.parse().ok());
    token
        .map(Some)
        .ok_or_else(|| Status::invalid_argument(format!("{FENCING_TOKEN} is malformed")))
}

/// The fence of a service. Clones share it.
#[derive(Clone, Debug)]
pub struct SharedFence(Arc<Mutex<Fence>>);

impl Default for SharedFence {
    fn default() -> SharedFence {
        SharedFence(Arc::new(Mutex::new(Fence::new(RandomState::new().hash_one(())))))
    }
}

impl SharedFence {
    /// Takes a request's token, to be checked later.
    pub fn admission<T>(&self, request: &Request<T>) -> Result<Admission, Status> {
        Ok(Admission(
            read(request.metadata())?.map(|token| (self.clone(), token)),
        ))
    }
}

/// A pending check of a token. The default is that of a call without one, which passes.
#[derive(Debug, Default)]
#[must_use]
pub struct Admission(Option<(SharedFence, FencingToken)>);

impl Admission {
    /// See [`Fence::admit`].
    pub fn check(self) -> Result<(), Status> {
        let Some((fence, token)) = self.0 else {
            return Ok(());
        };
        let admitted = fence
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .admit(token);
        admitted.map_err(|issued| {
            let mut status = Status::aborted("the call's fencing token is not current");
            write(status.metadata_mut(), issued);
            status
        })
    }
}
