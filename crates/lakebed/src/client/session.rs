//! `lakebed connection-string` and `lakebed psql`.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, anyhow, ensure};
use lakebed_control_client::endpoint::Login;
use lakebed_control_client::policies::no_readers;
use lakebed_pghost::installed;
use lakebed_placement::endpoint::POOLER_SUFFIX;
use lakebed_proto::v1;
use serde_json::json;
use tonic::Code;

use super::endpoint::{self, NO_GATEWAY};
use super::own_branch::User;
use super::{controller, past, told};
use crate::cli::{ClientArgs, PsqlArgs, SessionArgs};
use crate::output::{failure, invalid};
use crate::portable::connection_string;

/// The selected endpoint, under the name of its readers or its pool if those are selected.
async fn find(args: &SessionArgs) -> anyhow::Result<(v1::EndpointInfo, User)> {
    let (mut found, names_pool) = match &args.endpoint {
        Some(given) => {
            let name = endpoint::name_of(&args.client, given).await?;
            let plain = name.strip_suffix(POOLER_SUFFIX).unwrap_or(&name);
            let (_, mut controller) = controller(&args.client).await?;
            (
                endpoint::get(&mut controller, plain, &args.client).await?,
                plain != name,
            )
        }
        None => (endpoint::primary(&args.client, &args.branch).await?, false),
    };
    let user = User::of(&args.client, &found, args.role.as_deref()).await?;
    let name = found.name.clone();
    if args.read_only {
        let policies = endpoint::policies_of(&args.client, std::slice::from_ref(&found)).await?;
        found = policies
            .read_only(&found)
            .ok_or_else(|| told(no_readers(&name)))?;
    }
    if args.pooled || names_pool {
        if found
            .options
            .as_ref()
            .is_none_or(|options| options.pool_size == 0)
        {
            return Err(failure(
                Code::FailedPrecondition,
                format!(
                    "endpoint {name} has no pool: add one with `lakebed endpoint update {name} --pool-size 20`"
                ),
            ));
        }
        found.name += POOLER_SUFFIX;
    }
    Ok((found, user))
}

fn url(endpoint: &v1::EndpointInfo, user: &User, args: &SessionArgs) -> anyhow::Result<String> {
    let login = Login {
        database: &args.database,
        ..user.login(endpoint)
    };
    connection_string(endpoint, login).ok_or_else(|| failure(Code::Unavailable, NO_GATEWAY))
}

/// Prints a connection string and nothing else.
pub async fn print(args: SessionArgs, as_json: bool) -> anyhow::Result<()> {
    // libpq would replace an empty name by its own default.
    ensure!(
        args.role.as_deref() != Some("") && !args.database.is_empty(),
        invalid("--role and --database must not be empty")
    );
    let (endpoint, user) = find(&args).await?;
    let connection = url(&endpoint, &user, &args)?;
    match as_json {
        true => println!("{}", json!({ "connection": connection })),
        false => println!("{connection}"),
    }
    Ok(())
}

/// Prints only the string of a new branch. Without one it fails, because psql reads an empty string as its default server.
pub async fn print_for_new(client: &ClientArgs, branch: &v1::BranchInfo) -> anyhow::Result<()> {
    let name = format!("{}/{}", branch.tenant_name, branch.name);
    let connection = async {
        let endpoint = endpoint::primary(client, &name).await?;
        let user = User::of(client, &endpoint, None).await?;
        connection_string(&endpoint, user.login(&endpoint))
            .ok_or_else(|| failure(Code::Unavailable, NO_GATEWAY))
    };
    let connection = connection
        .await
        .with_context(|| format!("branch {name} is created, but its connection string is unknown"))?;
    println!("{connection}");
    Ok(())
}

/// Runs psql. Without `--at`, it replaces this process.
pub async fn psql(args: PsqlArgs) -> anyhow::Result<()> {
    match &args.at {
        None => {
            let (endpoint, user) = find(&args.session).await?;
            launch(&endpoint, user, &args, |mut psql| Err(psql.exec()))
        }
        Some(at) => {
            let spawn = |psql| tokio::process::Command::from(psql).spawn();
            past::session(&args.session, at, |endpoint| {
                launch(
                    endpoint,
                    User::named(endpoint, args.session.role.as_deref()),
                    &args,
                    spawn,
                )
            })
            .await
        }
    }
}

/// Finds psql, and starts it on an endpoint with `start`.
fn launch<T>(
    endpoint: &v1::EndpointInfo,
    mut user: User,
    args: &PsqlArgs,
    start: impl Fn(Command) -> io::Result<T>,
) -> anyhow::Result<T> {
    let (arguments, args) = (&args.arguments, &args.session);
    let (password, connection) = (user.password.take(), url(endpoint, &user, args)?);
    let gateway = endpoint.gateway.as_ref().context(NO_GATEWAY)?;
    let (host, port) = gateway
        .public_address
        .rsplit_once(':')
        .context("the gateway's address has no port")?;
    let options = format!(
        "{} -c lakebed.endpoint={}",
        std::env::var("PGOPTIONS").unwrap_or_default(),
        endpoint.name
    );
    // In the environment, so that psql's own -d and -U override them and still reach the endpoint.
    let run = |program: &std::path::Path| {
        let mut psql = Command::new(program);
        psql.env_remove("PGHOSTADDR")
            .env_remove("PGSERVICE")
            .env("PGHOST", host.trim_matches(['[', ']']));
        if gateway.tls && !gateway.domain.is_empty() {
            psql.env("PGHOST", format!("{}.{}", endpoint.name, gateway.domain));
            psql.env(
                "PGSSLMODE",
                std::env::var_os("PGSSLMODE").unwrap_or("require".into()),
            );
        }
        psql.env("PGPORT", port)
            .env("PGOPTIONS", &options)
            .env("PGDATABASE", &args.database);
        psql.env("PGUSER", &user.role)
            .envs(password.iter().map(|it| ("PGPASSWORD", it)))
            .args(arguments);
        start(psql)
    };
    let started = match run("psql".as_ref()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => run(&installed::default().join("psql")),
        started => started,
    };
    started.map_err(|error| anyhow!("cannot run psql ({error}); install it, or connect to {connection}"))
}
