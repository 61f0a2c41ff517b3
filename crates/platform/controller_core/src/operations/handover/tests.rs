use std::time::Duration;

use lakebed_placement::State;
use lakebed_placement::operation::{OperationId, Operations};
use lakebed_placement::records::BranchRef;

use super::*;
use crate::operations::{self, View};
use crate::peers::testing::TIMEOUTS;
use crate::{Leader, drain};

const STATE: &[u8] = include_bytes!("../../../../../../tests/fixtures/controller-state-8.json");
const NAME: &str = "acme-main";

fn endpoint(state: &State) -> &Endpoint {
    state.find_endpoint(NAME).unwrap().endpoint
}

/// A forced handover of an endpoint on agent `a` that has a new setting and a new memory limit.
fn begin(to: &str) -> (State, Operation) {
    let mut state = State::decode(STATE).unwrap();
    let found = state.find_endpoint(NAME).unwrap();
    let (tenant, timeline, name) = (found.tenant.0, found.timeline.0, found.name.clone());
    let timelines = &mut state.tenants.get_mut(&tenant).unwrap().timelines;
    let endpoints = &mut timelines.get_mut(&timeline).unwrap().endpoints;
    let endpoint = endpoints.get_mut(&name).unwrap();
    endpoint.agent = "a".parse().ok();
    let options = endpoint.options.get_or_insert_default();
    (options.settings, options.memory_bytes) = ([("new".into(), "1".into())].into(), 1 << 30);
    let mut own = Handover::new(state.find_endpoint(NAME).unwrap(), to.parse().ok());
    own.force = true;
    let branch = BranchRef {
        tenant,
        name: "main".parse().unwrap(),
        timeline,
    };
    (
        state,
        Operation::new(OperationId(1), branch, Kind::Handover(own), 1),
    )
}

/// Bit N of `elections` replaces the leader during step N, whose result is lost.
fn play(to: &str, starts: fn(&Endpoint) -> bool, elections: u32) -> (Endpoint, String) {
    let ((mut state, mut operation), mut core) = (begin(to), Leader::new(TIMEOUTS));
    (0..10).for_each(|second| core.advance(Duration::from_secs(second)));
    let (table, mut term, mut stopped_term) = (Operations::default(), 1, 0);
    for step in 0..32 {
        let context = Context::new(&state, View::new(&table, &table), &core.agents, term, 0);
        let (now, mut effect) = (endpoint(&state), None);
        let failure = (!starts(now)).then(|| "FATAL".to_owned());
        let next = match operations::next(context, &operation) {
            Step::Store(change) => {
                effect = change.effect;
                change.operation
            }
            Step::Act(Action::Handover(Call::Replace {
                request, is_return, ..
            })) => {
                stopped_term = term;
                let reply = v1::ComputeReplacement {
                    previous: (!is_return).then(Default::default),
                    ended: Vec::from_iter(request.force.then(|| "a listener".to_owned())),
                    failure: failure.filter(|_| request.to_agent.is_empty()),
                };
                let report = Report::Replaced(Replaced::new(now.generation, reply));
                operations::after(context, &operation, Ok(report))
            }
            Step::Act(_) => {
                let result = failure.map_or(Ok(Report::Done), |cause| Err(Status::aborted(cause)));
                operations::after(context, &operation, result)
            }
            _ => break,
        };
        assert!(next.phase >= operation.phase);
        if elections >> step & 1 == 1 {
            term += 1;
            continue;
        }
        if let Some(effect) = effect {
            assert!(
                operation.phase == Phase::Reverting || stopped_term == term,
                "it may be running"
            );
            effect.into_entry(0).apply(&mut state).unwrap();
        }
        operation = next;
    }
    assert!(!operation.is_running());
    assert!(matches!(
        operation.kind,
        Kind::Handover(Handover { previous: None, .. })
    ));
    let message = operation.failure.map(|failure| failure.message);
    (endpoint(&state).clone(), message.unwrap_or_default())
}

#[test]
fn elections_do_not_change_how_a_handover_ends() {
    let check = |to, starts: fn(&Endpoint) -> bool, agent: &str, is_reverted, outcome: &str| {
        let expected = match outcome {
            "" => String::new(),
            _ => format!(
                "the new compute of endpoint {NAME} failed to start, and {outcome}: FATAL; the handover ended a listener"
            ),
        };
        for elections in (0..1024_u32).filter(|bits| bits.count_ones() <= 2) {
            let (found, message) = play(to, starts, elections);
            assert_eq!(message, expected, "{elections:b}");
            assert_eq!(found.options() == Options::default(), is_reverted);
            assert_eq!(found.agent, agent.parse().ok());
        }
    };
    for to in ["a", "b"] {
        let reverted = "it runs again on agent a with the previous new, memory limit";
        check(to, |_| true, to, false, "");
        check(to, |now| now.options().settings.is_empty(), "a", true, reverted);
        check(to, |_| false, "a", true, "it fails with the previous options too");
    }
    let only_on_a = |now: &Endpoint| now.agent == "a".parse().ok();
    check("b", only_on_a, "a", false, "it runs again on agent a");
}

#[test]
fn a_new_leader_lets_a_failed_move_return_to_its_draining_agent() {
    let ((mut state, operation), mut core) = (begin("b"), Leader::new(TIMEOUTS));
    let (agent, mut table): (Name, _) = ("a".parse().unwrap(), Operations::default());
    let change = lakebed_placement::records::RecordChange::DrainAgent {
        agent: agent.clone(),
        draining: true,
        force: false,
    };
    let entry = Effect::Records(Box::new(change)).into_entry(0);
    entry.apply(&mut state).unwrap();
    table.put(operation, 0);
    let order = drain::resume(&mut core, &state, &table).remove(0);
    assert!(!core.agents.drains.turns_away(&agent, NAME));
    drain::finished(&mut core, order, None);
    assert!(core.agents.drains.turns_away(&agent, NAME));
}

#[test]
fn a_stopping_agent_waits_for_a_doubtful_successor_and_for_transactions() {
    let ((state, _), mut core) = (begin("b"), Leader::new(TIMEOUTS));
    let [a, b]: [Name; 2] = ["a", "b"].map(|name| name.parse().unwrap());
    let register = |core: &mut Leader, agent: &Name| {
        let mut report = v1::EndpointReport::default();
        let status = report.status.get_or_insert_default();
        (report.name, status.state) = (NAME.to_owned(), v1::EndpointState::Running.into());
        let mut request = v1::RegisterAgentRequest::default();
        let info = request.agent.get_or_insert_default();
        (info.name, info.address, info.max_computes) = (agent.to_string(), format!("{agent}:1"), 4);
        request.endpoints.extend((*agent == a).then_some(report));
        crate::endpoints::heartbeat(core, &state, agent, request).unwrap();
    };
    let leaving = |core: &mut Leader, force| drain::depart(core, &state, &a, 0, force).unwrap().leaving;
    register(&mut core, &a);
    assert_eq!(leaving(&mut core, false), 0);
    register(&mut core, &b);
    core.agents.host_failures = [(NAME.to_owned(), [(b, Default::default())].into())].into();
    assert_eq!([false, true].map(|force| leaving(&mut core, force)), [1, 0]);
    assert!(drain::plan(&mut core, &state).is_empty());
    core.agents.host_failures.clear();
    assert_eq!(drain::plan(&mut core, &state)[0].wait_ms, 10_000);
}
