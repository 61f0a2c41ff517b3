//! Lake jobs in the controllers, the API, the console and the command line, with a worker that only reports.

mod mask_keys;
mod worker;

use std::fs;
use std::process::Command;

use lakebed_control_client::bootstrap::{DataDirectory, ImportSource, ImportTarget};
use lakebed_lake_spec::{State, Status, TableStatus};
use lakebed_pgtest::{Cluster, run, wait_until};
use lakebed_proto::v1::advance_lake_copy_request::{Empty, Imported, Step};
use lakebed_proto::v1::{self, EndpointMode};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::http_get;
use lakebed_types::TenantId;
use serde_json::{Value, json};
use tonic::Code;

use self::worker::Worker;
use crate::endpoints::Hosted;
use crate::http_api::Api;

const POLICY: &str = "[tables.public.orders]\nwhere = \"note <> 'confidential'\"\ncolumns = \"keep\"\n";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn start(tls: Option<&'static str>) -> Deployment {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        tls,
        ..Settings::default()
    };
    let cluster = Deployment::start(settings, &["s1", "p101"]);
    cluster.create_tenant("acme", 1);
    cluster
}

/// Writes [`POLICY`], and returns the option that names it and its hash.
fn policy(cluster: &Deployment) -> (String, String) {
    let path = cluster.path("policy.toml");
    fs::write(&path, POLICY).unwrap();
    let hash = run(Command::new("sha256sum").arg(&path))[..64].to_owned();
    (format!("--policy={}", path.display()), hash)
}

fn following(table: TableStatus) -> Status {
    Status {
        state: State::Following,
        lag_ms: Some(1500),
        lag_bytes: Some(4096),
        tables: vec![table],
        ..Status::default()
    }
}

fn at(lsn: u64) -> Status {
    following(TableStatus {
        name: "public.orders".to_owned(),
        state: State::Following,
        lsn: Some(lsn),
        ..TableStatus::default()
    })
}

fn stopped() -> Status {
    following(TableStatus {
        name: "\"<b>x</b>\"".to_owned(),
        state: State::Failed,
        error: Some("<i>too large</i>".to_owned()),
        rows: Some(1234),
        ..TableStatus::default()
    })
}

fn show(cluster: &Deployment, job: &str) -> Value {
    cluster.json(&["lake", "show", job]).remove(0)
}

fn audit(cluster: &Deployment, action: &str) -> Vec<String> {
    let log = cluster.run(&["audit"]);
    let lines = log.lines().filter(|line| line.contains(&format!("  {action} ")));
    lines.map(str::to_owned).collect()
}

#[test]
fn an_export_is_created_followed_moved_and_deleted() {
    let mut cluster = Hosted::start(&["a1"]);
    let create = "lake export shop --branch=acme/main --table=Orders --to=./lake/../out --restart";
    let mut command = cluster.command(&words(create));
    let created = command.current_dir(cluster.path("")).output().unwrap();
    let notes = String::from_utf8_lossy(&created.stderr);
    for note in [
        "lakebed lake serve",
        "added wal_level=logical",
        "acme-main is restarted",
    ] {
        assert!(created.status.success() && notes.contains(note), "{notes}");
    }
    assert_eq!(cluster.sql("acme-main", "show wal_level"), "logical");
    let job = show(&cluster, "shop");
    assert_eq!(job["source"], "acme/main/postgres: public.orders");
    assert_eq!(
        job["target"],
        format!("file://{} (Iceberg)", cluster.path("out").display())
    );
    assert!(job["error"].as_str().unwrap().starts_with("no worker reports"));
    let metrics = |cluster: &Hosted| http_get(&cluster.process("c1").admin, "/metrics");
    assert!(metrics(&cluster).contains("\nlakebed_lake_jobs_without_worker 1\n"));
    let doctor = cluster.command(&["doctor"]).output().unwrap();
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("lake job shop: no worker"));
    let again = format!(
        "lake export again --branch=acme/main --table=orders --to={}/",
        cluster.path("out").display()
    );
    cluster.refuses(&words(&again), "'shop' already writes");

    let first = Worker::start(&cluster, "w1");
    let assigned = first.job("shop", |_| true);
    let slots = assigned.endpoint.clone().unwrap().lake_slots.unwrap();
    assert_eq!((slots.max_wal_bytes[&1], slots.next_job), (10 << 30, 2));
    assert!(assigned.mask_key.is_empty());
    let wait = ["lake", "wait", "shop", "--timeout=1s"];
    let before = cluster.sql("acme-main", "select pg_current_wal_flush_lsn() - '0/0'");
    cluster.sql("acme-main", "create table orders ()");
    first.report(at(before.parse().unwrap()));
    cluster.refuses(&wait, "has not caught up after 1 s");
    first.report(stopped());
    cluster.refuses(&wait[..3], "<i>too large</i>");
    assert!(metrics(&cluster).contains("lakebed_lake_job_failed{lake_job=\"shop\",tenant=\"acme\"} 1\n"));
    first.report(at(u64::MAX));
    assert_eq!(
        cluster.json(&words("lake refresh shop --wait"))[0]["refreshed"],
        1
    );
    assert!(
        metrics(&cluster).contains("lakebed_lake_job_lag_seconds{lake_job=\"shop\",tenant=\"acme\"} 1.5\n")
    );
    assert!(cluster.run(&["lake", "list"]).contains("1.5 s, 4.00 KiB of WAL"));

    // The job and its served refresh outlive both the worker and the controller.
    first.job("shop", |job| job.refreshed == 1);
    drop(first);
    cluster.0.take("c1").kill();
    cluster.0.up("c1");
    let second = Worker::start(&cluster, "w2");
    let moved = second.job("shop", |_| true);
    assert!(moved.refreshed == 1 && moved.claim != assigned.claim);
    let outdated = v1::ResolveLakeEndpointRequest {
        claim: assigned.claim,
        target: false,
    };
    let refused = second
        .runtime
        .block_on(second.client.clone().resolve_lake_endpoint(outdated));
    assert_eq!(refused.unwrap_err().code(), Code::FailedPrecondition);

    cluster.run(&["lake", "pause", "shop"]);
    second.wait_until_idle();
    cluster.refuses(&wait, "is paused");
    second.refuse_cleanup(true);
    cluster.refuses(&words("lake delete shop --timeout=1s"), "--force");
    assert_eq!(show(&cluster, "shop")["state"], "deleting");
    second.refuse_cleanup(false);
    wait_until("the deletion", || cluster.json(&["lake", "list"]).is_empty());
}

