//! `lakebed operation …`.

use anyhow::ensure;
use lakebed_control_client::operations;
use lakebed_controller::http::shapes;
use lakebed_input::rfc3339;
use lakebed_proto::v1::{self, OperationState};

use super::{channel, node, scope, table, told};
use crate::cli::{ClientArgs, OperationCommand};
use crate::output;

/// Runs one of them.
pub async fn run(command: OperationCommand, as_json: bool) -> anyhow::Result<()> {
    let operation = match command {
        OperationCommand::List(args) => {
            let mut request = v1::ListOperationsRequest::default();
            (_, request.tenant, request.branch) = scope(&args).await?;
            let listed = operations::list(channel(&args.client).await?, request)
                .await
                .map_err(told)?;
            let listed = listed.ok_or_else(|| told(operations::unsupported()))?;
            match as_json {
                true => output::list(listed.operations.into_iter().map(shapes::operation)),
                false => print_table(&listed.operations),
            }
            let omitted = listed.omitted_running + listed.omitted_ended;
            if omitted > 0 {
                eprintln!("{omitted} more are not shown; select fewer with --tenant or --branch");
            }
            return Ok(());
        }
        OperationCommand::Show { id, client } => operations::get(channel(&client).await?, &id)
            .await
            .map_err(told)?,
        OperationCommand::Cancel { id, wait, client } => cancel(&client, &id, wait).await?,
    };
    match as_json {
        true => println!("{}", shapes::operation(operation)),
        false => show(&operation),
    }
    Ok(())
}

async fn cancel(args: &ClientArgs, id: &str, wait: u64) -> anyhow::Result<v1::OperationInfo> {
    let mut operation = operations::cancel(channel(args).await?, id).await.map_err(told)?;
    if wait > 0 {
        node::poll(args, wait, async |_| {
            operation = operations::get(channel(args).await?, id).await.map_err(told)?;
            let is_running = operation.state() == OperationState::Running;
            Ok(is_running.then(|| format!("operation {id} is undoing its steps")))
        })
        .await?;
    }
    ensure!(
        operation.state() != OperationState::Done,
        "operation {id} completed before it could be cancelled"
    );
    Ok(operation)
}

fn state(operation: &v1::OperationInfo) -> String {
    match operation.state() {
        OperationState::Running => format!("running: {}", operation.phase),
        ended => ended
            .as_str_name()
            .trim_start_matches("OPERATION_STATE_")
            .to_lowercase(),
    }
}

fn time(unix_micros: i64) -> String {
    match unix_micros {
        0 => String::new(),
        _ => rfc3339::format(unix_micros),
    }
}

/// Prints operations and their obstacles, for people.
pub(super) fn print_table(operations: &[v1::OperationInfo]) {
    let mut out = table(&["OPERATION", "KIND", "BRANCH", "STATE", "STARTED"]);
    for operation in operations {
        out.add_row([
            operation.id.clone(),
            operation.kind.clone(),
            format!("{}/{}", operation.tenant_name, operation.branch),
            state(operation),
            time(operation.started_unix_micros),
        ]);
    }
    println!("{out}");
    for blocked in operations.iter().filter(|it| !it.obstacle.is_empty()) {
        println!("operation {} is blocked: {}", blocked.id, blocked.obstacle);
    }
}

fn show(operation: &v1::OperationInfo) {
    println!("{}", operation.title);
    let fields = [
        ("ID", &operation.id),
        ("request ID", &operation.request_id),
        ("state", &state(operation)),
        ("started", &time(operation.started_unix_micros)),
        ("ended", &time(operation.ended_unix_micros)),
        ("obstacle", &operation.obstacle),
        ("error", &operation.error),
    ];
    let notices = operation.notices.iter().map(|notice| ("notice", notice));
    for (name, value) in fields.into_iter().chain(notices) {
        if !value.is_empty() {
            println!("  {name:<12}{value}");
        }
    }
}
