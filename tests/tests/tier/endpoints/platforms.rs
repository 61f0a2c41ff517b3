//! Hosts with different collation libraries and releases of Postgres.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lakebed_pghost::platform::RECORD_FILE;
use lakebed_pgtest::{Cluster, Installation, Stop, bin_dir, program, run, wait_long, wait_until};
use lakebed_proto::v1::controller_client::ControllerClient;
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::{connect, v1};
use lakebed_tests::{Compute, Shape, Tier};
use serde_json::{Value, json};

use super::{Hosted, PASSWORD, value};
use crate::http_api::Api;

/// A start on another platform reads all catalogs, and may follow a refusal by another agent.
const PATIENCE: Duration = Duration::from_secs(180);

/// Sorts digits as numbers, and reports the next version for each collation.
const OTHER_ICU: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
void *ucol_open_NN(const char *locale, int *status) {
    void *(*real)(const char *, int *) = dlsym(RTLD_NEXT, "ucol_open_NN");
    return real("en@colNumeric=yes", status);
}
void ucol_getVersion_NN(void *collator, unsigned char *version) {
    void (*real)(void *, unsigned char *) = dlsym(RTLD_NEXT, "ucol_getVersion_NN");
    real(collator, version);
    version[1]++;
}
"#;

const NAMES: &str = "create table names (name text collate \"en-x-icu\" primary key check (name > 'a'));
    insert into names select 'user' || generate_series(1, 2000)";
const DUPLICATES: &str = "insert into names select 'user' || generate_series(1, 2000) on conflict do nothing;
    select count(*) - 2000 from names";

/// Installs release 99 of the system's ICU in a directory for `LD_LIBRARY_PATH`.
fn install_other_icu(directory: &Path) {
    let linked = Command::new("ldd")
        .arg(bin_dir().join("postgres"))
        .output()
        .unwrap()
        .stdout;
    let linked = String::from_utf8(linked).unwrap();
    let real = linked
        .split_whitespace()
        .find(|word| word.contains("/libicui18n.so."))
        .expect("Postgres with ICU");
    let major = real.rsplit('.').next().unwrap();
    let (name, alias) = (format!("libicui18n.so.{major}"), directory.join("libreal.so"));
    fs::write(directory.join("icu.c"), OTHER_ICU.replace("NN", major)).unwrap();
    let compile = |more: &[&str]| {
        run(Command::new("cc")
            .current_dir(directory)
            .args(["-shared", "-fPIC", "icu.c"])
            .args(more));
    };
    // It must depend on the real library by another name than its own.
    compile(&["-o", "libreal.so"]);
    compile(&["-o", &format!("{name}.99"), "-L.", "-Wl,--no-as-needed", "-lreal"]);
    fs::remove_file(&alias).unwrap();
    symlink(real, alias).unwrap();
    symlink(format!("{name}.99"), directory.join(name)).unwrap();
}

fn doctor(cluster: &Hosted) -> String {
    String::from_utf8(cluster.command(&["doctor", "--json"]).output().unwrap().stdout).unwrap()
}

fn is_intact(cluster: &Hosted, endpoint: &str) -> bool {
    let mut check = program("pg_amcheck");
    check.args([
        "--heapallindexed",
        "--schema=public",
        &cluster.url_at("g1", endpoint),
    ]);
    let output = check.output().unwrap();
    assert!(matches!(output.status.code(), Some(0 | 2)), "{output:?}");
    output.status.success()
}

fn adopt(cluster: &Hosted, endpoint: &str, more: &[&str]) -> Value {
    cluster
        .json(&[&["platform", "adopt", endpoint], more].concat())
        .remove(0)
}

fn wake(cluster: &Hosted, endpoint: &str) {
    wait_long(endpoint, PATIENCE, || {
        cluster
            .try_client(endpoint)
            .inspect_err(|error| println!("{error}"))
            .is_ok()
    });
}

