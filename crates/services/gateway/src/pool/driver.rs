//! The task that starts and ends the pooled backends of one compute, and exchanges their slots with its agent.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use lakebed_proto::v1;
use lakebed_proto::v1::pool_slots_client::PoolSlotsClient;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::backend::{Backend, OpenError};
use super::logins::Logins;
use super::queue::{Demand, Queue, REPLACE_AFTER, Step, WAIT_TIMEOUT};
use super::{Admitted, Client, Origin, Pool, State};
use crate::account::Account;
use crate::directory::cause;
use crate::endpoints::Environment;
use crate::link::{Link, PoolMember};
use crate::lock;
use crate::refusal::Reason;

/// How often pools are checked while no session waits.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// If the compute has stopped, the link ends within this time, and knows why.
const LINK_GRACE: Duration = Duration::from_secs(1);
/// Messages that wait for the agent. Further changes are reported later.
const MAX_UNSENT: usize = 256;
/// How often the agent is told of waiters. Each time, it may recall a slot from another pool.
const REPEAT_INTERVAL: Duration = Duration::from_millis(100);

/// A role and a database.
type Key = [Vec<u8>; 2];

/// The pools of one link.
#[derive(Default)]
pub struct Pools {
    all: Mutex<HashMap<Key, Arc<Pool>>>,
    pub logins: Logins,
    next_id: AtomicU64,
    changed: Arc<Notify>,
}

impl Pools {
    pub fn start(environment: Arc<Environment>, link: Arc<Link>, agent: Channel) -> Arc<Pools> {
        let pools = Arc::new(Pools::default());
        tokio::spawn(
            Driver {
                environment,
                link,
                pools: pools.clone(),
            }
            .run(agent),
        );
        pools
    }

    /// Adds a session that Postgres has admitted. `None` unless it has logged in with SCRAM.
    pub fn join(
        &self,
        environment: Arc<Environment>,
        account: Account,
        admitted: Arc<Admitted>,
        terminations: Option<u64>,
    ) -> Option<Client> {
        let (key, password) = (
            [account.startup.user(), account.database()].map(<[u8]>::to_vec),
            account.key.clone()?,
        );
        let create = || {
            let state = State {
                queue: Queue::new(Instant::now()),
                reported: Demand::default(),
                reported_waits: None,
                shares_state: false,
                password: password.clone(),
            };
            Arc::new(Pool {
                id: self.next_id.fetch_add(1, Ordering::Relaxed),
                state: Mutex::new(state),
                changed: self.changed.clone(),
            })
        };
        let pool = lock(&self.all).entry(key).or_insert_with(create).clone();
        lock(&pool.state).password = password;
        let thread = Handle::current();
        Some(Client::new(
            pool,
            Origin {
                account,
                admitted,
                terminations,
                environment,
                thread,
            },
        ))
    }
}

struct Driver {
    environment: Arc<Environment>,
    link: Arc<Link>,
    pools: Arc<Pools>,
}

impl Driver {
    async fn run(self, agent: Channel) {
        tokio::select! {
            () = self.link.ended() => {}
            Err(status) = self.exchange(agent) => {
                // The agent has freed the slots, so their backends must end.
                let _ = timeout(LINK_GRACE, self.link.ended()).await;
                let (route, cause) = (self.link.route(), cause(&status));
                self.link.end(Reason::Lost.because(format!("the gateway lost the pool of endpoint \"{}\": {cause}", route.name)));
            }
        }
        lock(&self.pools.all).clear();
    }

    /// Returns only with an error.
    async fn exchange(&self, agent: Channel) -> Result<(), Status> {
        let (demands, receiver) = mpsc::channel(MAX_UNSENT);
        let mut first = v1::PoolDemand::default();
        (first.endpoint, first.ticket) = (self.link.route().name.clone(), self.link.awake().ticket);
        let _ = demands.try_send(first);
        let mut grants = PoolSlotsClient::new(agent)
            .share_pools(ReceiverStream::new(receiver))
            .await?
            .into_inner();
        loop {
            let mut interval = IDLE_INTERVAL;
            lock(&self.pools.all).retain(|key, pool| {
                let mut state = lock(&pool.state);
                self.advance(pool, &mut state);
                if state.queue.has_waiters() {
                    interval = REPLACE_AFTER;
                }
                report(key, pool, &mut state, &demands)
            });
            tokio::select! {
                grant = grants.message() => self.apply(&grant?.ok_or_else(|| Status::unavailable("the compute has stopped"))?),
                () = self.pools.changed.notified() => {}
                () = sleep(interval) => self.pools.logins.sweep(Instant::now()),
            }
        }
    }

