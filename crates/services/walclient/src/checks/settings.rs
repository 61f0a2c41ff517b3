//! Compares the source's settings with the branch's, which are as of the copy.

use std::collections::BTreeMap;

use anyhow::Context;
use lakebed_catalog::Query;
use lakebed_control_client::controller::{connect_any, told};
use lakebed_page_client::configuration::Stored;
use lakebed_pgconf::{managed, syntax};
use lakebed_proto::v1;
use serde::Deserialize;

use super::{Findings, Sql, some_of};

const CHECK: &str = "configuration";
/// Settings that belong to the source's host or its replication, or can hold secrets.
const NOT_COMPARED: &str = "^(ssl|archive_|recovery_|primary_|unix_socket_|lakebed[.]|cluster_name|allow_alter_system|full_page_writes)\
    |standby_(names|slots)$|(_file|_directory|command|conninfo|password|secret|key|token)$";

/// A row of `pg_settings`.
#[derive(Deserialize)]
pub(super) struct Setting {
    name: String,
    /// With its unit.
    shown: String,
    /// In `unit`.
    setting: String,
    unit: Option<String>,
    is_default: bool,
}

impl Setting {
    pub fn query() -> Query<Vec<Setting>> {
        let select = format!(
            "select lower(name) as name, current_setting(name) as shown, setting, unit,
               source = 'default' or setting is not distinct from boot_val as is_default
             from pg_settings where source in ('default', 'configuration file', 'command line')
               and setting is not null and name !~ '{NOT_COMPARED}' and coalesce(sourcefile, '') !~ '/lakebed.conf$'"
        );
        Query::rows("settings", &select)
    }

    /// Whether `written`, in a configuration file, gives the source's value.
    fn is(&self, written: &str) -> bool {
        let plain = |text: &str| text.replace([' ', '"'], "").to_lowercase();
        let unit = self
            .unit
            .as_deref()
            .and_then(|unit| quantity(unit, 1.0))
            .unwrap_or(1.0);
        plain(written) == plain(&self.shown)
            || quantity(written, unit).is_some_and(|value| Some(value) == quantity(&self.setting, unit))
            || syntax::boolean(written).is_some_and(|value| Some(value) == syntax::boolean(&self.setting))
    }
}

/// Bytes or microseconds. A bare number is a multiple of `unit`.
fn quantity(text: &str, unit: f64) -> Option<f64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let factor = match &text[number.len()..] {
        "" => return Some(number.parse::<f64>().ok()? * unit),
        "us" => 1.0,
        "ms" => 1e3,
        "s" => 1e6,
        "min" => 6e7,
        "h" => 36e8,
        "d" => 864e8,
        size => 1024_f64.powi(
            ["B", "kB", "MB", "GB", "TB"]
                .iter()
                .position(|known| *known == size)? as i32,
        ),
    };
    Some(if number.is_empty() {
        factor
    } else {
        number.trim().parse::<f64>().ok()? * factor
    })
}

/// The settings that the branch lacks, as arguments of `lakebed config set`.
pub(super) fn differences(source: &[Setting], stored: &BTreeMap<String, String>) -> Vec<(String, String)> {
    let differs = |it: &&Setting| {
        let is_settable = managed::refusal(&it.name, &it.shown).is_none()
            && (managed::find(&it.name).is_none() || it.name == "wal_level");
        is_settable
            && !stored
                .get(&it.name)
                .map_or(it.is_default, |written| it.is(written))
    };
    let argument = |it: &Setting| {
        (
            it.name.clone(),
            format!("'{}={}'", it.name, it.shown.replace('\'', "'\\''")),
        )
    };
    source.iter().filter(differs).map(argument).collect()
}

pub(super) async fn compare(
    sql: &mut Sql,
    feed: &v1::Feed,
    controllers: &[String],
    out: &mut Findings,
) -> anyhow::Result<()> {
    let v1::BranchInfo {
        tenant_name, name, ..
    } = feed.branch.as_ref().context("the follower has no branch yet")?;
    let stored = Stored::read(connect_any(controllers).await?.1, tenant_name, name)
        .await
        .map_err(told)?;
    let stored = stored
        .settings()
        .0
        .into_iter()
        .map(|it| (it.name.to_lowercase(), it.value));
    let (names, arguments): (Vec<_>, Vec<_>) =
        differences(&sql.get(Setting::query()).await?, &stored.collect())
            .into_iter()
            .unzip();
    if !names.is_empty() {
        let fix = format!("lakebed config set {tenant_name}/{name} {}", arguments.join(" "));
        out.warn(
            CHECK,
            format!("these settings differ from the source's: {}", some_of(&names)),
            fix,
        );
    }
    Ok(())
}

/// The one of a promotion's findings that concerns child branches too. Its command is too long for a feed's report.
pub fn drift(findings: &[v1::FollowerFinding]) -> Option<v1::FollowerFinding> {
    let mut found = findings.iter().find(|it| it.check == CHECK)?.clone();
    found.fix = "`lakebed follow promote --check` prints the command that sets them".to_owned();
    Some(found)
}
