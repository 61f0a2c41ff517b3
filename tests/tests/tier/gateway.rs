//! The gateway in front of stock Postgres. Controller and agent are scripted, so that each race happens on demand.
//! `pooling`, `differential`, `handover` and `suites` use a whole cluster instead.

mod access_rules;
mod agent;
mod builds;
mod connecting;
mod differential;
mod handover;
mod idle;
mod logins;
mod pool_events;
mod pool_sharing;
pub mod pooling;
mod recovery;
mod reload;
mod rig;
mod suites;
