//! `lakebed platform …`.

use anyhow::ensure;
use lakebed_control_client::platforms;
use lakebed_controller::http::{PlatformAdoption, Platforms};
use lakebed_pghost::platform::{ARCHITECTURE, GLIBC, ICU, INSTALLED};
use lakebed_proto::v1;
use lakebed_proto::v1::platforms_client::PlatformsClient;
use serde_json::json;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{channel, node, refused, table, told};
use crate::cli::{ClientArgs, PlatformCommand};

/// Runs one of them.
pub async fn run(command: PlatformCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        PlatformCommand::List(args) => {
            let all = list(channel(&args).await?).await.map_err(refused)?;
            match as_json {
                true => println!("{}", json!(Platforms::from(all))),
                false => print_list(&all),
            }
        }
        PlatformCommand::Adopt {
            target,
            to_agent,
            check,
            no_rebuild,
            wait,
        } => {
            let mut request = v1::AdoptPlatformRequest::default();
            request.endpoint = super::endpoint::name_of(&target.client, &target.name).await?;
            request.to_agent = to_agent.unwrap_or_default();
            (request.check, request.no_rebuild) = (check, no_rebuild);
            let adoption = adopt(&target.client, &request, wait).await?;
            ensure!(adoption.error.is_empty(), "{}", adoption.error);
            match as_json {
                true => println!("{}", json!(PlatformAdoption::from(adoption))),
                false => print_adoption(&request, &adoption),
            }
        }
    }
    Ok(())
}

pub async fn list(channel: Channel) -> Result<v1::PlatformList, Status> {
    let client = &PlatformsClient::new(channel).max_decoding_message_size(platforms::MAX_PAGE_BYTES);
    platforms::list(|request| async move { client.clone().list_platforms(request).await }).await
}

async fn adopt(
    args: &ClientArgs,
    request: &v1::AdoptPlatformRequest,
    wait: u64,
) -> anyhow::Result<v1::PlatformAdoption> {
    let begun = PlatformsClient::new(channel(args).await?)
        .adopt_platform(request.clone())
        .await;
    let (mut adoption, mut reference) = (
        begun.map_err(refused)?.into_inner(),
        v1::PlatformAdoptionRef::default(),
    );
    reference.endpoint.clone_from(&request.endpoint);
    if adoption.running && wait > 0 {
        node::poll(args, wait, async |_| {
            match PlatformsClient::new(channel(args).await?)
                .get_platform_adoption(reference.clone())
                .await
            {
                Ok(now) if now.get_ref().agent == adoption.agent => adoption = now.into_inner(),
                Ok(_) => {
                    adoption.error =
                        "the endpoint has moved to another agent; run the command again".to_owned()
                }
                Err(status) if status.code() == Code::NotFound => {
                    adoption.error = status.message().to_owned()
                }
                Err(status) => return Err(told(status)),
            }
            Ok((adoption.running && adoption.error.is_empty())
                .then(|| format!("adopting the platform of agent {}", adoption.agent)))
        })
        .await?;
    }
    Ok(adoption)
}

/// What an endpoint needs, in one line.
pub fn needs_text(needs: &v1::PlatformNeeds) -> String {
    let components = needs
        .components
        .iter()
        .map(|(name, version)| match version.as_str() {
            INSTALLED => format!(", {name}"),
            _ => format!(", {name} {version}"),
        });
    format!(
        "Postgres {}{}",
        needs.postgres_major,
        String::from_iter(components)
    )
}

fn print_list(all: &v1::PlatformList) {
    let mut agents = table(&["AGENT", "POSTGRES", "ARCHITECTURE", "GLIBC", "ICU"]);
    for host in &all.hosts {
        let versions =
            [ARCHITECTURE, GLIBC, ICU].map(|name| host.components.get(name).cloned().unwrap_or_default());
        agents.add_row(
            [host.agent.clone(), host.postgres_major.to_string()]
                .into_iter()
                .chain(versions),
        );
    }
    let mut endpoints = table(&["ENDPOINT", "NEEDS", "SUITABLE AGENTS", "NOT REBUILT FOR"]);
    for needs in &all.needs {
        endpoints.add_row([
            needs.endpoint.clone(),
            needs_text(needs),
            needs.suitable_agents.join(", "),
            needs.suspect.join(", "),
        ]);
    }
    println!("{agents}\n\n{endpoints}");
    eprintln!("note: endpoints that no agent has examined yet can be missing");
}

fn print_adoption(request: &v1::AdoptPlatformRequest, adoption: &v1::PlatformAdoption) {
    let (name, agent, count) = (&request.endpoint, &adoption.agent, adoption.object_count);
    let size = |bytes: u64| format!("{} MiB", bytes.div_ceil(1 << 20));
    if !request.check && !adoption.differences.is_empty() {
        eprintln!("before this adoption:");
    }
    adoption
        .differences
        .iter()
        .for_each(|difference| println!("{difference}"));
    if count > 0 {
        let mut objects = table(&["DATABASE", "KIND", "NAME", "TABLE SIZE"]);
        for object in &adoption.objects {
            objects.add_row([&object.database, &object.kind, &object.name, &size(object.bytes)]);
        }
        println!(
            "{objects}\naffected objects: {count}; a rebuild reads {}",
            size(adoption.bytes)
        );
    }
    match () {
        () if adoption.running => eprintln!("the adoption has begun; see `lakebed endpoint show {name}`"),
        () if request.check && adoption.differences.is_empty() => eprintln!("agent {agent} suits {name}"),
        () if request.check => {}
        () if count == 0 => eprintln!("{name} runs on agent {agent}, and nothing was rebuilt"),
        () if request.no_rebuild => eprintln!(
            "warning: {name} runs on agent {agent}, but these objects may be wrong until `lakebed platform adopt {name}`"
        ),
        () => eprintln!(
            "{name} is rebuilt and runs on agent {agent}; refresh any listed materialized view or tsvector column yourself"
        ),
    }
}
