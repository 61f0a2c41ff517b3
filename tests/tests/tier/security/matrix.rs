//! Every RPC, stream and route, as the schemas list them, with credentials that must not open it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use lakebed_pgtest::wait_until;
use lakebed_proto::stream::pages::{PageStream, PageStreamError};
use lakebed_proto::{access, convert, v1};
use lakebed_tests::deployment::Deployment;
use lakebed_transport::frame::{self, Frame, Inbound};
use lakebed_transport::stream::{self, PROPOSE, TUNNEL};
use lakebed_transport::{Security, Socket};
use lakebed_types::{TenantId, TimelineId};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::codegen::{Service, http};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{Token, https, https_all, only_ca, settings, token};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Their responses show only what the caller may see.
const FILTERED: &str = "GetMember GetStatus ListTenants ListEndpointPolicies";
const TENANT_READS: &str = "GetBranchHistory ResolveTime ListBranchTree ListSnapshots GetSnapshotSchedule ListOperations GetOperation \
    GetTenant ListBranches GetSafekeepers ResolveBranch GetEndpoint ListEndpoints ListAudit GetLakeJob ListLakeJobs \
    ListLimits ListUsage GetFollower ListFollowers";
const TENANT_CHANGES: &str = "SetRetention CreateBranch RestoreBranch ResetBranch DetachBranch DeleteBranch UndeleteBranch \
    UpdateBranch CreateSnapshot DeleteSnapshot RestoreSnapshot SetSnapshotSchedule ReplaceBranch UpgradeAndSwitch CancelOperation DeleteBranchKeepingChildren \
    ProtectBranch ChangeSettings CreateEndpoint UpdateEndpoint DeleteEndpoint ControlEndpoint ControlLakeJob DeleteLakeJob EraseLakeJob \
    GetBranchLogin SetAccessRules CreateEndpointWithPolicy UpdateEndpointWithPolicy \
    AdoptPlatform GetPlatformAdoption UpdateTenant HandOverEndpoint UpgradeBranch GetBranchUpgrade AbortBranchUpgrade ReadEndpointLog ListSessions";
const BRANCH_READS: &str = "GetMember ResolveBranch ResolveTime GetTimelineStatus ReadWal FollowWal FindBoundary GetRelation ListRelations \
    GetLsnByTime LeaseHistory GetConfiguration GetKeyCondition ReportXmin PAGES";
const BRANCH_WRITES: &str =
    "Basebackup PutFile ChangeConfiguration ReportSettled ReportCaughtUp CollectXmins PROPOSE";

/// A tunnel to the Unix socket.
const LAKE_TUNNEL: &str = "LAKE_TUNNEL";

struct Rpc {
    service: String,
    method: String,
    /// Type, name and number of the fields of its request.
    fields: Vec<(String, String, u32)>,
    request: String,
}

fn rpcs() -> Vec<Rpc> {
    let files = fs::read_dir(format!("{ROOT}/proto"))
        .unwrap()
        .map(|file| fs::read_to_string(file.unwrap().path()).unwrap());
    let schema: String = files
        .collect::<String>()
        .lines()
        .map(|line| line.split("//").next().unwrap().to_owned() + " ")
        .collect();
    let words: Vec<&str> = schema
        .split(|c: char| !c.is_alphanumeric() && !"_=".contains(c))
        .filter(|word| !matches!(*word, "" | "stream"))
        .collect();
    let (mut service, mut all) = ("", Vec::new());
    for window in words.windows(3) {
        match *window {
            ["service", name, "rpc"] => service = name,
            ["rpc", method, request] => {
                let start = words
                    .windows(2)
                    .position(|pair| pair == ["message", request])
                    .unwrap()
                    + 2;
                let body: Vec<&str> = words[start..]
                    .iter()
                    .copied()
                    .take_while(|word| !matches!(*word, "message" | "enum" | "service" | "syntax"))
                    .collect();
                let fields = body.windows(4).filter(|field| field[2] == "=");
                let fields = fields
                    .map(|field| {
                        (
                            field[0].to_owned(),
                            field[1].to_owned(),
                            field[3].parse().unwrap(),
                        )
                    })
                    .collect();
                all.push(Rpc {
                    service: service.to_owned(),
                    method: method.to_owned(),
                    fields,
                    request: request.to_owned(),
                });
            }
            _ => {}
        }
    }
    assert_eq!(all.len(), schema.matches(" rpc ").count());
    all
}

