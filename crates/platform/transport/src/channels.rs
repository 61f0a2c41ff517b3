//! One gRPC channel for each address.
//!
//! A TLS handshake costs a server far more than a small request. Clients that connected again whenever it was slow would keep
//! it slow. So an attempt to connect outlives the call that began it, and a channel that may only be slow is rarely replaced.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::{connect, delegated, on_behalf_of};

/// Before this age, only a transport error replaces a channel.
const MIN_AGE: Duration = Duration::from_secs(10);
/// The timeouts of [`connect`] are shorter, but do not cover the start of HTTP/2.
const LONGEST_ATTEMPT: Duration = Duration::from_secs(11);

type Failure = Arc<dyn Error + Send + Sync>;
/// Empty until it has ended. A channel comes with the time at which it was opened.
type Attempt = watch::Receiver<Option<Result<(Channel, Instant), Failure>>>;

/// Channels by address.
#[derive(Debug, Default)]
pub struct Channels(Mutex<BTreeMap<String, Attempt>>);

impl Channels {
    /// The channel to an address. Concurrent callers share one attempt to open it.
    ///
    /// # Errors
    /// As [`connect`].
    pub async fn get(&self, address: &str) -> Result<Channel, Failure> {
        let mut attempt = self.attempt(address);
        let ended = attempt
            .wait_for(Option::is_some)
            .await
            .map_err(|error| Arc::new(error) as Failure)?;
        ended.clone().expect("it has ended").map(|(channel, _)| channel)
    }

    fn attempt(&self, address: &str) -> Attempt {
        let is_usable = |attempt: &&Attempt| {
            let is_running = attempt.has_changed().is_ok();
            attempt.borrow().as_ref().map_or(is_running, Result::is_ok)
        };
        let mut all = self.lock();
        if let Some(known) = all.get(address).filter(is_usable) {
            return known.clone();
        }
        let ((sender, attempt), address) = (watch::channel(None), address.to_owned());
        all.insert(address.clone(), attempt.clone());
        tokio::spawn(on_behalf_of(delegated(), async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                result = timeout(LONGEST_ATTEMPT, connect(&address)) => {
                    let result = match result {
                        Ok(result) => result.map_err(|error| Arc::new(error) as Failure),
                        Err(elapsed) => Err(Arc::new(elapsed) as Failure),
                    };
                    sender.send_replace(Some(result.map(|channel| (channel, Instant::now()))));
                }
            }
        }));
        attempt
    }

    /// Notes a call that got no response. After a partition, an old connection can hang although a new one works.
    pub fn timed_out(&self, address: &str) {
        self.close_at_age(address, MIN_AGE);
    }

    /// Notes a call that has failed.
    pub fn failed(&self, address: &str, status: &Status) {
        if status.source().is_some() {
            self.close(address);
        } else if matches!(status.code(), Code::Unavailable | Code::Unknown) {
            // The server's own response. A new connection may reach another server behind the address.
            self.close_at_age(address, MIN_AGE);
        }
    }

    /// Makes the next call connect again. Calls in progress continue.
    pub fn close(&self, address: &str) {
        self.close_at_age(address, Duration::ZERO);
    }

    fn close_at_age(&self, address: &str, age: Duration) {
        let is_due = |attempt: &Attempt| matches!(&*attempt.borrow(), Some(Ok((_, opened))) if opened.elapsed() >= age);
        let mut all = self.lock();
        if all.get(address).is_some_and(is_due) {
            all.remove(address);
        }
    }

    /// Forgets the other addresses.
    pub fn retain(&self, is_wanted: impl Fn(&str) -> bool) {
        self.lock().retain(|address, _| is_wanted(address));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Attempt>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    thread_local!(static HANDSHAKES: Cell<u32> = const { Cell::new(0) });

    fn with_slow_handshakes() -> Channels {
        crate::simulate(Some(|address| {
            HANDSHAKES.set(HANDSHAKES.get() + 1);
            let channel = crate::connect_lazy(&address.replace("refusing", "not a host"));
            Box::pin(async {
                sleep(5 * SECOND / 2).await;
                channel
            })
        }));
        Channels::default()
    }

    #[tokio::test(start_paused = true)]
    async fn a_handshake_outlives_the_calls_that_time_out() {
        let channels = with_slow_handshakes();
        for is_open in [false, false, true, true] {
            assert_eq!(
                timeout(SECOND, channels.get("127.0.0.1:1")).await.is_ok(),
                is_open
            );
            channels.timed_out("127.0.0.1:1");
        }
        assert_eq!(HANDSHAKES.get(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_broken_channel_is_replaced_at_once_and_a_slow_one_rarely() {
        let (channels, address) = (with_slow_handshakes(), "127.0.0.1:1");
        channels.get(address).await.unwrap();
        for (seconds, status, handshakes) in [
            (9, Status::unavailable("no leader"), 1),
            (2, Status::not_found(""), 1),
            (0, Status::unavailable("no leader"), 2),
            (0, Status::from_error("reset".into()), 3),
        ] {
            sleep(seconds * SECOND).await;
            channels.failed(address, &status);
            channels.get(address).await.unwrap();
            assert_eq!(HANDSHAKES.get(), handshakes, "{status}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_that_hangs_is_given_up() {
        crate::simulate(Some(|_| Box::pin(std::future::pending())));
        let channels = Channels::default();
        let ended = timeout(60 * SECOND, channels.get("127.0.0.1:1")).await;
        ended.unwrap().unwrap_err();
        with_slow_handshakes();
        channels.get("127.0.0.1:1").await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_that_nobody_saw_is_not_given_to_a_later_call() {
        let channels = with_slow_handshakes();
        timeout(SECOND, channels.get("refusing:1")).await.unwrap_err();
        sleep(MIN_AGE).await;
        channels.get("refusing:1").await.unwrap_err();
        assert_eq!(HANDSHAKES.get(), 2);
    }
}
