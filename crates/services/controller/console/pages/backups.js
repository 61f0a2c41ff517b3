// The ways back for a branch: its history, its snapshots, and the states that restores have replaced.

import { restoreBranch, showRestored } from "../branches/actions.js";
import { branchFrame } from "../branches/frame.js";
import { change, get, getAll, idempotencyKeys, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime, UNKNOWN } from "../lib/format.js";
import { branchLink, branchRoute } from "../lib/links.js";
import { manages } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { field, input, nameInput, openForm } from "../ui/dialog.js";
import { icon } from "../ui/icons.js";
import { live, mirror } from "../ui/live.js";
import { badge, button, card, empty, mono, notice, setting, table } from "../ui/widgets.js";
import { retention } from "./tenants.js";

/** @typedef {Record<string, string>} Values */

const PERIODS = /** @type {const} */ (["daily", "weekly", "monthly"]);

/** @param {Api.Branch} branch */
const snapshotsRoute = (branch) => path`/tenants/${branch.tenant}/snapshots`;

/** @param {Api.Branch} branch */
const scheduleRoute = (branch) => `${branchRoute(branch)}/snapshot-schedule`;

/** @param {Visit} visit */
export function backupsPage(visit) {
  const { signal } = visit;
  return branchFrame(visit, "Backups", (tenant, branch, current) => {
    const mayManage = manages(tenant);
    /** @type {Watch<Api.Snapshot[]>} */
    const snapshots = new Watch(signal, 10_000, () => getAll(snapshotsRoute(branch), signal, { branch: branch.name }));
    /** @type {Watch<Api.SnapshotSchedule>} */
    const schedule = new Watch(signal, 30_000, () => get(scheduleRoute(branch), signal));
    /** @type {Watch<Api.Branch[]>} */
    const branches = new Watch(signal, 30_000, () => getAll(path`/tenants/${branch.tenant}/branches`, signal));
    /** @type {Watch<Api.BranchHistory>} */
    const history = new Watch(signal, 10_000, () => get(`${branchRoute(branch)}/history`, signal));
    const restore =
      mayManage &&
      mirror(current, (it) =>
        button("Restore to a time", () => restoreBranch(it, undefined, () => {}), { icon: "clock" }),
      );
    const create = mayManage && button("New snapshot", () => createSnapshot(branch), { icon: "plus" });
    return [
      card(
        "History",
        {
          hint: `Retention: ${retention(tenant)}. To find the right moment first, use Look back in the SQL editor or the tables.`,
          tools: restore,
        },
        live(history, ({ since, events }) => [
          setting("Readable since", since ? dateTime(since) : UNKNOWN, false),
          events.length > 0 && eventTable(events),
        ]),
      ),
      card(
        "Snapshots",
        { hint: "Read-only points that outlive the retention period.", tools: create },
        live(schedule, (it) =>
          setting("Schedule", describe(it), mayManage && button("Edit schedule", () => editSchedule(branch, it))),
        ),
        live(snapshots, (all) => snapshotTable(branch, all, mayManage)),
      ),
      live(branches, (all) => previousStates(all.filter((it) => it.backup_of === branch.name))),
    ];
  });
}

/** @param {Api.HistoryEvent[]} events */
function eventTable(events) {
  const target = (/** @type {Api.HistoryEvent} */ it) =>
    it.kind === "upgrade" ? `Postgres ${it.postgres_version}` : (it.source ?? (it.as_of ? dateTime(it.as_of) : it.lsn));
  return table(
    [
      { title: "Time", cell: (it) => dateTime(it.time) },
      { title: "Change", class: "wrap", cell: (it) => `${it.kind} to ${target(it)}` },
      {
        title: "State before",
        class: "wrap",
        cell: (it) => it.previous ?? (it.previous_readable ? "Deleted, still readable" : "Gone"),
      },
    ],
    events,
    (it) => it.previous_timeline,
  );
}

/** @param {Api.Branch[]} backups */
function previousStates(backups) {
  const links = backups.map((it) =>
    h("a", { class: "entry", href: branchLink(it) }, icon("branch"), h("span", {}, it.name)),
  );
  const hint = "What restores have replaced. To undo a restore, reset the branch from one of these.";
  return links.length > 0 && card("Previous states", { hint }, h("div", { class: "body" }, h("div", {}, links)));
}

