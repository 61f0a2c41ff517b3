//! Routes a login for a branch's read-only name to one of its readers. The session then stays on that endpoint.

mod choice;
pub mod group;
pub mod health;
pub mod position;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_all};
use lakebed_proto::v1;
use tokio::time::{Instant, timeout_at};

use crate::account::Account;
use crate::endpoint::Endpoint;
use crate::lock;
use crate::refusal::{Failure, Reason, Refusal};
use crate::server::Shared;
use choice::{Candidate, Condition};

/// How long a login waits for a reader before it chooses again. It doubles with each failure, so slow readers still serve.
const PATIENCE: Duration = Duration::from_secs(3);

/// The reader on which a session of a read-only name runs.
#[derive(Clone)]
pub struct Reader {
    pub group: Arc<v1::ReaderGroup>,
    id: u64,
}

impl Reader {
    /// The group may be outdated, and the reader's name may since have gone to an endpoint that can write.
    pub fn check(&self, route: &v1::EndpointInfo) -> Result<(), Refusal> {
        if (route.id, route.mode()) == (self.id, v1::EndpointMode::Replica) {
            return Ok(());
        }
        Err(Reason::Route.because(format!("reader \"{}\" was removed", route.name)))
    }
}

/// The choices of one login.
pub struct Selection<'a> {
    shared: &'a Shared,
    /// The entry of the name that the client gave.
    named: Arc<Endpoint>,
    /// With the token that counts this login towards its load.
    chosen: Option<(Arc<Endpoint>, Arc<()>)>,
    /// A stopped reader that should share the load.
    spare: Option<Arc<Endpoint>>,
    refused: Vec<String>,
    patience: Duration,
}

impl Selection<'_> {
    pub fn new(shared: &Shared, named: Arc<Endpoint>) -> Selection<'_> {
        Selection {
            shared,
            named,
            chosen: None,
            spare: None,
            refused: Vec::new(),
            patience: PATIENCE,
        }
    }

    /// Points the account at a reader, and returns the deadline for it. `None`: the name is that of an ordinary endpoint.
    pub async fn next(&mut self, account: &mut Account) -> Result<Option<Instant>, Failure> {
        let environment = &self.shared.environment;
        let Some(group) = group::find(environment, &self.named).await? else {
            return Ok(None);
        };
        let endpoints = &self.shared.endpoints;
        let mut readers = Vec::new();
        for name in group.readers.keys() {
            readers.push(endpoints.get(name).map_or_else(|| endpoints.add(name), Ok)?);
        }
        let probes: Vec<_> = readers
            .iter()
            .map(|reader| health::probe(environment, reader))
            .collect();
        join_all(
            probes
                .iter()
                .map(|probe| timeout_at(probe.due, probe.result.clone())),
        )
        .await;
        let reader = loop {
            let results = probes.iter().map(|probe| &probe.result);
            let pending: Vec<_> = results
                .clone()
                .filter(|result| result.peek().is_none())
                .cloned()
                .collect();
            let conditions = results.map(|result| result.peek().cloned().unwrap_or_else(Condition::silent));
            match self.choose(&group, &readers, conditions) {
                Err(_) if !pending.is_empty() => drop(select_all(pending).await),
                chosen => break chosen?,
            }
        };
        let id = group.readers[&reader.name];
        (account.endpoint, account.reader) = (reader, Some(Reader { group, id }));
        Ok(Some(Instant::now() + self.patience))
    }

    fn choose(
        &mut self,
        group: &v1::ReaderGroup,
        readers: &[Arc<Endpoint>],
        conditions: impl Iterator<Item = Condition>,
    ) -> Result<Arc<Endpoint>, Failure> {
        // Held until this login is counted, so that a burst is spread too.
        let mut turn = lock(&self.named.group.turn);
        let candidate = |(reader, condition): (&Arc<Endpoint>, Condition)| Candidate {
            condition: condition.within(group.max_lag_ms),
            sessions: reader.link().map_or(0, |link| link.connections()) + reader.health.logins(),
            has_failed: reader.health.has_failed(),
        };
        let candidates: Vec<_> = readers.iter().zip(conditions).map(candidate).collect();
        let Some(index) = choice::choose(&candidates, *turn) else {
            let causes = readers
                .iter()
                .zip(&candidates)
                .filter_map(|(reader, it)| match &it.condition {
                    Condition::Unavailable(cause) => Some(format!("{}: {cause}", reader.name)),
                    _ => None,
                });
            let causes = causes.collect::<Vec<_>>().join("; ");
            return Err(Failure::Transient(format!(
                "no reader can take the session ({causes})"
            )));
        };
        *turn = index + 1;
        self.spare = choice::spare(&candidates, index).map(|spare| readers[spare].clone());
        self.chosen = Some((readers[index].clone(), readers[index].health.count_login()));
        Ok(readers[index].clone())
    }

    /// Makes a failure transient if another reader may succeed. A reader's second refusal is final.
    pub fn failed(&mut self, account: &Account, failure: Failure) -> Failure {
        let Some((reader, _)) = self.chosen.take().filter(|_| !account.was_relayed) else {
            return failure;
        };
        let problem = match failure {
            Failure::Transient(problem) => problem,
            Failure::Refused(refusal)
                if matches!(refusal.reason, Reason::Unavailable | Reason::Route)
                    && !self.refused.contains(&reader.name) =>
            {
                self.refused.push(reader.name.clone());
                if refusal.reason == Reason::Route {
                    // The client may be at fault.
                    return Failure::Transient(refusal.message);
                }
                refusal.message
            }
            failure => return failure,
        };
        reader.health.note_failure();
        self.patience = (2 * self.patience).min(self.shared.environment.config.wake_timeout());
        Failure::Transient(format!("reader {}: {problem}", reader.name))
    }

    /// Only an authenticated client starts a further reader.
    pub fn succeeded(self) {
        let Some(spare) = self.spare else { return };
        let deadline = Instant::now() + self.shared.environment.config.wake_timeout();
        if spare.health.logins() == 0 {
            let counted = spare.health.count_login();
            tokio::spawn(async move {
                if spare.join(deadline).await.is_err() {
                    spare.health.note_failure();
                }
                drop(counted);
            });
        }
    }
}
