//! Admits an authenticated client to the pool.
//!
//! Postgres itself checks its privileges and yields its defaults, in a backend that ends at once. That outcome stands for later
//! clients with the same startup packet, for as long as the agent finds the catalogs unchanged.

use std::sync::Arc;

use lakebed_pgwire::claim::Defaults;
use lakebed_pgwire::raw::RawMessage;
use lakebed_pgwire::startup::{CancelKey, Startup};
use lakebed_pgwire::{frontend, reply};
use lakebed_proto::v1;
use tokio::time::timeout_at;

use super::{Login, Pooling, unexpected};
use crate::link::Link;
use crate::pool::{self, Admitted, InitialValues, Profile};
use crate::refusal::{Failure, Reason};
use crate::wire::BackendWire;

pub(super) enum Admission {
    Pooled(Defaults, Option<pool::Client>),
    /// The session keeps the backend in which its login trigger ran.
    Direct(Box<BackendWire>, Option<CancelKey>),
}

impl Login<'_> {
    pub(super) async fn check_login(
        &self,
        route: &v1::EndpointInfo,
    ) -> Result<Option<v1::LoginCheck>, Failure> {
        let names = [self.account.startup.user(), self.account.database()];
        self.account
            .endpoint
            .check_login(route, names, self.deadline)
            .await
    }

    pub(super) async fn admit(&mut self, link: &Arc<Link>) -> Result<Admission, Failure> {
        if let Some(admitted) = self.repeat_greeting(link) {
            return self.join_pool(link, admitted);
        }
        let _permit = timeout_at(self.deadline, link.admissions.acquire())
            .await
            .map_err(|_| {
                Reason::Limit.because("too many pooled connections are starting; try again later")
            })?;
        match self.repeat_greeting(link) {
            Some(admitted) => self.join_pool(link, admitted),
            None => Box::pin(self.ask_postgres(link)).await,
        }
    }

    fn repeat_greeting(&mut self, link: &Arc<Link>) -> Option<Arc<Admitted>> {
        let check = self.check.as_ref().filter(|_| self.pooling == Pooling::Gateway)?;
        let admitted = link
            .pools(&self.shared.environment)
            .logins
            .get(&self.account.startup, check)?;
        if !self.is_resuming {
            reply::authentication_ok(&mut self.client.wire.output);
        }
        self.client.wire.output.extend_from_slice(&admitted.greeting);
        Some(admitted)
    }

    async fn ask_postgres(&mut self, link: &Arc<Link>) -> Result<Admission, Failure> {
        self.shared.environment.metrics.pool_backend_starts.inc();
        let (wire, request) = self.dial_at(link, false, Startup::encode).await?;
        let mut wire = self.answer(link, wire, request).await?;
        if !self.is_resuming {
            reply::authentication_ok(&mut self.client.wire.output);
        }
        let (mut defaults, start) = (Defaults::default(), self.client.wire.output.len());
        let mut note = |message: &RawMessage| {
            defaults.read(message);
            true
        };
        let key = self.until_ready(link, &mut wire, &mut note).await?;
        let greeting = self.client.wire.output[start..].to_vec();
        let query = match self.pooling {
            Pooling::Gateway => "SHOW lakebed.session_defaults",
            _ => Defaults::QUERY,
        };
        frontend::query(&mut wire.output, query);
        self.until_ready(link, &mut wire, &mut note).await?;
        if defaults.has_login_trigger() {
            return Ok(Admission::Direct(Box::new(wire), key));
        }
        let described = match self.pooling {
            Pooling::Gateway => Some(self.describe(link, &mut wire).await?),
            _ => None,
        };
        frontend::terminate(&mut wire.output);
        // The backend counts towards connection limits until it has exited.
        wire.close().await;
        let Some((profile, values)) = described else {
            return Ok(Admission::Pooled(defaults, None));
        };
        let admitted = Arc::new(Admitted {
            greeting,
            defaults,
            profile,
            values,
        });
        if let Some(before) = &self.check
            && let Ok(Some(after)) = self.check_login(&link.route()).await
            && after.version == before.version
        {
            link.pools(&self.shared.environment).logins.insert(
                &self.account.startup,
                &after,
                admitted.clone(),
            );
        }
        self.join_pool(link, admitted)
    }

    async fn describe(
        &mut self,
        link: &Link,
        wire: &mut BackendWire,
    ) -> Result<(Profile, InitialValues), Failure> {
        frontend::query(&mut wire.output, Profile::QUERY);
        let mut profile = None;
        let note = |message: &RawMessage| {
            profile = profile.take().or(Profile::read(message));
            true
        };
        self.until_ready(link, wire, note).await?;
        let reading = async {
            let values = InitialValues::read(wire).await;
            values
                .map_err(|error| Failure::Transient(format!("the connection to its compute failed: {error}")))
        };
        let values = self
            .account
            .endpoint
            .guard(&link.route(), self.deadline, reading)
            .await?;
        Ok((profile.ok_or_else(unexpected)?, values))
    }

    fn join_pool(&self, link: &Arc<Link>, admitted: Arc<Admitted>) -> Result<Admission, Failure> {
        let (environment, defaults) = (&self.shared.environment, admitted.defaults.clone());
        let terminations = self.check.as_ref().and_then(|check| check.terminations);
        let client =
            link.pools(environment)
                .join(environment.clone(), self.account.clone(), admitted, terminations);
        Ok(Admission::Pooled(defaults, Some(client.ok_or_else(unexpected)?)))
    }
}
