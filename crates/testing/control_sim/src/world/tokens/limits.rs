//! A token's limits contain it without stopping it.

use std::time::Duration;

use lakebed_placement::TimelineState;

use super::*;
use crate::network::Link;
use crate::tests::scenario;

/// An admin and a token that has these branches, and room for two computes and five branches.
async fn with_branches(names: &[&str]) -> (Arc<Principal>, Arc<Principal>) {
    let (admin, _) = set_up().await;
    let limit = |value| v1::NewLimit { value: Some(value) };
    let request = message!(CreateBranchTokenRequest {
        name: "ci",
        tenant: TENANT,
        parent: "main",
        ttl_seconds: 86_400_u64,
        branches: limit(5),
        computes: limit(2)
    });
    let created = BranchTokensClient::new(port(&admin))
        .create_branch_token(request)
        .await;
    let secret = created.unwrap().into_inner().token;
    let verified = site(|s| s.group.leader().authority()).verify(&secret).await;
    let token = verified.unwrap().principal.clone();
    for name in names {
        create(&token, name, "", 0).await.unwrap();
    }
    (admin, token)
}

async fn create(caller: &Arc<Principal>, name: &str, from: &str, ttl: u64) -> Result<TimelineId, Status> {
    let request = message!(CreateBranchRequest {
        tenant: TENANT,
        name: name,
        from: from,
        ttl_seconds: ttl
    });
    ControllerClient::new(port(caller)).create_branch(request).await?;
    Ok(current(name))
}

/// Returns the previous state.
async fn reset(caller: &Arc<Principal>, branch: &str) -> TimelineId {
    let (previous, request) = (
        current(branch),
        message!(ResetBranchRequest {
            tenant: TENANT,
            branch: branch
        }),
    );
    ControllerClient::new(port(caller))
        .reset_branch(request)
        .await
        .unwrap();
    previous
}

async fn delete(caller: &Arc<Principal>, name: &str, purge: bool) -> Result<(), Status> {
    let request = message!(DeleteBranchRequest {
        tenant: TENANT,
        name: name,
        purge: purge
    });
    ControllerClient::new(port(caller))
        .delete_branch(request)
        .await
        .map(drop)
}

async fn undelete(name: &str) {
    rpc!(
        undelete_branch,
        UndeleteBranchRequest {
            tenant: TENANT,
            branch: name
        }
    )
    .await
    .unwrap();
}

fn current(branch: &str) -> TimelineId {
    site(|s| timeline_of(s, branch)).unwrap()
}

/// For how many more hours a timeline can be undeleted.
fn hours_left(id: TimelineId) -> Option<i64> {
    site(|s| {
        let (_, tenant) = s.log.state.find_tenant(TENANT)?;
        let (_, deleted) = tenant.deleted_branches().find(|it| it.0 == id)?;
        Some((deleted.purge_unix_micros - s.log.unix_micros()) / 3_600_000_000)
    })
}

fn has_data(id: TimelineId) -> bool {
    site(|s| {
        s.log
            .state
            .timelines_with_ids()
            .any(|it| it.1 == id && it.2.state == TimelineState::Active)
    })
}

fn running() -> Vec<String> {
    let names = site(|s| BTreeSet::from_iter(s.agents.computes().map(|it| it.endpoint.name.clone())));
    names.into_iter().collect()
}

#[test]
fn only_an_idle_compute_of_the_same_token_gives_way() {
    scenario(0, async {
        with_branches(&["a", "b", "c", "d"]).await;
        let start = |name: &str| starts::connect(name.to_owned());
        let in_use =
            |names: &[&str]| site(|s| s.agents.in_use = names.iter().map(|it| it.to_string()).collect());
        in_use(&["a"]);
        for name in ["main", "a", "b", "c"] {
            start(name).await.unwrap();
        }
        assert_eq!(running(), ["a", "c", "main"]);
        in_use(&["a", "c"]);
        assert_eq!(start("b").await.unwrap_err().code(), Code::ResourceExhausted);

        // An agent that does not respond has stopped nothing.
        in_use(&["a"]);
        let silent = start("c").await.unwrap();
        site(|s| s.cut([Link::To(silent)], Duration::from_secs(3)));
        let _ = start("b").await;
        assert_eq!(running().len(), 3);
        wait(10).await;

        in_use(&[]);
        for result in futures::future::join_all(["a", "b", "c", "d"].map(start)).await {
            assert!(result.is_ok() || result.is_err_and(|it| it.code() == Code::ResourceExhausted));
        }
        assert_eq!(running().len(), 3);
    });
}

#[test]
fn at_the_tenants_limit_a_token_takes_only_its_own_place() {
    scenario(0, async {
        let (admin, _) = with_branches(&["a", "b"]).await;
        create(&admin, "dev", "main", 0).await.unwrap();
        let limit = message!(SetLimitsRequest {
            tenant: TENANT,
            computes: v1::NewLimit { value: Some(2) }
        });
        rpc!(set_limits, tonic::Request::new(limit)).await.unwrap();
        for name in ["main", "a", "b"] {
            starts::connect(name.to_owned()).await.unwrap();
        }
        starts::connect("dev".to_owned()).await.unwrap_err();
        assert_eq!(running(), ["b", "main"]);
    });
}

#[test]
fn the_oldest_states_that_a_token_has_left_are_purged() {
    scenario(0, async {
        site(|s| s.group.config.delete_grace_s = 7 * 86_400);
        let (admin, token) = with_branches(&["pr", "closed", "reclaimed", "parent"]).await;
        let by_admin = [reset(&admin, "pr").await, current("reclaimed")];
        delete(&token, "reclaimed", false).await.unwrap();
        undelete("reclaimed").await;
        delete(&admin, "reclaimed", false).await.unwrap();

        let (parent, child) = (
            current("parent"),
            create(&admin, "child", "parent", 0).await.unwrap(),
        );
        delete(&admin, "child", false).await.unwrap();
        delete(&token, "parent", false).await.unwrap();
        let mut left = vec![parent, current("closed")];
        delete(&token, "closed", false).await.unwrap();
        left.push(create(&token, "brief", "", 1).await.unwrap());
        wait(30).await;
        assert!(left.iter().all(|id| hours_left(*id) == Some(23)));

        for _ in 0..11 {
            left.push(reset(&token, "pr").await);
        }
        wait(5).await;
        let hours = Vec::from_iter(left.into_iter().map(hours_left));
        assert_eq!((&hours[..4], &hours[4..]), (&[None; 4][..], &[Some(23); 10][..]));
        assert_eq!([by_admin[0], by_admin[1], child].map(hours_left), [Some(167); 3]);
        assert!(has_data(parent));
        undelete("child").await;
    });
}

#[test]
fn a_purge_stops_the_computes_before_it_removes_their_timeline() {
    scenario(0, async {
        let (admin, _) = with_branches(&["a"]).await;
        let id = current("a");
        for is_undeleted in [true, false] {
            let agent = starts::connect("a".to_owned()).await.unwrap();
            let changing = starts::lock(agent, "a").await;
            let meanwhile = async {
                wait(3).await;
                assert!(has_data(id));
                if is_undeleted {
                    undelete("a").await;
                }
                drop(changing);
            };
            let (purged, ()) = tokio::join!(delete(&admin, "a", true), meanwhile);
            assert_eq!((purged.is_err(), has_data(id)), (is_undeleted, is_undeleted));
        }
    });
}