fn wait_for_agent(cluster: &Hosted, agent: &str, has_other_icu: bool) {
    wait_until("the agent's platform", || {
        let Ok(list) = cluster.try_run(&["platform", "list"]) else {
            return false;
        };
        let own: Vec<_> = list
            .lines()
            .filter(|line| line.trim_start().starts_with(agent))
            .collect();
        !own.is_empty() && own.iter().any(|line| line.contains(".99")) == has_other_icu
    });
}

#[test]
fn a_branch_changes_its_collation_library_only_on_request() {
    let mut cluster = Hosted::start(&["a1"]);
    let libraries = cluster.home().join("libraries");
    fs::create_dir(&libraries).unwrap();
    cluster.sql(
        "acme-main",
        "create extension amcheck; create unlogged table kept as select 7 as n",
    );
    cluster.run(&["branch", "create", "acme/plain"]);
    cluster.sql("acme-main", NAMES);
    cluster.sql(
        "acme-main",
        "create table users (email text); create index on users (lower(email))",
    );
    cluster.0.add(&["a2"]);
    cluster.0.stop("a2");
    cluster
        .0
        .set_variable("a2", "LD_LIBRARY_PATH", libraries.to_str().unwrap());
    install_other_icu(&libraries);
    cluster.0.up("a2");
    wait_for_agent(&cluster, "a2", true);

    // A handover and a drain leave it running.
    let mut session = cluster.client("acme-main");
    cluster.refuses(
        &["endpoint", "restart", "acme-main", "--handover", "--to-agent=a2"],
        "needs ICU",
    );
    let report = doctor(&cluster);
    assert!(
        report.contains("only agent a1 suits") && report.contains(", glibc 2."),
        "{report}"
    );
    cluster.refuses(&["node", "drain", "a1", "--wait=1"], "needs ICU");
    cluster.run(&["node", "drain", "a1", "--undo"]);
    let api = Api(cluster.process("c1").admin.clone());
    let listed = api.expect(
        200,
        "POST /v1/endpoints/acme-main/adopt-platform",
        json!({ "to_agent": "a2", "check": true }),
    );
    assert_eq!(listed["objects"][0]["name"], "public.names_pkey", "{listed}");
    assert_eq!(listed["objects"][1]["kind"], "constraint");
    // So does an adoption that changes nothing.
    let backend = value(&mut session, "select pg_backend_pid()");
    assert_eq!(adopt(&cluster, "acme-main", &[])["object_count"], 0);
    assert_eq!(value(&mut session, "select pg_backend_pid()"), backend);
    assert_eq!(value(&mut session, DUPLICATES), "0");
    drop(session);

    // A branch without ICU crosses, until it uses ICU a moment before its agent dies.
    cluster.run(&["endpoint", "restart", "acme-plain", "--handover", "--to-agent=a2"]);
    wake(&cluster, "acme-plain");
    assert_eq!(cluster.show("acme-plain")["agent"], "a2");
    cluster.run(&[
        "endpoint",
        "create",
        "foreign",
        "--branch=acme/plain",
        "--replica",
    ]);
    cluster.run(&["endpoint", "restart", "foreign", "--handover", "--to-agent=a1"]);
    wake(&cluster, "foreign");
    let mut foreign = cluster.client("foreign");
    assert!(
        cluster.show("foreign")["notices"]
            .to_string()
            .contains("differ from the primary's")
    );
    cluster.sql("acme-plain", NAMES);
    drop(cluster.0.take("a2"));
    wait_until("the replica's stop", || {
        foreign.simple_query("table names").unwrap_err().is_closed()
    });
    cluster.run(&["endpoint", "delete", "foreign"]);
    wait_long("the failover's refusal", PATIENCE, || {
        cluster
            .try_client("acme-plain")
            .err()
            .unwrap()
            .contains("written with ICU")
    });
    cluster.0.up("a2");
    wake(&cluster, "acme-plain");
    assert_eq!(cluster.sql("acme-plain", DUPLICATES), "0");

    // The override is remembered, and a failed rebuild admits no client.
    cluster.run(&["branch", "create", "acme/trial"]);
    adopt(&cluster, "acme/trial", &["--to-agent=a2", "--no-rebuild"]);
    cluster.run(&["endpoint", "restart", "acme-trial"]);
    assert!(
        cluster.show("acme-trial")["notices"]
            .to_string()
            .contains("not rebuilt")
    );
    assert!(doctor(&cluster).contains("acme-trial were not rebuilt"));
    assert!(!is_intact(&cluster, "acme-trial"));
    let mixed = "select collname from pg_collation where collversion ~ ' and '";
    assert_eq!(cluster.sql("acme-trial", mixed), "en-x-icu");
    assert_ne!(cluster.sql("acme-trial", DUPLICATES), "0");
    cluster.refuses(
        &["platform", "adopt", "acme-trial"],
        "cannot repair index public.names_pkey",
    );
    cluster.refuses(&["endpoint", "start", "acme-trial"], "did not finish");
    adopt(&cluster, "acme-trial", &["--no-rebuild"]);
    cluster.sql("acme-trial", "delete from names");
    assert_eq!(adopt(&cluster, "acme-trial", &[])["object_count"], 2);
    assert!(!doctor(&cluster).contains("not rebuilt"));

    // An endless rebuild begins again after a restart of its agent, and a reset ends it.
    cluster.run(&["branch", "create", "acme/slow"]);
    let marks = lakebed_pgtest::temp_dir();
    fs::set_permissions(marks.path(), std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    let mark = marks.path().join("rebuilding");
    let function = "create or replace function slow(t text) returns text immutable language plpgsql as";
    let statements = format!(
        "{function} 'begin return t; end'; create table one as select 'a' t, lo_create(7);
        create index on one (slow(t) collate \"en-x-icu\");
        {function} $$ begin perform lo_export(7, '{}'), pg_sleep(900); end $$",
        mark.display()
    );
    cluster.sql("acme-slow", &statements);
    adopt(&cluster, "acme-slow", &["--to-agent=a2", "--wait=0"]);
    wait_long("the rebuild", PATIENCE, || fs::remove_file(&mark).is_ok());
    cluster.0.stop("a2");
    cluster.0.up("a2");
    wait_long("the second rebuild", PATIENCE, || mark.exists());
    cluster.run(&["branch", "reset", "acme/slow"]);
    cluster.run(&["branch", "delete", "acme/slow", "--yes"]);

    // A replica follows its primary to the new library, and the past stays with the old one.
    cluster.run(&["endpoint", "create", "reports", "--branch=acme/main", "--replica"]);
    let mut reader = cluster.client("reports");
    assert_eq!(cluster.show("reports")["agent"], "a1");
    cluster.run(&["branch", "create", "acme/asleep"]);
    let before = cluster.sql("acme-main", "select pg_current_wal_flush_lsn()");
    assert_eq!(
        adopt(&cluster, "acme-main", &["--to-agent=a2"])["object_count"],
        2
    );
    assert_eq!(
        api.get("/v1/endpoints/acme-main/platform-adoption")["running"],
        false
    );
    assert!(is_intact(&cluster, "acme-main"));
    let warning = "only agent a1 suits the collations and extensions of endpoint acme-asleep";
    assert!(doctor(&cluster).contains(warning));
    assert_eq!(cluster.sql("acme-main", DUPLICATES), "0");
    assert_eq!(cluster.sql("acme-main", "select n from kept"), "7");
    wait_until("the replica's stop", || reader.simple_query("select 1").is_err());
    wake(&cluster, "reports");
    assert_eq!(cluster.show("reports")["agent"], "a2");
    cluster.run(&["branch", "create", "acme/past", "--at", &before]);
    wake(&cluster, "acme-past");
    assert_eq!(cluster.show("acme-past")["agent"], "a1");

    // A library that is replaced under a running agent.
    cluster.0.stop("a1");
    fs::remove_dir_all(&libraries).unwrap();
    wait_for_agent(&cluster, "a2", false);
    cluster.refuses(
        &["endpoint", "restart", "acme-main", "--handover"],
        "written with ICU",
    );
    cluster.refuses(&["endpoint", "restart", "acme-main"], "written with ICU");
    adopt(&cluster, "acme-main", &[]);
    assert!(is_intact(&cluster, "acme-main"));
    assert_eq!(cluster.sql("acme-main", "select n from kept"), "7");
    assert_eq!(api.get("/v1/platforms")["agents"][0]["agent"], "a2");

    // An import has only the versions that Postgres recorded on its source. No agent is involved.
    let mut source = Cluster::init();
    source.start(&["fsync=off"]);
    source.sql(NAMES);
    source.sql(
        "update pg_collation set collversion = '1.2' where collname = 'en-x-icu'; create extension hstore;
        update pg_proc set probin = '$libdir/absent' where proname = 'akeys'",
    );
    source.stop(Stop::Clean);
    cluster.import_tenant("old", &source.data_dir(), &["--shards=1"]);
    let refusal = cluster
        .command(&[
            "compute",
            "--connect",
            &cluster.connect("old/main"),
            "--pg-listen=",
            "--dir",
        ])
        .arg(cluster.home().join("bare"))
        .output()
        .unwrap();
    let refusal = String::from_utf8_lossy(&refusal.stderr);
    assert!(
        refusal.contains("collation version 1.2") && refusal.contains("library absent"),
        "{refusal}"
    );
}

#[test]
fn other_rules_for_a_locale_are_refused_although_glibc_is_the_same() {
    let mut cluster = Hosted::start(&["a1"]);
    let locales = cluster.home().join("locales");
    let rules = locales.join("xx_XX.utf8/LC_COLLATE");
    fs::create_dir(&locales).unwrap();
    run(Command::new("localedef")
        .args(["-i", "en_US", "-f", "UTF-8"])
        .arg(rules.parent().unwrap()));
    cluster.0.stop("a1");
    cluster.0.set_variable("a1", "LOCPATH", locales.to_str().unwrap());
    cluster.0.up("a1");
    wake(&cluster, "acme-main");
    let insert = "insert into names select chr(generate_series(48, 122)) on conflict do nothing; select count(*) from names";
    cluster.sql(
        "acme-main",
        "create collation own (locale = 'xx_XX.UTF-8'); create table names (name text collate own primary key);
        create extension amcheck",
    );
    cluster.sql(
        "acme-main",
        "create database own template template0 locale 'xx_XX.UTF-8'",
    );
    let replace = |content: Vec<u8>| {
        fs::remove_file(&rules).unwrap();
        fs::write(&rules, content).unwrap();
    };
    // An update that keeps the rules changes nothing.
    replace(fs::read(&rules).unwrap());
    let mut session = cluster.client("acme-main");
    assert_eq!(value(&mut session, insert), "75");
    let login = || {
        program("psql")
            .args(["-c", "\\c own", &cluster.url_at("g1", "acme-main")])
            .output()
            .unwrap()
    };
    assert!(login().status.success());

    replace(fs::read("/usr/lib/locale/C.utf8/LC_COLLATE").unwrap());
    assert_eq!(value(&mut session, insert), "75");
    drop(session);
    let error = cluster.client("acme-main").simple_query(insert).unwrap_err();
    assert!(
        format!("{error:?}").contains("could not create locale"),
        "{error:?}"
    );
    assert!(String::from_utf8_lossy(&login().stderr).contains("locale"));
    cluster.refuses(
        &["endpoint", "restart", "acme-main"],
        "written with locale xx_XX.utf8",
    );
    adopt(&cluster, "acme-main", &[]);
    assert!(is_intact(&cluster, "acme-main") && login().status.success());
    assert_eq!(cluster.sql("acme-main", insert), "75");
}

fn install_earlier_minor_release(postgres: &Path) {
    let mut bytes = fs::read(bin_dir().join("postgres")).unwrap();
    let told = b"postgres (PostgreSQL) 15.";
    let minor = memchr::memmem::find(&bytes, told).unwrap() + told.len();
    bytes[minor..minor + 2].copy_from_slice(b"18");
    fs::write(postgres, bytes).unwrap();
    fs::set_permissions(postgres, fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn a_primary_is_not_stopped_for_a_minor_release_that_would_refuse_it() {
    let mut cluster = Hosted::start(&["a1"]);
    let postgres = cluster.path("binaries").join("postgres");
    fs::create_dir(cluster.path("binaries")).unwrap();
    symlink(bin_dir().join("postgres"), &postgres).unwrap();
    cluster.0.settings.agent = format!("pg_bin = '{}'", cluster.path("binaries").display());
    cluster.0.add(&["a2"]);
    wait_for_agent(&cluster, "a2", false);
    cluster.run(&["endpoint", "restart", "acme-main", "--handover", "--to-agent=a2"]);
    let mut session = cluster.client("acme-main");
    session
        .batch_execute("create type pair as (a int, b int)")
        .unwrap();

    fs::remove_file(&postgres).unwrap();
    install_earlier_minor_release(&postgres);
    let remedy = "or install such a release";
    cluster.refuses(&["endpoint", "restart", "acme-main", "--handover"], remedy);
    cluster.refuses(&["platform", "adopt", "acme-main"], remedy);
    assert_eq!(value(&mut session, "select (1, 2)::pair"), "(1,2)");

    cluster.run(&["endpoint", "restart", "acme-main", "--handover", "--to-agent=a1"]);
    // Its start reports the platform at once.
    cluster.0.stop("a2");
    cluster.0.up("a2");
    wait_until("the earlier release is reported", || {
        let list = json!(cluster.json(&["platform", "list"])).to_string();
        list.contains(r#""column versions":"none""#)
    });
    cluster.refuses(
        &["platform", "adopt", "acme-main", "--to-agent=a2"],
        "agent a2 cannot run",
    );
    assert_eq!(value(&mut session, "select (3, 4)::pair"), "(3,4)");
}

#[test]
fn an_earlier_minor_release_writes_no_composite_value_of_a_later_one() {
    let tier = Tier::start(&Shape::lean());
    let earlier = Installation {
        bin_dir: tier.home().join("earlier"),
        ..Installation::default_15()
    };
    fs::create_dir(&earlier.bin_dir).unwrap();
    install_earlier_minor_release(&earlier.bin_dir.join("postgres"));
    let start = |more: &[&str]| {
        Compute::try_start(
            &earlier,
            &tier.connect("main"),
            &tier.home().join("on-earlier"),
            more,
        )
    };
    for (change, is_refused) in [
        ("create table t (a int); create extension tablefunc", false),
        ("create table stored (nested t[])", true),
        ("drop table stored; create type pair as (a int, b int)", true),
    ] {
        let compute = tier.compute("main", "on-later");
        compute.sql(&[change]);
        compute.stop();
        match start(&[]) {
            Ok(_) => assert!(!is_refused, "{change}"),
            Err(why) => assert!(is_refused && why.contains("November 2026"), "{change}: {why}"),
        }
    }
    start(&["--replica"]).unwrap();
}

/// Removes the record of `old/main` as a follower's feed does, without a term.
#[tokio::main(flavor = "current_thread")]
async fn remove_record(cluster: &Hosted) -> Result<(), tonic::Code> {
    let channel = async |node| connect(&cluster.address(node)).await.unwrap();
    let name = v1::ResolveBranchRequest {
        tenant: "old".to_owned(),
        branch: "main".to_owned(),
        ..Default::default()
    };
    let branch = ControllerClient::new(channel("c1").await)
        .resolve_branch(name)
        .await;
    let request = v1::PutFileRequest {
        timeline: branch.unwrap().into_inner().timeline,
        path: RECORD_FILE.to_owned(),
        removed: true,
        ..Default::default()
    };
    let removed = PageserverClient::new(channel("p101").await)
        .put_file(request)
        .await;
    removed.map(drop).map_err(|status| status.code())
}

#[test]
fn an_import_from_another_glibc_is_suspect_until_it_is_rebuilt() {
    let (cluster, mut source) = (Hosted::start(&["a1"]), Cluster::init());
    source.start(&["fsync=off"]);
    source.sql(&format!(
        "create collation unused from \"C\"; create collation points (locale = 'C.UTF-8'); create extension pg_trgm;
        update pg_collation set collversion = '2.17' where collname = 'unused'; alter role postgres password '{PASSWORD}';
        create table t (id int primary key, name text collate points, bytes text);
        create index sorted on t (name); create index trigrams on t using gin (bytes gin_trgm_ops)"
    ));
    source.stop(Stop::Clean);
    cluster.import_tenant("old", &source.data_dir(), &["--shards=1"]);
    cluster.update("old-main", &["--set=max_prepared_transactions=2"]);
    assert_eq!(remove_record(&cluster), Ok(()));
    cluster.run(&["endpoint", "create", "reader", "--branch=old/main", "--replica"]);
    let notices = |endpoint| cluster.show(endpoint)["notices"].to_string();
    for endpoint in ["reader", "old-main"] {
        wake(&cluster, endpoint);
        let notices = notices(endpoint);
        assert!(
            notices.contains("REINDEX them: public.sorted, public.trigrams\""),
            "{notices}"
        );
    }
    cluster.run(&["endpoint", "delete", "reader"]);
    assert_eq!(remove_record(&cluster), Err(tonic::Code::Aborted));

    cluster.sql(
        "old-main",
        "begin; insert into t values (1); prepare transaction 'open'",
    );
    let named = "'open' in database postgres";
    assert!(
        adopt(&cluster, "old-main", &["--check"])
            .to_string()
            .contains(named)
    );
    cluster.refuses(&["platform", "adopt", "old-main"], named);
    wake(&cluster, "old-main");
    assert!(notices("old-main").contains("C.UTF-8 changed"));
    cluster.sql("old-main", "commit prepared 'open'");
    assert_eq!(
        adopt(&cluster, "old-main", &[])["objects"][0]["name"],
        "public.sorted"
    );
    assert!(!notices("old-main").contains("not rebuilt"));

    // This host's version in an unused collation does not show where the index was built.
    source.start(&["fsync=off"]);
    let glibc = run(Command::new("getconf").arg("GNU_LIBC_VERSION"));
    let version = glibc.split_whitespace().last().unwrap();
    source.sql(&format!(
        "update pg_collation set collversion = '{version}' where collname = 'unused'"
    ));
    source.stop(Stop::Clean);
    cluster.import_tenant("same", &source.data_dir(), &["--shards=1"]);
    // The reset starts a compute briefly, for the passwords.
    cluster.run(&["branch", "create", "same/copy"]);
    wake(&cluster, "same-copy");
    let reset = cluster
        .command(&["branch", "reset", "same/copy"])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&reset.stderr);
    assert!(
        reset.status.success() && said.contains("public.sorted"),
        "{reset:?}"
    );
    for endpoint in ["same-main", "same-copy"] {
        wake(&cluster, endpoint);
        let notices = notices(endpoint);
        assert!(
            notices.contains("public.sorted") && !notices.contains("not rebuilt"),
            "{endpoint}: {notices}"
        );
    }
}