#[test]
fn a_synced_table_is_managed_over_http_and_follows_its_branch() {
    let cluster = start(None);
    let api = Api(cluster.process("c1").admin.clone());
    cluster.run(&words("branch create acme/dev"));
    let new = |kind: &str, body: Value| json!({ "name": "ml-scores", "tenant": "acme", "branch": "dev", kind: body });
    for (status, refused) in [
        (422, new("sync", json!({ "from": "s3://key:hunter2@lake/t" }))),
        (
            422,
            new("sync", json!({ "from": "s3://lake/t", "mode": "continuous" })),
        ),
        (
            422,
            new("export", json!({ "to": "s3://lake", "tables": ["a b"] })),
        ),
        (
            422,
            new(
                "export",
                json!({ "to": "s3://lake", "tables": ["other"], "policy": POLICY }),
            ),
        ),
        (422, new("copy", json!({ "policy": "[tables" }))),
        (422, new("copy", json!({ "schema_only": false }))),
        (409, new("copy", json!({ "policy": POLICY, "into": "acme" }))),
        (422, json!({ "name": "none", "tenant": "acme" })),
    ] {
        api.expect(status, "POST /v1/lake/jobs", refused);
    }
    assert!(!cluster.run(&["audit"]).contains("hunter2"));
    let sync = json!({ "from": "s3://lake/t", "mode": "triggered", "primary_key": ["id"] });
    let created = api.expect(201, "POST /v1/lake/jobs", new("sync", sync));
    assert_eq!(created["target"], "acme/dev/postgres: public.ml_scores");
    assert_eq!(
        (&created["no_worker"], &created["set_wal_level"]),
        (&json!(true), &json!(false))
    );
    const JOB: &str = "/v1/lake/jobs/ml-scores";
    assert_eq!(api.get(JOB), show(&cluster, "ml-scores"));

    let worker = Worker::start(&cluster, "w1");
    let timeline = |job: &v1::LakeAssignment| job.endpoint.clone().unwrap().timeline;
    let before = worker.job("ml-scores", |_| true);
    assert_eq!(api.get("/v1/lake/workers")["items"][0]["jobs"], 1);
    cluster.run(&words("branch reset acme/dev"));
    assert_ne!(
        worker
            .job("ml-scores", |job| timeline(job) != timeline(&before))
            .claim,
        before.claim
    );
    let deleted = cluster
        .command(&words("branch delete acme/dev"))
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&deleted.stderr).contains("lake job ml-scores stops"),
        "{deleted:?}"
    );
    worker.wait_until_idle();
    cluster.refuses(&words("lake wait ml-scores"), "its branch or tenant is deleted");
    api.expect(409, &format!("DELETE {JOB}"), Value::Null);
    cluster.run(&words("branch undelete acme/dev"));
    worker.job("ml-scores", |_| true);
    assert_eq!(
        api.expect(200, &format!("POST {JOB}/pause"), Value::Null)["state"],
        "paused"
    );
    api.expect(409, &format!("POST {JOB}/refresh"), Value::Null);
    cluster.run(&words("branch delete acme/dev --purge"));
    api.expect(404, &format!("GET {JOB}"), Value::Null);

    // The largest policy, of characters that JSON escapes.
    let padding = "\"".repeat((256 << 10) - POLICY.len() - 1);
    let large = |extra: &str| {
        let policy = format!("{POLICY}#{padding}{extra}");
        json!({ "name": "large", "tenant": "acme", "copy": { "policy": policy } })
    };
    api.expect(422, "POST /v1/lake/jobs", large("x"));
    api.expect(201, "POST /v1/lake/jobs", large(""));

    cluster.run(&words("lake copy ci --branch=acme/main --schema-only"));
    let copy = json!({ "name": "ci-http", "tenant": "acme", "copy": { "schema_only": true } });
    api.expect(201, "POST /v1/lake/jobs", copy);
    for job in ["ci", "ci-http"] {
        let stored = api.get(&format!("/v1/lake/jobs/{job}/policy"));
        assert_eq!(stored["text"], "version = 2\nschema_only = true\n");
    }
}

