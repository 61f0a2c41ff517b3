//! `lakebed token`.

use lakebed_agent::layout;
use lakebed_control_client::tokens::create_with_notices;
use lakebed_controller::http::shapes;
use lakebed_input::rfc3339;
use lakebed_proto::v1;
use lakebed_transport::Security;
use serde_json::{Value, json};

use super::{controller, reply, table};
use crate::cli::{ClientArgs, TokenCommand};
use crate::output;

/// The role of a branch token.
const BRANCHES: &str = "branches";

/// Runs one subcommand.
pub async fn run(command: TokenCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        TokenCommand::Create {
            name,
            role,
            scope,
            ttl,
            login,
            branch_ttl,
            branches,
            computes,
            client,
        } => {
            let scope = scope.unwrap_or_default();
            let (tenant, branch) = scope.split_once('/').unwrap_or((&scope, ""));
            anyhow::ensure!(
                !scope.contains('/') || !tenant.is_empty() && !branch.is_empty(),
                output::invalid("--for must be TENANT or TENANT/BRANCH")
            );
            let request = v1::CreateTokenRequest {
                name,
                role,
                tenant: tenant.to_owned(),
                branch: branch.to_owned(),
                ttl_seconds: ttl.into(),
            };
            let mut terms = v1::CreateBranchTokenRequest::default();
            (terms.login, terms.branch_ttl_seconds) = (login, branch_ttl.map(u64::from));
            [terms.branches, terms.computes] =
                [branches, computes].map(|limit| limit.map(|it| v1::NewLimit { value: it.some() }));
            let created = create_with_notices(super::channel(&client).await?, request, terms);
            let created = created.await.map_err(super::refused)?;
            let (notices, created) = (lakebed_controller::notices::of(&created), created.into_inner());
            for notice in &notices {
                eprintln!("notice: {notice}");
            }
            let info = created.info.unwrap_or_default();
            let variables = variables(&client, &info);
            if as_json {
                let mut line = to_json(&info);
                line["token"] = created.token.into();
                line["notices"] = notices.into();
                line["variables"] = variables.into_iter().collect();
                println!("{line}");
            } else {
                println!("{}", created.token);
                eprintln!(
                    "token {} is valid for {} until {}",
                    info.id,
                    scope_text(&info),
                    rfc3339::format(info.expires_unix_micros)
                );
                if info.role == BRANCHES {
                    eprintln!("\nGive CI that token as the secret LAKEBED_TOKEN, and these variables:\n");
                    for (name, value) in variables {
                        eprintln!("export {name}={value}");
                    }
                }
            }
        }
        TokenCommand::List { client } => {
            let listed = controller(&client)
                .await?
                .1
                .list_tokens(v1::ListTokensRequest {})
                .await;
            let mut tokens = reply(listed)?.tokens;
            tokens.sort_by_key(|token| (token.name.clone(), token.expires_unix_micros));
            list(&tokens, as_json);
        }
        TokenCommand::Revoke { id, client } => {
            let (_, mut client) = controller(&client).await?;
            let listed = client.list_tokens(v1::ListTokensRequest {}).await;
            // The revocation reports, and records, whatever keeps this caller from listing.
            let id = find(
                &listed
                    .map(|listed| listed.into_inner().tokens)
                    .unwrap_or_default(),
                id,
            )?;
            let info = reply(client.revoke_token(v1::RevokeTokenRequest { id }).await)?;
            match as_json {
                true => println!("{}", to_json(&info)),
                false => eprintln!("token {} of {} is revoked", info.id, info.name),
            }
        }
        TokenCommand::RotateKey { revoke, client } => {
            let rotated = controller(&client)
                .await?
                .1
                .rotate_token_key(v1::RotateTokenKeyRequest { revoke })
                .await;
            let key = reply(rotated)?.key;
            match as_json {
                true => output::one(json!({ "id": key }), json!({ "key": key, "revoked": revoke })),
                false => eprintln!(
                    "new tokens are signed with key {key}; existing ones {}",
                    if revoke { "are revoked" } else { "stay valid" }
                ),
            }
        }
    }
    Ok(())
}

/// Where a token's holder reaches the controllers, and the CA of their certificates unless it is a public one.
fn address_and_ca(client: &ClientArgs) -> Option<(String, Option<String>)> {
    let mut controllers = super::addresses(client).ok()?.0.join(",");
    let mut ca = Security::installed().map(|it| String::from_utf8_lossy(&it.ca_bundle()).into_owned());
    if let Some(public) = super::local_public(client).ok()? {
        let layout = layout::read(&layout::directory(client.dir.as_deref()).ok()?).ok()?;
        controllers = public.address(*layout.admin_ports.first()?);
        ca.take_if(|_| public.certificate.is_some());
    }
    Some((format!("lakebed://{controllers}"), ca))
}

/// The environment of `deploy/pull-request-branch`, without the secret.
fn variables(client: &ClientArgs, info: &v1::TokenInfo) -> Vec<(&'static str, String)> {
    let (address, ca) = address_and_ca(client).unzip();
    let all = [
        ("LAKEBED_CONNECT", address),
        ("PR_PARENT", (info.role == BRANCHES).then(|| info.scope.clone())),
        ("LAKEBED_CA", ca.flatten().as_deref().map(one_word)),
    ];
    all.into_iter()
        .filter_map(|(name, value)| Some((name, value?)))
        .collect()
}

/// The Base64 of a bundle's certificates, separated by commas. Unlike PEM, it needs no quotes in a shell or a form.
fn one_word(pem: &str) -> String {
    let bodies = pem.split("-----BEGIN CERTIFICATE-----").skip(1);
    let bodies = bodies.filter_map(|rest| Some(rest.split_once('-')?.0.replace(char::is_whitespace, "")));
    bodies.collect::<Vec<_>>().join(",")
}

/// The ID of the token with this name. Anything else is passed on as an ID, and never printed: it may be a token itself.
fn find(tokens: &[v1::TokenInfo], given: String) -> anyhow::Result<String> {
    if tokens.iter().any(|token| token.id == given) {
        return Ok(given);
    }
    let (revoked, valid): (Vec<_>, Vec<_>) = tokens
        .iter()
        .filter(|token| token.name == given)
        .partition(|token| token.revoked);
    if valid.len() > 1 {
        let describe = |it: &&v1::TokenInfo| {
            format!(
                "{} (for {}, until {})",
                it.id,
                scope_text(it),
                rfc3339::format(it.expires_unix_micros)
            )
        };
        let ids: Vec<_> = valid.iter().map(describe).collect();
        anyhow::bail!(
            "several tokens are named {given}; give one of the IDs {}",
            ids.join(", ")
        );
    }
    Ok(valid
        .first()
        .or(revoked.first())
        .map_or(given, |token| token.id.clone()))
}

fn scope_text(info: &v1::TokenInfo) -> &str {
    if info.scope.is_empty() {
        "the whole cluster"
    } else {
        &info.scope
    }
}

fn list(tokens: &[v1::TokenInfo], as_json: bool) {
    if as_json {
        return output::list(tokens.iter().map(to_json));
    }
    let mut out = table(&["ID", "NAME", "ROLE", "FOR", "EXPIRES"]);
    for token in tokens {
        let expires = if token.revoked {
            "revoked".to_owned()
        } else {
            rfc3339::format(token.expires_unix_micros)
        };
        out.add_row([&token.id, &token.name, &token.role, scope_text(token), &expires]);
    }
    println!("{out}");
}

fn to_json(info: &v1::TokenInfo) -> Value {
    shapes::token(info.clone())
}
