//! Arguments of `lakebed up`, `down` and `logs`. The usage text of `./run` lists the options of `up` too.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;

use super::{Given, ServerArgs};

#[derive(Debug, Args)]
pub struct UpArgs {
    /// Data directory. Default: LAKEBED_DIR; /var/lib/lakebed for root; ./lakebed-data if it exists; otherwise
    /// ~/.local/share/lakebed.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Return once Postgres is ready, and keep running in the background until `lakebed down`.
    #[arg(long, short)]
    pub detach: bool,
    /// This is the background process of --detach.
    #[arg(long, hide = true)]
    pub detached: bool,
    /// Address that serves all branches. Default: 127.0.0.1 and the previous port, at first 56432.
    ///
    /// Without --public, an address other than loopback needs a password for `main` in LAKEBED_PASSWORD, and then admits no client without one.
    #[arg(long, value_parser = address, value_name = "[IP:]PORT", conflicts_with_all = ["pg_port", "gateway_port"])]
    pub listen: Option<Listen>,
    /// Serve other hosts, which know this one by this DNS name or IP address. Later starts reuse it, until `--public none`.
    ///
    /// The gateway, console and HTTP API then listen on all addresses, or that of --listen, and require TLS and a password or token.
    #[arg(long, value_name = "HOST", conflicts_with = "pg_port")]
    pub public: Option<String>,
    /// Certificate for the host of --public, with its chain, in PEM. It is reloaded when it changes. Default: one from the
    /// directory's own CA.
    #[arg(long, value_name = "FILE", requires_all = ["public", "tls_key"])]
    pub tls_certificate: Option<PathBuf>,
    /// Private key of --tls-certificate, in PEM.
    #[arg(long, value_name = "FILE", requires = "tls_certificate")]
    pub tls_key: Option<PathBuf>,
    /// Keep layers, WAL and the controller's backup in this bucket: s3://, gs:// or az://. Fixed at the first start.
    #[arg(long, value_name = "URL")]
    pub store: Option<String>,
    /// Port of the web console and HTTP API. Default: the previous one; at first 56480, or without --public a free one if there is
    /// --listen or another --pg-port.
    #[arg(long, value_name = "PORT")]
    pub console_port: Option<u16>,
    /// Keep the Postgres of `main` running on this port, and print a connection string that bypasses the gateway.
    #[arg(long, value_name = "PORT")]
    pub pg_port: Option<u16>,
    /// Port of the gateway, for use with --pg-port.
    #[arg(long, value_name = "PORT")]
    pub gateway_port: Option<u16>,
    /// Number of controllers: 1, 3 or 5. A higher number at a later start adds controllers.
    #[arg(long, default_value_t = 1, value_parser = odd_up_to_five, value_name = "N")]
    pub controllers: u8,
    /// Number of safekeepers, 1 to 9. The default applies only to a new directory.
    ///
    /// A higher number at a later start adds empty safekeepers for use with `lakebed safekeeper change`.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9), value_name = "N")]
    pub safekeepers: u8,
    /// Number of shards, 1 to 16, each with its own pageserver. Fixed at the first start.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=16), value_name = "N")]
    pub shards: u8,
    /// Encrypt the default tenant under this key: file:///PATH, vault://MOUNT/KEY or aws-kms://KEY.
    ///
    /// Later starts do not need it. Existing data is encrypted in the background.
    #[arg(long, value_name = "URI")]
    pub encryption_key: Option<String>,
    /// Also run a lake worker, for exports, synced tables and masked copies. Needs the program lakebed-lake.
    #[arg(long)]
    pub lake: bool,
    /// Limit on the cached pages that stay on disk for stopped computes, so that their next start is warm. 0 keeps none.
    /// Default: a quarter of the space that they could take.
    #[arg(long, value_parser = lakebed_input::bytes, value_name = "SIZE")]
    pub kept_files: Option<u64>,
    /// Minimum time for which WAL is kept. A tenant's retention period keeps it longer. Default: 1h.
    #[arg(long, value_parser = lakebed_input::seconds, value_name = "DURATION")]
    pub wal_retention: Option<u64>,
    /// Do not reuse --lake, --kept-files, --wal-retention, --local-cache and --encrypt-scratch of the last start. With --public,
    /// also forget its certificate and the IP address of --listen.
    #[arg(long)]
    pub forget_options: bool,
    #[command(flatten)]
    pub server: ServerArgs,
    #[arg(skip)]
    pub given: Given,
}

#[derive(Debug, Args)]
pub struct DownArgs {
    /// Data directory of `lakebed up`. Default: as for that command.
    #[arg(long)]
    pub dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct LogsArgs {
    /// A branch or an endpoint. With `lakebed up` also a service such as `up`, `pageserver` or `safekeeper-2`, and by default all.
    pub source: Option<String>,
    /// Keep printing new lines.
    #[arg(long, short)]
    pub follow: bool,
    /// Number of lines from the end of each log.
    #[arg(long, short = 'n', default_value_t = 20, value_name = "N")]
    pub tail: usize,
    /// Print all that Postgres has logged since this time.
    #[arg(long, value_name = "TIME", value_parser = lakebed_input::unix_micros, requires = "source", conflicts_with = "tail")]
    pub since: Option<i64>,
    #[command(flatten)]
    pub client: super::ClientArgs,
    #[arg(skip)]
    pub given: Given,
}

#[derive(Clone, Copy, Debug)]
pub struct Listen {
    pub ip: Option<IpAddr>,
    pub port: u16,
}

fn address(text: &str) -> Result<Listen, &'static str> {
    let whole = text.parse().map(|it: SocketAddr| (Some(it.ip()), it.port()));
    whole
        .or_else(|_| text.parse().map(|port| (None, port)))
        .map(|(ip, port)| Listen { ip, port })
        .map_err(|_| "expected a port, or an IP address and a port such as 0.0.0.0:5432")
}

fn odd_up_to_five(text: &str) -> Result<u8, &'static str> {
    text.parse()
        .ok()
        .filter(|count| [1, 3, 5].contains(count))
        .ok_or("expected 1, 3 or 5")
}