/// The branch `acme/main`, which every request names.
struct Victim {
    cluster: Deployment,
    tenant: TenantId,
    timeline: TimelineId,
}

impl Victim {
    fn timeline(&self) -> v1::TimelineRef {
        convert::timeline_ref(self.tenant, self.timeline)
    }

    fn shard(&self) -> v1::ShardRef {
        v1::ShardRef {
            tenant: self.timeline().tenant,
            index: 0,
            count: 1,
        }
    }

    fn request(&self, rpc: &Rpc) -> Vec<u8> {
        let mut message = Vec::new();
        for (kind, name, number) in &rpc.fields {
            let value = match (kind.as_str(), name.as_str()) {
                ("string", "tenant") => b"acme".to_vec(),
                ("string", "branch") => b"main".to_vec(),
                ("string", "endpoint") => b"acme-main".to_vec(),
                ("string", "name") if rpc.request.contains("Endpoint") => b"acme-main".to_vec(),
                ("string", "name") if rpc.request.contains("LakeJob") => b"job".to_vec(),
                ("string", "name") if rpc.request == "DeleteBranchRequest" => b"main".to_vec(),
                ("string", "from") => b"dev".to_vec(),
                ("bytes", "tenant") => self.tenant.0.to_vec(),
                ("bytes", "timeline") => self.timeline.0.to_vec(),
                ("TimelineRef", _) => self.timeline().encode_to_vec(),
                ("CreateEndpointRequest", _) => v1::CreateEndpointRequest {
                    tenant: "acme".to_owned(),
                    ..Default::default()
                }
                .encode_to_vec(),
                ("ShardRef", _) => self.shard().encode_to_vec(),
                ("uint64", "term") => {
                    prost::encoding::uint64::encode(*number, &1, &mut message);
                    continue;
                }
                _ => continue,
            };
            prost::encoding::bytes::encode(*number, &value, &mut message);
        }
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    }

