//! `lakebed login`, `lakebed logout` and `lakebed context`.

use std::path::absolute;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use lakebed_control_client::lookup;
use serde_json::{Value, json};
use tonic::Code;

use super::{addresses, controller, reply, status, table};
use crate::cli::{ClientArgs, ContextCommand, LoginArgs, LogoutArgs};
use crate::connection::Connection;
use crate::context::{Context, Contexts, Environment, LOCAL};
use crate::output::{self, failure, invalid};

const MAX_TOKEN_BYTES: usize = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Checks a context against its cluster, saves it and makes it the current one.
pub async fn login(args: LoginArgs, as_json: bool) -> anyhow::Result<()> {
    let name = args.name.to_string();
    ensure!(
        name != LOCAL,
        invalid("context `local` is built in: choose another --name")
    );
    if let Some(url) = &args.url {
        let connection: Connection = url.parse().map_err(invalid)?;
        ensure!(
            connection.branch.is_none(),
            invalid("a context has no default branch: end the address after the tenant")
        );
    }
    let context = Context {
        connect: args.url,
        dir: args.dir.map(absolute).transpose()?,
        credentials: args.credentials.map(absolute).transpose()?,
        token: args.with_token.then(read_token).transpose()?,
    };
    tokio::time::timeout(TIMEOUT, check(&context.enter(&name)?))
        .await
        .unwrap_or_else(|_| Err(failure(Code::DeadlineExceeded, "the controllers did not respond")))
        .context("cannot log in, so nothing was saved")?;
    Contexts::update(|saved| {
        // Scripts that name the context would go to another cluster.
        let previous = saved.contexts.insert(name.clone(), context.clone());
        if let Some(other) = previous
            .map(|old| old.target())
            .filter(|old| *old != context.target())
        {
            return Err(failure(
                Code::AlreadyExists,
                format!("context {name} is {other}: choose another --name, or run `lakebed logout {name}`"),
            ));
        }
        saved.current = Some(name.clone());
        Ok(())
    })?;
    report_current(&name, &context, as_json);
    Ok(())
}

async fn check(client: &ClientArgs) -> anyhow::Result<()> {
    let (_, mut controller) = controller(client).await?;
    status::get(&mut controller).await?;
    if let Some(tenant) = addresses(client)?.1.filter(|_| client.connect.is_some()) {
        reply(lookup::tenant(&mut controller, &tenant).await)?;
    }
    Ok(())
}

fn read_token() -> anyhow::Result<String> {
    let line = super::secret::read("token", MAX_TOKEN_BYTES)?;
    let token = line.trim();
    ensure!(
        token.split('.').count() == 3
            && token
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)),
        invalid("standard input is not a token, so nothing was saved; `lakebed token create` prints one")
    );
    Ok(token.to_owned())
}

/// Deletes a context.
pub fn logout(args: LogoutArgs, as_json: bool) -> anyhow::Result<()> {
    let (name, removed, current) = Contexts::update(|saved| {
        let name = args
            .name
            .or(Environment::read().context)
            .or(saved.current.clone());
        let name = name
            .filter(|name| name != LOCAL)
            .ok_or_else(|| invalid("context `local` is built in: name a saved context"))?;
        let removed = saved.get(&name)?;
        saved.contexts.remove(&name);
        saved.current.take_if(|current| *current == name);
        Ok((name, removed, saved.current.clone()))
    })?;
    if as_json {
        println!("{}", json!({ "deleted": name }));
    }
    eprintln!(
        "context {name} is deleted; the current context is {}",
        current.as_deref().unwrap_or(LOCAL)
    );
    if removed.token.is_some() {
        eprintln!("its token stays valid until it expires, or until `lakebed token revoke`");
    }
    Ok(())
}

/// Runs a subcommand of `lakebed context`.
pub fn context(command: ContextCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        ContextCommand::Use { name } => {
            let context = Contexts::update(|saved| {
                saved.current = (name != LOCAL).then(|| name.clone());
                saved.get(&name)
            })?;
            report_current(&name, &context, as_json);
        }
        ContextCommand::List => {
            let Contexts {
                current,
                mut contexts,
            } = Contexts::load()?;
            let current = current.as_deref().unwrap_or(LOCAL);
            contexts.insert(LOCAL.to_owned(), Context::default());
            if as_json {
                output::list(
                    contexts
                        .iter()
                        .map(|(name, context)| json_of(name, context, name == current)),
                );
            } else {
                let mut out = table(&["CURRENT", "NAME", "CLUSTER"]);
                for (name, context) in &contexts {
                    out.add_row([if name == current { "*" } else { "" }, name, &context.target()]);
                }
                println!("{out}");
            }
            warn_if_overridden();
        }
    }
    Ok(())
}

fn json_of(name: &str, context: &Context, is_current: bool) -> Value {
    json!({
        "name": name,
        "current": is_current,
        "connect": context.connect,
        "dir": context.dir,
        "credentials": context.credentials,
        "has_token": context.token.is_some(),
    })
}

fn report_current(name: &str, context: &Context, as_json: bool) {
    match as_json {
        true => println!("{}", json_of(name, context, true)),
        false => eprintln!("the current context is {name} ({})", context.target()),
    }
    warn_if_overridden();
}

fn warn_if_overridden() {
    let Environment {
        dir,
        connect,
        context,
        ..
    } = Environment::read();
    for (variable, value) in [
        ("LAKEBED_CONNECT", connect),
        ("LAKEBED_CONTEXT", context),
        ("LAKEBED_DIR", dir),
    ] {
        if value.is_some() {
            eprintln!("warning: {variable} is set, and overrides the current context");
        }
    }
}