    fn apply(&self, grant: &v1::PoolGrant) {
        if let Some(pool) = lock(&self.pools.all).values().find(|pool| pool.id == grant.pool) {
            let mut state = lock(&pool.state);
            state.queue.grant(grant.granted, grant.recalled);
            state.shares_state = grant.shares_state;
        }
    }

    fn advance(&self, pool: &Arc<Pool>, state: &mut State) {
        if state.queue.has_waiters() && self.link.awake().pooler_port == 0 {
            while let Some(waiter) = state.queue.withdraw(|_| true) {
                waiter.fail("the endpoint no longer has a pool");
            }
        }
        state.queue.review(Instant::now(), |backend| backend.lingers());
        while let Some(step) = state.queue.step(Instant::now()) {
            match step {
                Step::Open(waiter) => {
                    let (origin, member) = (waiter.origin.clone(), PoolMember::new(self.link.clone()));
                    waiter.origin.thread.spawn(open(pool.clone(), origin, member));
                }
                Step::Close(backend) => drop(tokio::spawn(close(
                    self.environment.clone(),
                    pool.clone(),
                    backend,
                ))),
                Step::TimeOut(waiter) => waiter.fail(format!(
                    "no backend of the pool became free within {WAIT_TIMEOUT:?}"
                )),
            }
        }
    }
}

/// Sends the pool's demand if it has changed. Returns whether the pool is still needed.
fn report(
    [role, database]: &Key,
    pool: &Arc<Pool>,
    state: &mut State,
    demands: &mpsc::Sender<v1::PoolDemand>,
) -> bool {
    let now = Instant::now();
    let (demand, (waiting, longest)) = (state.queue.demand(now), state.queue.waits(now));
    let is_due = state
        .reported_waits
        .map_or(waiting > 0, |last| now - last >= REPEAT_INTERVAL);
    let is_unused = Arc::strong_count(pool) == 1 && !state.queue.has_slots();
    if demand == state.reported && !is_unused && !is_due {
        return true;
    }
    let mut message = v1::PoolDemand::default();
    (message.role, message.database) = (role.clone().into(), database.clone().into());
    (message.pool, message.seen, message.returned) = (pool.id, demand.seen, demand.returned);
    (message.wants, message.starves, message.closed) = (demand.wants, demand.starves, is_unused);
    (message.pinned, message.has_spare) = (demand.pinned, demand.has_spare);
    (message.waiting, message.longest_wait_ms) = (waiting as u64, longest.as_millis() as u64);
    if demands.try_send(message).is_err() {
        return true;
    }
    (state.reported, state.reported_waits) = (demand, (waiting > 0).then_some(now));
    !is_unused
}

async fn open(pool: Arc<Pool>, origin: Arc<Origin>, member: PoolMember) {
    let (class, password) = (origin.admitted.profile.class, lock(&pool.state).password.clone());
    let opening = Backend::open(&origin, &password, member);
    let opened = timeout(WAIT_TIMEOUT, opening).await;
    let mut state = lock(&pool.state);
    match opened {
        Ok(Ok(backend)) => {
            let next = state.queue.opened(class, backend, Instant::now());
            state.lend(next);
        }
        Ok(Err(OpenError::Other(cause))) => {
            state.queue.failed(class);
            match state
                .queue
                .withdraw(|waiter| Arc::ptr_eq(&waiter.origin, &origin))
            {
                Some(waiter) => waiter.fail(cause),
                None => tracing::debug!(cause, "cannot start a pooled backend"),
            }
        }
        Ok(Err(OpenError::Limit)) | Err(_) => {
            state.queue.failed(class);
            state.queue.pause_opening(Instant::now());
        }
    }
    pool.changed.notify_one();
}

async fn close(environment: Arc<Environment>, pool: Arc<Pool>, mut backend: Box<Backend>) {
    backend.close(&environment).await;
    drop(backend);
    lock(&pool.state).queue.closed();
    pool.changed.notify_one();
}