    /// The nodes that serve a service.
    fn nodes(service: &str) -> &'static [&'static str] {
        match service {
            // One of them forwards to the leader.
            "AgentPlacement" | "BranchImports" | "BranchUpgrades" | "Controller" | "EndpointRestarts"
            | "NodeHealth" | "TenantSettings" => &["c1", "c2"],
            "BranchOperations" | "Branches" | "EndpointLogs" | "LakeErasure" | "UnknownTimelines" => {
                &["c1", "c2"]
            }
            "ComputeLogs" | "PoolLogins" | "PoolSlots" | "ComputeUsage" | "SettingChecks"
            | "SizeHistories" | "UpgradeSteps" => &["a1"],
            "BranchLifetimes" => &["c1", "c2"],
            "ReplayLimits" | "TimelineTrims" => &["p101"],
            "BranchHistories" => &["c1", "c2"],
            "Feeds" | "FollowerTasks" | "Followers" | "Platforms" => &["c1", "c2"],
            "ComputePlatforms" | "FeedSteps" | "FeedTasks" => &["a1"],
            "TenantLimits" => &["c1", "c2"],
            "ComputeLimits" => &["a1"],
            "AgentDepartures" | "EndpointSessions" | "KeptFiles" => &["c1", "c2"],
            "ComputeSessions" => &["a1"],
            "HostLoads" => &["a1"],
            "ShardLoads" => &["p101"],
            "Accounting" => &["c1", "c2"],
            "Meters" => &["s1", "p101", "a1"],
            "ShardInventories" => &["p101"],
            "EndpointPolicies" => &["c1", "c2"],
            "ReaderProbes" => &["a1"],
            "BranchTokens" => &["c1", "c2"],
            "BranchLogins" | "TokenTasks" | "Standbys" => &["a1"],
            "Witness" => &["s1"],
            "Raft" => &["c1"],
            "Safekeeper" => &["s1"],
            "Pageserver" | "StandbyFeedback" => &["p101"],
            "TenantKeys" => &["s1", "p101"],
            // Only `lakebed up` has a supervisor, but an agent's port checks the call all the same.
            "Agent" | "ComputeRestarts" | "EndpointPasswords" | "Supervisor" => &["a1"],
            other => panic!("no node is known for the service {other}"),
        }
    }

    fn channel(&self, credentials: Option<&Path>, node: &str) -> Channel {
        let address = self.cluster.address(node);
        match credentials {
            Some(directory) => Security::client(directory, None)
                .unwrap()
                .channel(&address)
                .unwrap(),
            None => lakebed_transport::connect_lazy(&address).unwrap(),
        }
    }

    async fn call(&self, channel: &mut Channel, rpc: &Rpc) -> Result<Code, tonic::transport::Error> {
        let request = http::Request::post(format!("/lakebed.v1.{}/{}", rpc.service, rpc.method))
            .header("content-type", "application/grpc");
        let request = request
            .body(tonic::body::Body::new(axum::body::Body::from(self.request(rpc))))
            .unwrap();
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await?;
        let response = channel.call(request).await?;
        Ok(Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code()))
    }

    async fn stream(&self, credentials: Option<&Path>, name: &str) -> Code {
        let address = self.cluster.address(
            BTreeMap::from([
                ("PROPOSE", "s1"),
                ("PAGES", "p101"),
                ("TUNNEL", "a1"),
                (LAKE_TUNNEL, "a1"),
            ])[name],
        );
        let is_tunnel = name.ends_with("TUNNEL");
        let mut socket = match credentials {
            Some(directory) => Security::client(directory, None)
                .unwrap()
                .open(&address, None)
                .await
                .unwrap(),
            None => Socket::from(stream::connect(&address).await.unwrap()),
        };
        if name == "PAGES" {
            let mut pages = PageStream::over(socket);
            let at = Some(v1::ReadPoint::default());
            pages
                .ask(&v1::GetPagesRequest {
                    shard: Some(self.shard()),
                    timeline: self.timeline().timeline,
                    at,
                    ..Default::default()
                })
                .unwrap();
            return match pages.answer().await {
                Err(PageStreamError::Ended(status)) => status.code(),
                answer => answer.map(|_| Code::Ok).unwrap(),
            };
        }
        let mut out = BytesMut::from(&if is_tunnel { TUNNEL } else { PROPOSE }.bytes()[..]);
        if is_tunnel {
            frame::put(
                &v1::Tunnel {
                    endpoint: "acme-main".to_owned(),
                    lake: (name == LAKE_TUNNEL).then(v1::LakeTunnel::default),
                    ..Default::default()
                },
                &mut out,
            )
            .unwrap();
        } else {
            let greeting = v1::ProposerGreeting {
                protocol_version: lakebed_proto::quorum::PROTOCOL_VERSION,
                timeline: Some(self.timeline()),
                cluster: Some(v1::ClusterIdentity {
                    system_identifier: 1,
                    postgres_major: 15,
                    wal_segment_bytes: 16 << 20,
                    data_checksums: false,
                }),
                membership: Some(v1::Membership {
                    generation: 1,
                    current: vec![1],
                    next: Vec::new(),
                }),
                codec: 0,
            };
            frame::put(
                &v1::ProposerMessage {
                    message: Some(v1::proposer_message::Message::Greeting(greeting)),
                },
                &mut out,
            )
            .unwrap();
        }
        socket.write_all(&out).await.unwrap();
        socket.flush().await.unwrap();
        if is_tunnel && socket.read_u8().await.unwrap() == 0 {
            return Code::Ok;
        }
        let mut inbound = Inbound::default();
        loop {
            match inbound.next::<v1::AcceptorMessage>().unwrap() {
                Some(Frame::End(end)) => return frame::status(end).code(),
                Some(Frame::Message(_)) => return Code::Ok,
                None => assert!(inbound.read(&mut socket).await.unwrap() > 0),
            }
        }
    }
}

