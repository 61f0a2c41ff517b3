//! The framed streams of [`lakebed_transport::stream`], and the client for pages.

pub mod packed;
pub mod pages;

pub use lakebed_transport::stream::*;