/// Takes a copy up to its publication.
fn import(worker: &Worker, job: &v1::LakeAssignment, empty: &Cluster) {
    worker.advance(job, Step::Begin(Empty {})).unwrap();
    let created = worker
        .advance(job, Step::CreateTenant(Empty {}))
        .unwrap()
        .created
        .unwrap();
    let (tenant, branch) = (created.tenant.unwrap(), created.branch.unwrap());
    let target = ImportTarget {
        tenant: TenantId::from_slice(&tenant.tenant).unwrap(),
        timeline: branch.timeline.unwrap().timeline,
        shards: tenant.shards,
    };
    let directory = DataDirectory::open(&empty.data_dir(), None).unwrap();
    let imported = worker.runtime.block_on(directory.import(&target)).unwrap();
    let imported = Imported {
        start_lsn: imported.start_lsn,
        last_record_start: imported.last_record_start,
        cluster: imported.cluster,
        admin_role: String::new(),
    };
    worker.advance(job, Step::Imported(imported)).unwrap();
}

#[test]
fn a_masked_copy_is_closed_until_it_is_complete_and_purged_if_it_fails() {
    let (mut cluster, empty) = (Hosted::start(&["a1"]), Cluster::init());
    let ((policy, hash), worker) = (policy(&cluster), Worker::start(&cluster, "w1"));
    let key = cluster.path("acme.key").display().to_string();
    cluster.run(&["key", "generate", &key]);
    cluster.run(&[
        "tenant",
        "encrypt",
        "acme",
        &format!("--encryption-key=file://{key}"),
        "--no-wait",
    ]);
    cluster.run(&["lake", "copy", "masked", "--branch=acme/main", &policy]);
    let names = |cluster: &Hosted, what: &str| {
        cluster
            .json(&[what, "list"])
            .iter()
            .map(|row| row["name"].clone())
            .collect::<Vec<_>>()
    };

    let first = worker.job("masked", |_| true);
    import(&worker, &first, &empty);
    let running = worker.job("masked", |job| job.target.is_some());
    let source = running.endpoint.unwrap();
    assert_eq!(source.mode(), EndpointMode::Fixed);
    let refusal = cluster.try_client(&source.name).err();
    assert!(refusal.is_some(), "the password of acme/main opens the source");
    cluster.refuses(&words("branch create masked/dev"), "incomplete masked copy");
    let resolve = || {
        let name = "masked-main".to_owned();
        let resolved = worker
            .runtime
            .block_on(worker.client.clone().resolve_endpoint(v1::EndpointRef { name }));
        resolved.map(drop).map_err(|status| status.code())
    };
    assert_eq!(resolve(), Err(Code::NotFound));
    // Longer than a command of the controllers may be.
    let reason = format!("unclassified:{}", "\nnote = \"?\"".repeat(30_000));
    worker.advance(&first, Step::Fail(reason)).unwrap();
    cluster.refuses(&words("lake wait masked"), "unclassified:\nnote");
    assert_eq!(
        [names(&cluster, "tenant"), names(&cluster, "endpoint")],
        [["acme"], ["acme-main"]]
    );

    cluster.run(&words("lake refresh masked"));
    let second = worker.job("masked", |job| job.claim != first.claim);
    assert!(second.mask_key.len() == 32 && second.mask_key == first.mask_key);
    assert_eq!(
        worker.advance(&first, Step::Begin(Empty {})).err(),
        Some(Code::FailedPrecondition)
    );
    // Two processes of a worker never share an attempt.
    worker.advance(&second, Step::Begin(Empty {})).unwrap();
    assert_eq!(
        worker.advance(&second, Step::Begin(Empty {})).err(),
        Some(Code::FailedPrecondition)
    );
    let third = worker.job("masked", |job| job.claim != second.claim);
    import(&worker, &third, &empty);
    let publish = || worker.advance(&third, Step::Publish(Empty {}));
    assert_eq!(publish().err(), Some(Code::Unavailable));
    let table = TableStatus {
        name: "postgres: public.orders".to_owned(),
        rows: Some(7),
        notice: Some("some are omitted".to_owned()),
        ..TableStatus::default()
    };
    worker.report(Status {
        state: State::Done,
        tables: vec![table],
        ..Status::default()
    });
    wait_until("the publication", || publish().is_ok());
    assert_eq!(resolve(), Ok(()));
    assert_eq!(
        cluster.json(&words("lake wait masked"))[0]["endpoint"],
        "masked-main"
    );
    let api = Api(cluster.process("c1").admin.clone());
    assert_eq!(
        api.get("/v1/tenants/masked/encryption")["key"],
        format!("file://{key}")
    );

    let mut uses = audit(&cluster, "UsePolicy");
    uses.retain(|line| !line.contains("moved, restarted or deleted"));
    let started = "copy started at";
    assert_eq!(uses.len(), 5, "{uses:#?}");
    for (line, result) in uses
        .iter()
        .zip(["created", started, started, started, "copy completed"])
    {
        let details = format!("policy_sha256={hash} branch=acme/main target=\"tenant masked\"");
        assert!(
            line.contains(&details) && line.contains(&format!("ok: {result}")),
            "{line}"
        );
    }
    let status = cluster.process("c1").status().to_string();
    let log = fs::read_to_string(cluster.path("c1.log")).unwrap();
    for text in [
        status,
        log,
        api.get("/v1/lake/jobs/masked").to_string(),
        uses.concat(),
    ] {
        assert!(
            !text.contains("confidential") && !text.contains("mask_key"),
            "{text}"
        );
    }

    // The summary outlives the leader.
    cluster.0.take("c1").kill();
    cluster.0.up("c1");
    wait_until("a leader", || cluster.try_run(&["lake", "list"]).is_ok());
    let table = &show(&cluster, "masked")["tables"][0];
    assert_eq!(
        json!([table["state"], table["rows"], table["notice"]]),
        json!(["done", 7, "some are omitted"])
    );
    cluster.run(&words("lake delete masked"));
    assert_eq!(names(&cluster, "endpoint"), ["acme-main", "masked-main"]);
}

