//! `lakebed logs` for an endpoint: the log of its Postgres, which the controllers collect from the agents.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use lakebed_input::rfc3339;
use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_logs_client::EndpointLogsClient;
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;

use super::{channel, controller, endpoint, told};
use crate::cli::{ClientArgs, LogsArgs};
use crate::output::failure;

const POLL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Prints a line. `details` is an object with the further fields of the JSON form.
pub fn print_line(source: &str, line: &str, details: Option<Value>) {
    match details {
        Some(mut row) => {
            (row["source"], row["line"]) = (json!(source), json!(line));
            println!("{row}");
        }
        // Postgres logs its clients' text, which must not control the terminal.
        None => println!(
            "{source:<12} | {}",
            line.replace(|c: char| c.is_control() && c != '\t', "\u{fffd}")
        ),
    }
}

/// Prints an endpoint's log.
pub struct EndpointLog {
    tier: ClientArgs,
    client: Option<EndpointLogsClient<Channel>>,
    source: String,
    as_json: bool,
    /// For the lines after those that were printed.
    next: v1::EndpointLogRequest,
    warned: BTreeSet<String>,
}

impl EndpointLog {
    /// `source` is a branch, or else an endpoint.
    pub async fn find(tier: &ClientArgs, source: &str, as_json: bool) -> anyhow::Result<EndpointLog> {
        let found = match endpoint::primary(tier, source).await {
            Err(_) if !source.contains('/') => {
                endpoint::get(&mut controller(tier).await?.1, source, tier).await?
            }
            found => found?,
        };
        let mut next = v1::EndpointLogRequest::default();
        next.endpoint = found.name;
        Ok(EndpointLog {
            tier: tier.clone(),
            client: None,
            source: source.to_owned(),
            as_json,
            next,
            warned: BTreeSet::new(),
        })
    }

    /// Reads a page, and moves the request past it.
    async fn read(&mut self, request: &mut v1::EndpointLogRequest) -> anyhow::Result<v1::LogPage> {
        let page = loop {
            let (mut client, is_new) = match self.client.take() {
                Some(client) => (client, false),
                None => (EndpointLogsClient::new(channel(&self.tier).await?), true),
            };
            let mut timed = tonic::Request::new(request.clone());
            timed.set_timeout(TIMEOUT);
            match client.read_endpoint_log(timed).await {
                Ok(page) => {
                    self.client = Some(client);
                    break page.into_inner();
                }
                // Its controller may have stopped.
                Err(_) if !is_new => {}
                Err(status) if status.code() == Code::Unimplemented => {
                    return Err(failure(
                        status.code(),
                        "the controllers are too old to serve logs; upgrade them",
                    ));
                }
                Err(status) => return Err(told(status)),
            }
        };
        for warning in page
            .warnings
            .iter()
            .filter(|warning| self.warned.insert((*warning).clone()))
        {
            eprintln!("warning: {warning}");
        }
        request.positions.extend(
            page.blocks
                .iter()
                .map(|block| (block.agent.clone(), block.unix_micros)),
        );
        Ok(page)
    }

    /// Prints the lines that `--since` or `--tail` selects. Returns false if `--tail` finds an empty log.
    pub async fn print_history(&mut self, args: &LogsArgs) -> anyhow::Result<bool> {
        if let Some(since) = args.since {
            self.next.from_unix_micros = since;
            return self.print_new().await.map(|()| true);
        }
        let mut request = self.next.clone();
        (request.backward, request.from_unix_micros) = (true, i64::MAX);
        let (mut blocks, mut lines, mut newest) = (Vec::new(), 0, HashMap::new());
        loop {
            let page = self.read(&mut request).await?;
            for block in page.blocks {
                newest.entry(block.agent.clone()).or_insert(block.unix_micros);
                self.next.from_unix_micros = block.unix_micros;
                lines += block.text.split_terminator('\n').count();
                blocks.push(block);
            }
            if !page.more || lines >= args.tail {
                break;
            }
        }
        self.next.positions = newest;
        blocks.reverse();
        self.print(&blocks, lines.saturating_sub(args.tail));
        Ok(lines > 0)
    }

    /// Prints the lines since the last call.
    pub async fn print_new(&mut self) -> anyhow::Result<()> {
        loop {
            let mut request = self.next.clone();
            let page = self.read(&mut request).await?;
            self.next = request;
            self.print(&page.blocks, 0);
            if !page.more {
                self.next.following = !self.next.positions.is_empty();
                return Ok(());
            }
        }
    }

    fn print(&self, blocks: &[v1::LogBlock], skipped: usize) {
        let lines = blocks
            .iter()
            .flat_map(|block| block.text.split_terminator('\n').map(move |line| (block, line)));
        for (block, line) in lines.skip(skipped) {
            let details = || json!({ "agent": block.agent, "file": block.file, "time": rfc3339::format(block.unix_micros) });
            print_line(&self.source, line, self.as_json.then(details));
        }
    }
}

/// Prints the log of a branch or endpoint.
pub async fn run(args: &LogsArgs, source: &str, as_json: bool) -> anyhow::Result<()> {
    let mut log = EndpointLog::find(&args.client, source, as_json).await?;
    log.print_history(args).await?;
    if !args.follow {
        return Ok(());
    }
    loop {
        tokio::time::sleep(POLL).await;
        log.print_new().await?;
    }
}
