//! A replica cannot change the record, so it runs only while its host suits the data that it has replayed.

use anyhow::ensure;
use lakebed_ingest::rmgr;
use lakebed_ingest::standby::StandbyRecord;
use lakebed_pghost::platform::{COLUMN_VERSIONS, Record};
use lakebed_survey::{Connections, Finding, Origin, Platform, Transition, Uses};
use lakebed_wal::stream::RawRecord;

use super::{MARKER, publish, refusal};
use crate::feedback::hold::Login;
use crate::lifecycle::instance::Instance;

/// `XLOG_RESTORE_POINT`, whose data is a timestamp and a name.
const RESTORE_POINT: u8 = 0x70;
const REMEDY: &str =
    "move its primary with `lakebed platform adopt`; for a past state, create a branch there and move that";
const FOREIGN: &str = "this host's collation libraries or architecture differ from the primary's";

/// Stops a following replica before WAL that its start has not checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Guard {
    /// Its platform is not the primary's, so any new table or index may depend on the difference.
    is_foreign: bool,
}

impl Guard {
    pub(crate) fn new(instance: &Instance, record: Option<&Record>, follows: bool) -> Guard {
        Guard {
            is_foreign: follows && Transition::new(record, &instance.host().components).reorders(),
        }
    }

    pub(crate) fn admit(self, manager: u8, record: &RawRecord) -> anyhow::Result<()> {
        if manager == rmgr::XLOG {
            let record = record.decode()?;
            let name = record
                .main_data
                .get(size_of::<i64>()..)
                .and_then(|name| name.split(|byte| *byte == 0).next());
            ensure!(
                record.info & 0xF0 != RESTORE_POINT || name != Some(MARKER.as_bytes()),
                "the primary has moved to another platform"
            );
        } else if manager == rmgr::STANDBY && self.is_foreign {
            let is_lock = matches!(
                StandbyRecord::of(&record.decode()?)?,
                Some(StandbyRecord::Locks(_))
            );
            ensure!(!is_lock, "the schema is changing, and {FOREIGN}");
        }
        Ok(())
    }

    /// Checks a replica whose Postgres runs, before it is announced. Returns its platform and notices.
    pub(crate) async fn check(
        self,
        instance: &Instance,
        record: Option<&Record>,
        has_locks: bool,
    ) -> anyhow::Result<(Platform, Vec<String>)> {
        let host = instance.host();
        let transition = Transition::new(record, &host.components);
        let platform = Platform::running(host, transition.suspect());
        if transition.is_harmless_to_read() {
            return Ok((platform, Vec::new()));
        }
        let login = Login::new(
            &instance.config,
            &instance.config.own_connection()?,
            instance.owner(),
        );
        let mut server = Connections::new(|database| login.session(database));
        let mut uses = Box::pin(Uses::read(&mut server)).await;
        if has_locks && self.is_foreign {
            uses.gap = Some("the primary is changing the schema".to_owned());
        }
        let mut conflicts = transition.conflicts(&uses);
        // Any release can read stamped values.
        conflicts.remove(COLUMN_VERSIONS);
        if !conflicts.is_empty() {
            publish(instance, &Finding::new(host.major, transition, &uses, &[]));
            return Err(refusal(instance, (transition, &conflicts), &uses, REMEDY));
        }
        let origin = match record {
            Some(_) => Origin::default(),
            None => Box::pin(Origin::read(&mut server, &uses, host)).await,
        };
        let unchecked = uses
            .gap
            .map(|gap| format!("the branch's collations and extensions were not checked: {gap}"));
        let foreign = self
            .is_foreign
            .then(|| format!("{FOREIGN}, so the replica restarts whenever the schema changes"));
        Ok((
            platform,
            unchecked
                .into_iter()
                .chain(foreign)
                .chain(origin.notices)
                .collect(),
        ))
    }
}
