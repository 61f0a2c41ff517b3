//! `lakebed endpoint sessions`.

use lakebed_input::rfc3339;
use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_sessions_client::EndpointSessionsClient;
use serde_json::{Value, json};

use super::{channel, table, too_old};
use crate::cli::EndpointTarget;
use crate::output;

pub async fn list(target: EndpointTarget, pid: Option<u32>, as_json: bool) -> anyhow::Result<()> {
    let mut query = v1::SessionQuery::default();
    (query.endpoint, query.pid) = (target.name, pid.unwrap_or_default());
    let mut client = EndpointSessionsClient::new(channel(&target.client).await?);
    let listed = client
        .list_sessions(query)
        .await
        .map_err(|status| too_old("to list sessions", status))?
        .into_inner();
    match as_json {
        true => output::list(listed.sessions.iter().map(json_of)),
        false => print_table(listed.sessions),
    }
    if listed.omitted > 0 {
        eprintln!("{} more are not shown; select one with --pid", listed.omitted);
    }
    if listed.silent_gateways > 0 {
        eprintln!(
            "warning: sessions may be missing, because {} of the gateways did not respond",
            listed.silent_gateways
        );
    }
    Ok(())
}

fn backend(session: &v1::ClientSession) -> Option<u32> {
    (session.pid != 0).then_some(session.pid)
}

fn json_of(session: &v1::ClientSession) -> Value {
    json!({
        "pid": backend(session),
        "client_address": session.client_address,
        "client_port": session.client_port,
        "role": session.role,
        "database": session.database,
        "pooled": session.pooled,
        "tls": session.tls,
        "started_at": rfc3339::format(session.start_unix_micros),
        "gateway": session.gateway,
    })
}

fn print_table(sessions: Vec<v1::ClientSession>) {
    let mut out = table(&[
        "PID", "CLIENT", "PORT", "ROLE", "DATABASE", "MODE", "GATEWAY", "STARTED",
    ]);
    for session in sessions {
        out.add_row([
            backend(&session).map_or("-".to_owned(), |pid| pid.to_string()),
            session.client_address,
            session.client_port.to_string(),
            session.role.escape_debug().to_string(),
            session.database.escape_debug().to_string(),
            if session.pooled { "pooled" } else { "direct" }.to_owned(),
            session.gateway,
            rfc3339::format(session.start_unix_micros),
        ]);
    }
    println!("{out}");
}