#[test]
fn each_role_sees_and_changes_only_its_share_in_commands_and_the_console() {
    let cluster = start(Some("require"));
    let ((policy, hash), worker) = (policy(&cluster), Worker::start(&cluster, "w1"));
    worker.report(stopped());
    let create = format!("lake export shop --branch=acme/main --table=orders --to=s3://lake/shop {policy}");
    let [admin, manager, viewer] = [
        "alice --role=admin",
        "bob --role=tenant-admin --for=acme",
        "carol --role=viewer --for=acme",
    ]
    .map(|arguments| cluster.run(&words(&format!("token create {arguments}"))));
    let run_as = |token: &str, line: &str| {
        let output = cluster
            .command(&words(line))
            .env("LAKEBED_TOKEN", token)
            .output()
            .unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    for (token, line, expected) in [
        (&manager, create.as_str(), "needs the role admin"),
        (&admin, &create, "lake job shop is created"),
        (&viewer, "lake show shop", &hash),
        (
            &viewer,
            "lake show shop --policy",
            "only to the roles admin and tenant-admin",
        ),
        (&viewer, "lake pause shop", "permission denied"),
        (&viewer, "lake delete shop --force", "permission denied"),
        (&manager, "lake show shop --policy", POLICY),
        (&manager, "lake pause shop", "paused"),
        (&manager, "lake resume shop", "job:"),
    ] {
        let printed = run_as(token, line);
        assert!(printed.contains(expected), "{line}: {printed}");
    }
    let created = audit(&cluster, "CreateLakeJob");
    assert!(
        created[0].contains("refused") && created[1].contains("s3://lake/shop"),
        "{created:#?}"
    );
    assert!(audit(&cluster, "UsePolicy")[0].contains("token:alice"));
    assert!(audit(&cluster, "ControlLakeJob")[1].contains("action=Pause"));

    let url = format!("https://{}", cluster.process("c1").admin);
    crate::console::drive(
        "lake.js",
        &json!({ "url": url, "token": admin, "viewer": viewer }),
    );
}