fn streams() -> Vec<String> {
    let source = fs::read_to_string(format!("{ROOT}/crates/platform/transport/src/stream/mod.rs")).unwrap();
    let names = source
        .lines()
        .filter_map(|line| line.strip_prefix("pub const ")?.split_once(": Preamble"));
    names.map(|(name, _)| name.to_owned()).collect()
}

/// A caller, what it must be able to do, what it may do but is not tried, and how all else is refused.
struct Case {
    name: &'static str,
    credentials: Option<PathBuf>,
    reads: Vec<&'static str>,
    changes: &'static str,
    refusal: Code,
}

fn case(name: &'static str, credentials: &Path, reads: &[&'static str], changes: &'static str) -> Case {
    let reads = reads.iter().flat_map(|list| list.split_whitespace()).collect();
    Case {
        name,
        credentials: Some(credentials.to_owned()),
        reads,
        changes,
        refusal: Code::PermissionDenied,
    }
}

#[test]
fn every_rpc_has_a_rule() {
    for rpc in rpcs() {
        assert!(
            access::rule(&format!("/lakebed.v1.{}/{}", rpc.service, rpc.method)).is_some(),
            "{} has no rule",
            rpc.method
        );
    }
}

#[test]
fn nothing_opens_without_the_right_credential() {
    let cluster = Deployment::start(settings(2, 1), &["s1", "p101", "a1", "g1"]);
    let expired = token(&cluster, "expired --role admin --ttl 1s");
    let revoked = token(&cluster, "revoked --role admin");
    cluster.run(&["token", "revoke", &revoked.id]);
    cluster.create_tenant("acme", 1);
    cluster.create_tenant("rival", 1);
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.run(&["branch", "reset", "acme/dev"]);
    cluster.run(&["lake", "sync", "job", "--branch=acme/main", "--from=file:///lake"]);
    let scoped = |role: &str, scope: &str| token(&cluster, &format!("someone --role {role} --for {scope}"));
    let (manager, viewer, rival) = (
        scoped("tenant-admin", "acme"),
        scoped("viewer", "acme"),
        scoped("tenant-admin", "rival"),
    );
    let (compute, replica) = (scoped("compute", "acme/main"), scoped("replica", "acme/main"));
    let (sibling, foreign) = (scoped("compute", "acme/dev"), scoped("compute", "rival/main"));
    let owner = scoped("branches", "acme/main");
    let observer = token(&cluster, "observer --role viewer");
    for node in ["c1", "c2", "s1", "p101", "a1", "g1"] {
        let status = |token: &Token| https(&cluster, node, ("GET", "/metrics"), &token.curl(), None).0;
        wait_until("the expiry and the revocation", || {
            (status(&observer), status(&expired), status(&revoked)) == (200, 401, 401)
        });
    }
    let main = https(
        &cluster,
        "c1",
        ("GET", "/v1/tenants/acme/branches/main"),
        &observer.curl(),
        None,
    )
    .1;
    let acme = https(
        &cluster,
        "c1",
        ("GET", "/v1/tenants/acme"),
        &observer.curl(),
        None,
    )
    .1;
    let (tenant, timeline) = (
        acme["id"].as_str().unwrap().parse().unwrap(),
        main["timeline"].as_str().unwrap().parse().unwrap(),
    );

    let stranger = |name, credentials| Case {
        name,
        credentials,
        reads: Vec::new(),
        changes: "",
        refusal: Code::Unauthenticated,
    };
    let cases = [
        stranger("no TLS", None),
        stranger("no credential", Some(only_ca(&cluster, "none"))),
        stranger("an expired token", Some(expired.directory.clone())),
        stranger("a revoked token", Some(revoked.directory.clone())),
        case("another tenant's admin", &rival.directory, &[FILTERED], ""),
        case("another tenant's compute", &foreign.directory, &["GetMember"], ""),
        case(
            "another branch's compute",
            &sibling.directory,
            &["GetMember GetKeyCondition"],
            "",
        ),
        case(
            "a viewer",
            &observer.directory,
            &[FILTERED, TENANT_READS, "ListPlatforms ListAgents"],
            "",
        ),
        case(
            "the tenant's viewer",
            &viewer.directory,
            &[FILTERED, TENANT_READS],
            "",
        ),
        case(
            "the tenant's admin",
            &manager.directory,
            &[
                FILTERED,
                TENANT_READS,
                "GetConfiguration ExplainPage InspectShard",
            ],
            TENANT_CHANGES,
        ),
        case("a branch token", &owner.directory, &[FILTERED, TENANT_READS], ""),
        case("a replica", &replica.directory, &[BRANCH_READS], ""),
        case(
            "the compute",
            &compute.directory,
            &[BRANCH_READS, BRANCH_WRITES],
            "",
        ),
        case(
            "a gateway",
            &cluster.credentials("gateway", "g1"),
            &["GetMember GetTrust GetVerifier ResolveReaders ProbeReader SharePools CheckLogin TUNNEL"],
            "RegisterGateway ReportParkedSessions ReportHealth ResolveEndpoint Attach ReportSessions",
        ),
        case(
            "a lake worker",
            &cluster.credentials("lake", "l1"),
            &[
                "GetMember GetTrust RegisterLakeWorker ResolveLakeEndpoint AdvanceLakeCopy ImportTimeline",
                LAKE_TUNNEL,
            ],
            "",
        ),
    ];
    let (victim, rpcs, streams) = (
        Victim {
            cluster,
            tenant,
            timeline,
        },
        rpcs(),
        streams(),
    );
    assert_eq!(streams.len(), 3);
    let mut wrong = Vec::new();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for case in &cases {
            let mut judge = |name: &str, code: Code| {
                let is_refused = matches!(code, Code::Unauthenticated | Code::PermissionDenied);
                if if case.reads.contains(&name) {
                    is_refused
                } else {
                    code != case.refusal
                } {
                    wrong.push(format!("{name} by {}: {code:?}", case.name));
                }
            };
            let mut channels = BTreeMap::new();
            for rpc in rpcs
                .iter()
                .filter(|rpc| !case.changes.split_whitespace().any(|name| name == rpc.method))
            {
                for node in Victim::nodes(&rpc.service) {
                    let open = || victim.channel(case.credentials.as_deref(), node);
                    let channel = channels.entry(node).or_insert_with(open);
                    let mut code = victim.call(channel, rpc).await;
                    // Nodes do not keep connections without a valid credential open.
                    if code.is_err() && case.refusal == Code::Unauthenticated {
                        *channel = open();
                        code = victim.call(channel, rpc).await;
                    }
                    judge(&rpc.method, code.unwrap());
                }
            }
            for name in streams.iter().map(String::as_str).chain([LAKE_TUNNEL]) {
                judge(name, victim.stream(case.credentials.as_deref(), name).await);
            }
        }
    });

    let cluster = &victim.cluster;
    let reset = cluster.json(&["operation", "list"]).remove(0);
    let path = format!("/v1/operations/{}", reset["id"].as_str().unwrap());
    for (token, expected) in [
        (&rival, [404, 404]),
        (&viewer, [200, 403]),
        (&manager, [200, 409]),
    ] {
        let requests = [("GET", path.clone()), ("POST", format!("{path}/cancel"))];
        assert_eq!(
            requests.map(|(method, path)| https(cluster, "c2", (method, &path), &token.curl(), None).0),
            expected
        );
    }
    let document = https(cluster, "c1", ("GET", "/openapi.json"), &[], None).1;
    let mut routes: Vec<(&str, String, String)> = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        let id = if path.contains("operations") {
            format!("split-{tenant}-1")
        } else {
            "1".to_owned()
        };
        let path = path
            .replace("{tenant}", "acme")
            .replace("{branch}", "main")
            .replace("{endpoint}", "acme-main")
            .replace("{agent}", "a1")
            .replace("{job}", "job")
            .replace("{shard}", "0")
            .replace("/explain", "/explain?relation=base/5/1259&block=0")
            .replace("{id}", &id);
        routes.extend(
            methods
                .as_object()
                .unwrap()
                .keys()
                .map(|method| ("c2", method.to_uppercase(), path.clone())),
        );
    }
    for node in ["c1", "s1", "p101", "a1", "g1"] {
        routes.extend(
            ["/healthz", "/metrics", "/v1/status"].map(|path| (node, "GET".to_owned(), path.to_owned())),
        );
        assert_eq!(
            lakebed_tests::http_get(&cluster.process(node).admin, "/livez"),
            "ok\n"
        );
        assert_eq!(cluster.process(node).health().0, 401);
    }
    routes.extend(
        [
            ("s1", "POST", "/v1/scrub"),
            ("p101", "PUT", "/v1/compaction"),
            ("p101", "GET", "/v1/layers"),
            ("p101", "GET", "/v1/pages/hot"),
        ]
        .map(|(node, method, path)| (node, method.to_owned(), path.to_owned())),
    );
    let mut requests = Vec::new();
    for (node, method, path) in &routes {
        let body = (path == "/v1/endpoints" && method == "POST")
            .then_some(r#"{"tenant": "acme", "branch": "main", "name": "new"}"#);
        requests.push((*node, method.as_str(), path.as_str(), body));
    }
    // A node may close a connection without a valid credential during its next request.
    let close = vec!["--header".to_owned(), "Connection: close".to_owned()];
    let [by_nobody, by_expired, by_rival, by_compute, by_observer] = [
        close.clone(),
        [expired.curl(), close].concat(),
        rival.curl(),
        compute.curl(),
        observer.curl(),
    ]
    .map(|credential| https_all(cluster, &requests, &credential));
    for (number, (node, method, path)) in routes.iter().enumerate() {
        let lists = [
            "/v1/tenants",
            "/v1/endpoints",
            "/v1/followers",
            "/v1/lake/jobs",
            "/v1/audit",
            "/v1/operations",
            "/v1/usage",
            "/v1/whoami",
        ];
        let is_list = method == "GET" && lists.contains(&path.as_str());
        let is_content = path.ends_with("/settings")
            || path.ends_with("/policy")
            || path.ends_with("/log")
            || path.ends_with("/platform-adoption")
            || path.contains("/explain")
            || path.contains("/upgrades/");
        let is_read = method == "GET" && !is_content && path != "/v1/tokens";
        for (name, answers, expected) in [
            ("no credential", &by_nobody, 401),
            ("an expired token", &by_expired, 401),
            (
                "another tenant's admin",
                &by_rival,
                if is_list { 200 } else { 403 },
            ),
            ("the compute", &by_compute, 403),
            ("a viewer", &by_observer, if is_read { 200 } else { 403 }),
        ] {
            let (status, answer) = answers[number].clone();
            let leaks = name.starts_with("another") && status == 200 && answer.to_string().contains("acme");
            // The tenant is not encrypted, and follows nothing.
            let expected =
                if expected == 200 && (path.ends_with("/encryption") || path.ends_with("/follower")) {
                    404
                } else {
                    expected
                };
            if status != expected || leaks {
                wrong.push(format!("{method} {path} on {node} by {name}: {status} {answer}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
