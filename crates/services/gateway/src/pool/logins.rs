//! Remembers the outcome of a login for later clients with the same startup packet.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use lakebed_pgwire::claim::Defaults;
use lakebed_pgwire::startup::Startup;
use lakebed_proto::v1::LoginCheck;

use super::{InitialValues, Profile};
use crate::lock;

/// For each compute. An entry takes about 20 KiB.
const MAX_LOGINS: usize = 1024;
const MAX_GREETING_BYTES: usize = 16 << 10;
const LIFETIME: Duration = Duration::from_secs(600);

/// What Postgres has made of a startup packet.
pub struct Admitted {
    /// Its parameters and notices.
    pub greeting: Vec<u8>,
    pub defaults: Defaults,
    pub profile: Profile,
    pub values: InitialValues,
}

struct Entry {
    /// Of the catalogs, before and after the login.
    version: String,
    since: Instant,
    admitted: Arc<Admitted>,
}

#[derive(Default)]
pub struct Logins(Mutex<HashMap<BytesMut, Entry>>);

fn packet(startup: &Startup, check: &LoginCheck) -> BytesMut {
    let (mut packet, mut startup) = (BytesMut::new(), startup.clone());
    if check.ignores_origin {
        startup.set_origin(None);
    }
    startup.encode(&mut packet);
    packet
}

impl Logins {
    pub fn get(&self, startup: &Startup, check: &LoginCheck) -> Option<Arc<Admitted>> {
        let entries = lock(&self.0);
        let entry = entries.get(&packet(startup, check))?;
        (entry.version == check.version).then(|| entry.admitted.clone())
    }

    pub fn insert(&self, startup: &Startup, check: &LoginCheck, admitted: Arc<Admitted>) {
        if check.version.is_empty()
            || admitted.greeting.len() + admitted.profile.text.len() > MAX_GREETING_BYTES
        {
            return;
        }
        let (mut entries, since) = (lock(&self.0), Instant::now());
        if entries.len() >= MAX_LOGINS {
            let oldest = entries.values().map(|entry| entry.since).min();
            entries.retain(|_, entry| Some(entry.since) != oldest);
        }
        entries.insert(
            packet(startup, check),
            Entry {
                version: check.version.clone(),
                since,
                admitted,
            },
        );
    }

    pub(super) fn sweep(&self, now: Instant) {
        lock(&self.0).retain(|_, entry| now - entry.since < LIFETIME);
    }
}
