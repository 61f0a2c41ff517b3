//! What all parts of the shim use. It depends on none of them.

pub(crate) mod environment;
pub(crate) mod errno;
pub(crate) mod log;
pub(crate) mod real;
pub(crate) mod text;
