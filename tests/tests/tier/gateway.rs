//! The gateway in front of stock Postgres. Controller and agent are scripted, so that each race happens on demand.

mod agent;
mod connecting;
mod idle;
mod logins;
mod rig;
