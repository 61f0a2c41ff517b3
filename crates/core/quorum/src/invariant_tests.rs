//! Arbitrary input and stored state never reach an assertion. The simulation cannot show that: its nodes obey the protocol.

use bytes::Bytes;
use lakebed_types::{Generation, Lsn, NodeId, PgVersion, Term};

use crate::acceptor::{self, Acceptor, Durable, Offer};
use crate::history::TermHistory;
use crate::membership::Membership;
use crate::message::{Body, Refusal, Request, Response};
use crate::proposer::{self, Config, Proposer};

const SEEDS: u64 = 3_000;
const STEPS: usize = 200;

/// Values from small ranges, so that many inputs pass the first checks.
struct Arbitrary(u64);

impl Arbitrary {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % limit
    }

    fn number(&mut self) -> u64 {
        if self.below(50) == 0 {
            u64::MAX
        } else {
            self.below(12)
        }
    }

    fn usually(&mut self, expected: u64) -> u64 {
        if self.below(16) == 0 {
            self.number()
        } else {
            expected
        }
    }

    fn lsn(&mut self) -> Lsn {
        Lsn(self.number())
    }

    fn bytes(&mut self) -> Bytes {
        Bytes::from_static(&b"wal"[..self.below(4) as usize])
    }

    fn history(&mut self) -> TermHistory {
        let mut entries = Vec::new();
        let (mut term, mut start) = (self.usually(0), self.usually(1));
        for _ in 0..=self.below(4) {
            entries.push((Term(term), Lsn(start)));
            term = term.saturating_add(1 + self.below(4));
            start = start.saturating_add(self.below(5));
        }
        entries.dedup_by_key(|entry| entry.0);
        TermHistory::new(entries).unwrap()
    }

    fn membership(&mut self) -> Membership {
        Membership {
            generation: Generation(self.usually(1)),
            old: (0..=self.below(3)).map(NodeId).collect(),
            new: (self.below(4) == 0).then(|| (1..self.below(4)).map(NodeId).collect()),
        }
    }

    fn acceptor_input(&mut self, core: &Acceptor) -> acceptor::Input {
        use acceptor::Input;
        let (state, (_, write)) = (core.state(), core.ends());
        let generation = Generation(self.usually(state.membership.generation.0));
        let term = Term(self.usually(state.term.0));
        let (lsn, begin) = (self.lsn(), Lsn(self.usually(write.0)));
        let (history, bytes, membership) = (self.history(), self.bytes(), self.membership());
        let request = match self.below(12) {
            0 => return Input::FlushDone { lsn },
            1 => {
                return Input::ControlPersisted {
                    seq: self.usually(u64::MAX),
                };
            }
            2 => return Input::BackedUp { lsn },
            3 => return Input::Consumed { lsn },
            4 => return Input::FlushedByAll { lsn },
            5 => return Input::Reconfigure { membership },
            6 => {
                let offer = Offer {
                    history,
                    start: self.lsn(),
                    commit: lsn,
                };
                return Input::Recover { offer, begin, bytes };
            }
            7 => Request::Greeting {
                membership,
                system_id: state.system_id,
                pg_version: state.pg_version,
                segment_bytes: state.segment_bytes,
            },
            8 => Request::Vote { generation, term },
            9 => Request::Elected {
                generation,
                term: Term(self.usually(history.last().0.0)),
                common: state.term_history.common_point(begin, &history).unwrap_or(lsn),
                history,
            },
            _ => Request::Append {
                generation,
                term,
                begin,
                bytes,
                commit: lsn,
                truncate: self.lsn(),
            },
        };
        Input::Request {
            from: NodeId(9),
            request,
        }
    }

    fn proposer_input(&mut self, core: &Proposer) -> proposer::Input {
        use proposer::Input;
        let generation = Generation(self.usually(core.membership().generation.0));
        let term = Term(self.usually(core.term().map_or(12, |term| term.0)));
        let (from, history) = (NodeId(self.below(3)), self.history());
        let [flush, commit, truncate, timeline_start] = [(); 4].map(|()| self.lsn());
        let body = match self.below(24) {
            0 | 1 => return Input::Connected(from),
            2 => return Input::LocalWal { end: flush },
            3 => return Input::LocalTrimmed { start: flush },
            4..=7 => {
                return Input::WalRead {
                    acceptor: from,
                    begin: flush,
                    bytes: self.bytes(),
                };
            }
            8 => {
                return Input::Reconfigure {
                    membership: self.membership(),
                };
            }
            9 => {
                return Input::Learners {
                    attempt: self.usually(0),
                    learners: [from].into(),
                };
            }
            10 => {
                return Input::Tick {
                    now_ms: self.number(),
                };
            }
            11 => {
                let all = [
                    Refusal::Term(term),
                    Refusal::Generation(generation),
                    Refusal::Gap(flush),
                    Refusal::Identity,
                ];
                Body::Refused(all[self.below(4) as usize])
            }
            12..=14 => Body::Greeted {
                history,
                flush,
                commit,
                truncate,
                timeline_start,
                may_fold: true,
            },
            15..=17 => Body::Voted {
                history,
                flush,
                truncate,
                timeline_start,
            },
            18..=20 => Body::Applied { flush },
            _ => Body::Appended { flush, commit },
        };
        let msg = Response {
            generation,
            term,
            body,
        };
        Input::Received { from, msg }
    }
}

#[test]
fn no_input_or_stored_state_violates_an_invariant_of_the_acceptor() {
    let (mut refused, mut truncations) = (0, 0);
    for seed in 0..SEEDS {
        let mut any = Arbitrary(seed);
        let state = Durable {
            term: Term(any.number()),
            term_history: any.history(),
            truncate: Lsn(any.usually(1)),
            backup: Lsn(any.usually(1)),
            commit: Lsn(any.usually(1)),
            timeline_start: Lsn(any.usually(1)),
            ..crate::acceptor_tests::acceptor().state().clone()
        };
        let Some(mut core) = Acceptor::new(state, any.lsn()) else {
            refused += 1;
            continue;
        };
        for _ in 0..STEPS {
            let commands = core.handle(any.acceptor_input(&core));
            assert!(!core.is_stopped(), "seed {seed}: {commands:?}");
            truncations += u64::from(matches!(
                commands[..],
                [acceptor::Command::TruncateWal { .. }, ..]
            ));
        }
    }
    assert!(refused > 100 && truncations > 100, "{refused}, {truncations}");
}

#[test]
fn no_input_violates_an_invariant_of_the_proposer() {
    let mut committed = 0;
    for seed in 0..SEEDS {
        let mut any = Arbitrary(seed);
        let config = Config {
            membership: any.membership(),
            system_id: 7,
            pg_version: PgVersion::V16,
            segment_bytes: 1 << 24,
            lease_ms: 100,
            heartbeat_ms: 1,
            election_ms: 100,
            chunk_bytes: 2,
            in_flight_bytes: 4,
            kept_terms: Some(1),
        };
        let mut core = Proposer::new(config, Term(any.number()), 0);
        for _ in 0..STEPS {
            core.handle(any.proposer_input(&core));
        }
        committed += u64::from(core.commit().is_valid());
    }
    assert!(committed > 100, "{committed}");
}
