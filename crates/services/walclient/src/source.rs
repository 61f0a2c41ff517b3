//! The servers of a source, and which of them is its primary.

use std::fmt;
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lakebed_pgtls::connection::{Connection, ConnectionError};
use lakebed_pgwire::{Hosts, Target};

use crate::server::Server;

/// How long the other hosts may take once one has responded as a primary.
const OTHER_HOSTS: Duration = Duration::from_secs(1);

/// A server is in recovery, as all are during a switchover.
#[derive(Debug, thiserror::Error)]
#[error("the server is itself a standby: connect to its primary")]
pub struct Standby;

/// One server of a source.
#[derive(Clone, Debug)]
pub struct Address {
    pub target: Target,
    pub options: Option<String>,
}

impl Address {
    /// Logs in as a standby of this name.
    pub async fn open(&self, name: &str) -> Result<Connection, ConnectionError> {
        // Postgres ignores the database, but a gateway may route by it.
        let database = self.target.options.database.as_deref();
        self.log_in(name, database, Some("true")).await
    }

    /// Logs in to an ordinary session.
    pub async fn open_sql(&self, name: &str, database: &str) -> Result<Connection, ConnectionError> {
        self.log_in(name, Some(database), None).await
    }

    async fn log_in(
        &self,
        name: &str,
        database: Option<&str>,
        replication: Option<&str>,
    ) -> Result<Connection, ConnectionError> {
        let all = [
            ("application_name", Some(name)),
            ("database", database),
            ("replication", replication),
            ("options", self.options.as_deref()),
        ];
        let given: Vec<_> = all
            .iter()
            .filter_map(|&(key, value)| Some((key, value?)))
            .collect();
        Connection::open(
            &self.target,
            crate::environment::password(&self.target).as_deref(),
            &given,
        )
        .await
    }

    /// As [`Address::open`], and identifies the server.
    pub async fn connect(&self, name: &str) -> anyhow::Result<(Connection, Server)> {
        let connected = async {
            let mut connection = self.open(name).await?;
            let server = Server::look(&mut connection).await?;
            anyhow::Ok((connection, server))
        };
        connected.await.with_context(|| self.target.to_string())
    }
}

/// A primary and its standbys, in any order.
#[derive(Clone, Debug)]
pub struct Source(Vec<Address>);

impl Source {
    pub fn addresses(&self) -> &[Address] {
        &self.0
    }

    /// Connects to the primary. A former primary may run again after a failover, so the highest WAL timeline wins.
    pub async fn primary(&self, name: &str) -> anyhow::Result<(Connection, Server, Address)> {
        let mut attempts = FuturesUnordered::new();
        for address in &self.0 {
            attempts.push(async move { (address, address.connect(name).await) });
        }
        let (mut primaries, mut errors, mut timeout) = (Vec::new(), Vec::new(), Duration::MAX);
        while let Ok(Some((address, result))) = tokio::time::timeout(timeout, attempts.next()).await {
            match result {
                Ok((_, server)) if server.is_standby => {
                    errors.push(anyhow::Error::new(Standby).context(address.target.to_string()))
                }
                Ok((connection, server)) => {
                    primaries.push((connection, server, address.clone()));
                    timeout = OTHER_HOSTS;
                }
                Err(error) => errors.push(error),
            }
        }
        if let Some(newest) = primaries
            .into_iter()
            .max_by_key(|(_, server, _)| (server.format.timeline, server.flush))
        {
            return Ok(newest);
        }
        // The last one keeps its type.
        errors.sort_by_key(|error| (is_setup(error), !error.is::<Standby>()));
        let cause = errors.pop().context("the source has no host")?;
        Err(errors
            .iter()
            .fold(cause, |cause, other| cause.context(format!("{other:#}; also"))))
    }
}

impl From<Hosts> for Source {
    fn from(hosts: Hosts) -> Source {
        let address = |target: &Target| Address {
            target: target.clone(),
            options: hosts.options().map(str::to_owned),
        };
        Source(hosts.targets().iter().map(address).collect())
    }
}

impl From<Target> for Source {
    fn from(target: Target) -> Source {
        Source(vec![Address {
            target,
            options: None,
        }])
    }
}

impl fmt::Display for Source {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let targets: Vec<_> = self.0.iter().map(|address| address.target.to_string()).collect();
        out.write_str(&targets.join(", "))
    }
}

/// Whether the connection string or the server's configuration has to change.
pub fn is_setup(error: &anyhow::Error) -> bool {
    error
        .chain()
        .any(|cause| cause.downcast_ref().is_some_and(ConnectionError::is_setup))
}
