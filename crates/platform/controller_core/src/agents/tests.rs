use super::*;
use crate::peers::testing::*;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn beat(agents: &mut Agents, agent: &str, process: u64, endpoints: &[&str]) -> Result<(), Status> {
    let report = |name: &&str| {
        let state = if *name == "failed" {
            EndpointState::Failed
        } else {
            EndpointState::Running
        };
        v1::EndpointReport {
            name: (*name).to_owned(),
            status: Some(v1::EndpointStatus {
                state: state.into(),
                ..Default::default()
            }),
        }
    };
    let request = v1::RegisterAgentRequest {
        agent: Some(v1::AgentInfo {
            address: format!("{agent}:{process}"),
            max_computes: 2,
            ..Default::default()
        }),
        process,
        endpoints: endpoints.iter().map(report).collect(),
        ..Default::default()
    };
    agents.record(&name(agent), request, &BTreeMap::new(), &BTreeMap::new())
}

#[test]
fn only_what_ran_on_a_silent_agent_is_restarted_and_fenced() {
    let mut agents = Agents::new(TIMEOUTS);
    assert!(agents.peers.is_awaited(&name("a")));
    beat(&mut agents, "a", 1, &["main", "failed"]).unwrap();
    assert!(agents.failed().map(|(name, _)| name).eq(["failed"]));
    agents.expect(&name("a"), "waking", Resources::NONE);
    wait(&mut agents.peers, 4);
    assert!(agents.orphans().is_empty());
    wait(&mut agents.peers, 5);
    assert!(agents.orphans().iter().eq(["main", "waking"]));
    assert_eq!(agents.address(&name("a")), None);
    assert!(agents.may_run(&name("a"), "main") && !agents.may_run(&name("a"), "idle"));
    assert!(agents.may_run(&name("never-heard"), "idle"));
    assert_eq!(agents.choose(&[], "new", Resources::NONE, |_| ()), None);
}

#[test]
fn an_endpoint_that_is_suspended_between_two_heartbeats_of_a_new_agent_stays_down() {
    let mut agents = Agents::new(TIMEOUTS);
    beat(&mut agents, "a", 1, &["main", "dev"]).unwrap();
    wait(&mut agents.peers, 4);
    // The claim of the new process overtakes its first heartbeat.
    agents.claimed(&name("a"), "main", Resources::NONE);
    beat(&mut agents, "a", 2, &[]).unwrap();
    agents.cancel_restart("a", "main");
    beat(&mut agents, "a", 2, &[]).unwrap();
    assert!(agents.orphans().iter().eq(["dev"]));
}

#[test]
fn a_silent_agents_compute_needs_fencing_until_the_agent_reports_again() {
    let mut agents = Agents::new(TIMEOUTS);
    beat(&mut agents, "a", 1, &["main"]).unwrap();
    for minute in 1..10 {
        wait(&mut agents.peers, minute * 60);
        agents.orphans();
        assert!(agents.needs_fencing(&name("a"), "main") && !agents.needs_fencing(&name("a"), "idle"));
    }
    beat(&mut agents, "a", 1, &[]).unwrap();
    assert!(!agents.needs_fencing(&name("a"), "main"));
}

#[test]
fn a_compute_that_starts_after_its_claim_has_expired_needs_fencing() {
    // The seconds at which heartbeats arrive. Two at once may be copies.
    for (heartbeats, expected) in [(&[][..], true), (&[8], true), (&[4, 4], true), (&[8, 9], false)] {
        let mut agents = Agents::new(TIMEOUTS);
        beat(&mut agents, "a", 1, &[]).unwrap();
        agents.claimed(&name("a"), "main", Resources::NONE);
        wait(&mut agents.peers, 4);
        beat(&mut agents, "a", 1, &[]).unwrap();
        assert!(!agents.needs_fencing(&name("a"), "main"));
        agents.confirmed(&name("a"), "main");
        for second in heartbeats {
            wait(&mut agents.peers, *second);
            beat(&mut agents, "a", 1, &[]).unwrap();
        }
        wait(&mut agents.peers, 600);
        agents.orphans();
        assert_eq!(
            agents.needs_fencing(&name("a"), "main"),
            expected,
            "{heartbeats:?}"
        );
    }
}

#[test]
fn a_stalled_leader_loses_no_agent() {
    let mut agents = Agents::new(TIMEOUTS);
    beat(&mut agents, "a", 1, &["main"]).unwrap();
    agents.peers.advance(Duration::from_secs(60));
    assert!(agents.orphans().is_empty());
    assert_eq!(agents.address(&name("a")), Some("a:1"));
    assert!(
        agents.is_new() && agents.choose(&[], "new", Resources::NONE, |_| ()).is_none(),
        "it may have died meanwhile"
    );
}

#[test]
fn a_name_belongs_to_one_process_at_a_time() {
    let mut agents = Agents::new(TIMEOUTS);
    beat(&mut agents, "a", 1, &["main"]).unwrap();
    assert!(beat(&mut agents, "a", 2, &[]).is_err());
    wait(&mut agents.peers, 3);
    beat(&mut agents, "a", 2, &[]).unwrap();
    assert!(agents.orphans().iter().eq(["main"]));
}

#[test]
fn computes_go_to_the_emptiest_agent_away_from_their_siblings() {
    let mut agents = Agents::new(TIMEOUTS);
    for (agent, running) in [("a", &["1", "2"][..]), ("b", &["3"]), ("c", &[])] {
        beat(&mut agents, agent, 1, running).unwrap();
    }
    assert_eq!(
        agents.choose(&[], "new", Resources::NONE, |_| ()),
        Some(name("c"))
    );
    assert_eq!(
        agents.choose(&[&name("c")], "new", Resources::NONE, |_| ()),
        Some(name("b"))
    );
}
