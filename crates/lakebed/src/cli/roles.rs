//! Arguments of `lakebed gateway` and `lakebed agent`.

use std::path::PathBuf;

use clap::Args;
use lakebed_input as input;

use super::RoleArgs;

#[derive(Debug, Args)]
pub struct GatewayArgs {
    #[command(flatten)]
    pub role: RoleArgs,
    /// Private directory for this gateway's control sockets and `gateway.pid`. A reload needs it.
    #[arg(long, value_name = "DIR", env = "LAKEBED_RUNTIME_DIR")]
    pub runtime_dir: Option<PathBuf>,
    /// Take over the ports of the running gateway, which keeps its sessions until they end.
    #[arg(long, requires = "runtime_dir", conflicts_with = "check")]
    pub take_over: bool,
    /// As --take-over, but in the background: return once the new process serves, or fail.
    #[arg(long, requires = "runtime_dir", conflicts_with_all = ["check", "take_over", "stop_with_parent"])]
    pub reload: bool,
    /// At a stop, fail /readyz and close each session between transactions, for at most this long.
    #[arg(long, default_value = "0", value_name = "DURATION", value_parser = input::seconds, env = "LAKEBED_DRAIN_ON_STOP")]
    pub drain_on_stop: u64,
    /// Accept logins for this long into --drain-on-stop, so that load balancers notice; at most half of it. Default: a
    /// sixth, from 10s to 150s.
    #[arg(long, value_name = "DURATION", value_parser = input::seconds, env = "LAKEBED_STOP_NOTICE")]
    pub stop_notice: Option<u64>,
}

#[derive(Debug, Args)]
pub struct AgentArgs {
    #[command(flatten)]
    pub role: RoleArgs,
    /// At a stop, first hand the running endpoints over to other agents, for at most this long.
    #[arg(long, default_value = "0", value_name = "DURATION", value_parser = input::seconds, env = "LAKEBED_DRAIN_ON_STOP")]
    pub drain_on_stop: u64,
}