/** @param {Api.SnapshotSchedule} schedule */
function describe(schedule) {
  const kept = PERIODS.filter((period) => schedule[period]).map((period) => `${schedule[period]} ${period}`);
  return kept.length ? `Keeps ${kept.join(", ")}` : "Off";
}

/**
 * @param {Api.Branch} branch
 * @param {Api.Snapshot[]} snapshots
 * @param {boolean} mayManage
 */
function snapshotTable(branch, snapshots, mayManage) {
  if (snapshots.length === 0) return empty("layers", "No snapshots", "Take one now, or on a schedule.");
  const actions = Object.entries({ Restore: restoreSnapshot, Branch: branchFromSnapshot, Delete: deleteSnapshot });
  const controls = (/** @type {Api.Snapshot} */ it) =>
    mayManage &&
    h(
      "div",
      { class: "actions" },
      actions.map(([label, act]) => button(label, () => act(branch, it), { kind: "link" })),
    );
  return table(
    [
      {
        title: "Name",
        class: "wrap",
        cell: (it) => h("div", { class: "line" }, h("strong", {}, it.name), it.period && badge(it.period)),
      },
      { title: "Taken", cell: (it) => (it.created ? dateTime(it.created) : UNKNOWN) },
      { title: "LSN", class: "optional", cell: (it) => mono(it.lsn) },
      { title: "Actions", class: "number", cell: controls },
    ],
    snapshots,
    (it) => it.timeline,
  );
}

/**
 * @param {Api.Branch} branch
 * @param {Api.SnapshotSchedule} schedule
 */
function editSchedule(branch, schedule) {
  const submit = (/** @type {Values} */ values) =>
    change("PUT", scheduleRoute(branch), { body: Object.fromEntries(PERIODS.map((it) => [it, Number(values[it])])) });
  openForm(
    { title: `Snapshot schedule of ${branch.name}`, verb: "Save", submit },
    PERIODS.map((it) =>
      field(
        `Number of ${it} snapshots`,
        input(it, { type: "number", required: true, min: 0, max: 100, value: schedule[it] }),
      ),
    ),
    notice("warn", "The oldest beyond each number are deleted. 0 turns that period off."),
  );
}

/** @param {Api.Branch} branch */
function createSnapshot(branch) {
  const submit = (/** @type {Values} */ { name }) =>
    change("POST", snapshotsRoute(branch), { body: { branch: branch.name, name: name || undefined } });
  openForm(
    { title: `New snapshot of ${branch.name}`, verb: "Create snapshot", submit },
    field("Name", nameInput("name", { placeholder: "Optional" }), "It stays until you delete it."),
  );
}

/**
 * @param {Api.Branch} branch
 * @param {Api.Snapshot} snapshot
 */
function restoreSnapshot(branch, { name }) {
  const keyOf = idempotencyKeys();
  const submit = async () =>
    showRestored(
      await change("POST", snapshotsRoute(branch) + path`/${name}/restore`, { body: {}, idempotencyKey: keyOf({}) }),
    );
  openForm(
    { title: `Restore ${branch.tenant}/${branch.name} from ${name}`, verb: "Restore", isDangerous: true, submit },
    notice(
      "warn",
      "Open sessions end, and the present state is kept as a backup. Subscriptions and scheduled jobs are off until you activate the branch.",
    ),
  );
}

/**
 * @param {Api.Branch} branch
 * @param {Api.Snapshot} snapshot
 */
function branchFromSnapshot(branch, snapshot) {
  const keyOf = idempotencyKeys();
  const submit = async (/** @type {Values} */ { name }) => {
    const body = { name, from: snapshot.name };
    location.hash = branchLink(
      await change("POST", path`/tenants/${branch.tenant}/branches`, { body, idempotencyKey: keyOf(body) }),
    );
  };
  openForm(
    { title: `New branch from ${snapshot.name}`, verb: "Create branch", submit },
    field("Name", nameInput("name", { required: true })),
  );
}

/**
 * @param {Api.Branch} branch
 * @param {Api.Snapshot} snapshot
 */
function deleteSnapshot(branch, { name }) {
  const submit = () => change("DELETE", snapshotsRoute(branch) + path`/${name}`);
  openForm(
    { title: `Delete ${name}`, verb: "Delete snapshot", isDangerous: true, submit },
    h("p", {}, "If it is older than the retention period, the branch can no longer be restored to its time."),
  );
}
