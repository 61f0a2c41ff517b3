//! What a promotion does not carry over.

use lakebed_catalog::Query;
use lakebed_proto::v1;
use lakebed_proto::v1::follower_finding::Severity::Note;

use super::{APPLICATION_NAME, Findings, Sql, settings, some_of};
use crate::server::is_lakebed;
use crate::source::Source;

/// None of the findings is an error: the source may have stopped already.
pub async fn promotion(source: &Source, feed: &v1::Feed, controllers: &[String]) -> Vec<v1::FollowerFinding> {
    let mut out = Findings::default();
    if let Err(error) = inspect(source, feed, controllers, &mut out).await {
        let message = format!(
            "the source's unlogged rows, slots and changed settings do not carry over, and cannot all be listed: {error:#}"
        );
        out.warn("source", message, "");
    }
    out.add(
        Note,
        "sequences",
        "sequences skip some values, as on a promoted standby",
        "",
    );
    out.worst_first()
}

async fn inspect(
    source: &Source,
    feed: &v1::Feed,
    controllers: &[String],
    out: &mut Findings,
) -> anyhow::Result<()> {
    let (mut connection, server, address) = source.primary(APPLICATION_NAME).await?;
    if is_lakebed(&mut connection).await? {
        out.add(
            Note,
            "endpoints",
            "the other region's endpoint options, branches, snapshots and lake jobs stay there",
            "",
        );
    } else if server.format.timeline != 1 {
        let message = format!(
            "the source is on timeline {} and the branch on 1, so neither it nor its standbys can continue as standbys of the branch",
            server.format.timeline
        );
        out.warn(
            "way-back",
            message,
            "for a way back, run `pg_basebackup -R` against the promoted endpoint",
        );
    }
    drop(connection);
    let mut sql = Sql::open(&address, Sql::first_database(&address)).await?;
    let mut unlogged = Vec::new();
    for (database, names) in sql.everywhere(&address, unlogged_relations, out).await? {
        unlogged.extend(names.iter().map(|name| format!("{name} in {database}")));
    }
    let mut slots = sql
        .texts("select slot_name from pg_replication_slots where not temporary")
        .await?;
    slots.retain(|slot| feed.options.as_ref().is_none_or(|options| options.slot != *slot));
    let subscriptions = sql
        .texts("select subname from pg_subscription where subenabled")
        .await?;
    let ending = "select name from pg_settings where name in ('archive_mode', 'synchronous_standby_names') and setting not in ('', 'off')";
    for (check, names, message, fix) in [
        (
            "unlogged",
            unlogged,
            "these unlogged tables and sequences will be reset",
            "to keep one: ALTER TABLE name SET LOGGED;",
        ),
        (
            "slots",
            slots,
            "these replication slots do not carry over",
            "let their consumers catch up, and create the slots again before clients write",
        ),
        (
            "subscriptions",
            subscriptions,
            "the new primary takes over these subscriptions",
            "their publishers must admit the agents' hosts",
        ),
        (
            "archiving",
            sql.texts(ending).await?,
            "these settings have no effect on the branch",
            "the safekeepers and object storage replace them; see docs/use/backups.md",
        ),
    ] {
        if !names.is_empty() {
            out.warn(check, format!("{message}: {}", some_of(&names)), fix);
        }
    }
    settings::compare(&mut sql, feed, controllers, out).await
}

fn unlogged_relations() -> Query<Vec<String>> {
    Query::value(
        "unlogged",
        "to_json(array(select oid::regclass::text from pg_class where relpersistence = 'u' and relkind in ('r', 'S') order by 1))",
    )
}
