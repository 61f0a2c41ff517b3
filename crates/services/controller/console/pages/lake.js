// Lake jobs: the list with its workers, and one job with its tables.

import { change, get, getAll, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, duration, integer, UNKNOWN } from "../lib/format.js";
import { branchLink } from "../lib/links.js";
import { manages, seesCluster } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { input, openDialog, openForm } from "../ui/dialog.js";
import { live, mirror } from "../ui/live.js";
import { toast } from "../ui/toast.js";
import {
  badge,
  button,
  card,
  empty,
  facts,
  mono,
  notice,
  pageHeader,
  prose,
  report,
  status,
  table,
  when,
} from "../ui/widgets.js";

/** @type {Record<string, string>} */
const KINDS = { export: "export", sync: "synced table", copy: "masked copy" };

/** @type {Record<string, import("../ui/widgets.js").Tone>} */
const TONES = { following: "good", idle: "good", done: "good", copying: "info", deleting: "warn", failed: "bad" };

/** @param {{ state: string }} item */
const stateOf = ({ state }) => status(state, TONES[state] ?? "neutral");

/** @param {Api.LakeJob} job */
function lag({ lag_seconds: seconds, lag_bytes: wal }) {
  const parts = [seconds !== null && duration(seconds), wal !== null && `${bytes(wal)} of WAL`];
  return parts.filter(Boolean).join(" · ") || UNKNOWN;
}

/** @param {Visit} visit */
export function lakePage({ signal }) {
  /** @type {Watch<Api.LakeJob[]>} */
  const jobs = new Watch(signal, 2000, () => getAll("/lake/jobs", signal));
  const hint = "Exports to Iceberg and Delta, synced tables and masked copies.";
  return [pageHeader("Lake"), card("Jobs", { hint }, live(jobs, jobTable)), seesCluster() && workerCard(signal)];
}

/** @param {Api.LakeJob[]} jobs */
function jobTable(jobs) {
  if (jobs.length === 0)
    return empty("lake", "No jobs", prose("Create one with `lakebed lake export`, `sync` or `copy`."));
  const state = (/** @type {Api.LakeJob} */ job) => [
    stateOf(job),
    job.error && h("p", { class: "hint" }, prose(job.error)),
  ];
  return table(
    [
      { title: "Job", cell: (job) => h("a", { href: path`#/lake/${job.name}` }, job.name) },
      { title: "Kind", class: "optional", cell: (job) => KINDS[job.kind] },
      { title: "Source", class: "wrap optional", cell: (job) => job.source },
      { title: "Target", class: "wrap optional", cell: (job) => job.target },
      { title: "State", class: "wrap", cell: state },
      { title: "Lag", class: "number", cell: lag },
    ],
    jobs,
    (job) => job.id,
  );
}

/** @param {AbortSignal} signal */
function workerCard(signal) {
  /** @type {Watch<Api.Page<Api.LakeWorker>>} */
  const workers = new Watch(signal, 4000, () => get("/lake/workers", signal));
  const render = (/** @type {Api.Page<Api.LakeWorker>} */ { items }) =>
    items.length === 0
      ? empty("lake", "No workers", prose("Start one with `lakebed lake serve`, or use `lakebed up --lake`."))
      : table(
          [
            { title: "Worker", cell: (it) => it.name },
            { title: "State", cell: (it) => (it.alive ? status("up", "good") : status("down", "bad")) },
            { title: "Zone", class: "optional", cell: (it) => it.zone ?? UNKNOWN },
            { title: "Jobs", class: "number", cell: (it) => `${it.jobs} in ${it.max_jobs} slots` },
          ],
          items,
        );
  return card("Workers", {}, live(workers, render));
}

/** @param {Visit} visit */
export function lakeJobPage({ params: { job: name = "" }, signal }) {
  const route = path`/lake/jobs/${name}`;
  /** @type {Watch<Api.LakeJob>} */
  const job = new Watch(signal, 1500, () => get(route, signal));
  const beside = mirror(job, (it) => [stateOf(it), badge(KINDS[it.kind] ?? it.kind)]);
  const tools = mirror(job, (it) => manages({ id: it.tenant_id }) && controls(it, route));
  return [
    pageHeader(name, { trail: [["Lake", "#/lake"]], beside, tools }),
    live(job, (it) => [errorOf(it), card("Job", {}, summary(it)), card("Tables", {}, tableList(it))]),
  ];
}

/**
 * The lines after the first may be rules to paste into a policy.
 * @param {Api.LakeJob} job
 */
function errorOf({ error, state }) {
  if (!error) return null;
  const tone = state === "pending" || state === "paused" ? "warn" : "bad";
  return notice(tone, report(error));
}

/** @param {Api.LakeJob} job */
function summary(job) {
  const branch = { tenant: job.tenant, name: job.branch };
  const rows = facts([
    ["Branch", h("a", { href: branchLink(branch) }, `${job.tenant}/${job.branch}`)],
    ["Source", job.source],
    ["Target", job.target],
    ["Mode", /** @type {string | undefined} */ (job.settings.mode)],
    ["Lag", job.kind !== "copy" && lag(job)],
    ["Refresh", job.refreshes > job.refreshed && "Requested"],
    ["Policy hash", job.policy_sha256 && mono(job.policy_sha256)],
    ["Endpoint", job.endpoint],
    ["Worker", job.worker],
    ["Created", when(job.created)],
  ]);
  return h("div", { class: "body" }, rows);
}

/** @param {Api.LakeJob} job */
function tableList({ tables, kind }) {
  if (tables.length === 0) return empty("lake", "No tables reported", "They appear while a worker runs the job.");
  const notes = (/** @type {Api.LakeTable} */ it) =>
    [it.error, it.notice].map((text) => text && h("p", { class: "hint" }, prose(text)));
  return table(
    [
      { title: "Table", class: "wrap", cell: (it) => it.name },
      { title: "State", class: "wrap", cell: (it) => [stateOf(it), notes(it)] },
      { title: "Rows", class: "number", cell: (it) => (it.rows === null ? UNKNOWN : integer(it.rows)) },
      { title: kind === "sync" ? "Version" : "LSN", cell: (it) => mono(it.version ?? it.lsn ?? UNKNOWN) },
      { title: "Committed", class: "optional", cell: (it) => when(it.committed) },
      { title: "Location", class: "wrap optional", cell: (it) => it.location ?? UNKNOWN },
    ],
    tables,
  );
}

/**
 * @param {Api.LakeJob} job
 * @param {string} route
 */
function controls(job, route) {
  const act = (/** @type {string} */ action) => () => change("POST", `${route}/${action}`);
  const showPolicy = async () => {
    /** @type {Api.LakePolicy} */
    const { text } = await get(`${route}/policy`);
    openDialog(`Policy of ${job.name}`, h("div", { class: "fields" }, h("pre", { class: "text" }, text)), "wide");
  };
  const isActive = job.state !== "deleting";
  return h(
    "div",
    { class: "tools" },
    job.policy_sha256 && button("Show policy", showPolicy),
    isActive && !job.paused && button("Refresh", act("refresh")),
    isActive && job.paused && button("Resume", act("resume")),
    isActive && !job.paused && job.state !== "done" && button("Pause", act("pause")),
    button("Delete", () => remove(job, route), { kind: "danger" }),
  );
}

/**
 * @param {Api.LakeJob} job
 * @param {string} route
 */
function remove({ name, kind }, route) {
  const submit = async (/** @type {Record<string, string>} */ { force }) => {
    await change("DELETE", route, { query: { force: Boolean(force) } });
    toast(`Deleting ${name}`);
    location.hash = "#/lake";
  };
  /** @type {Record<string, string>} */
  const remains = {
    export: "The lake tables stay, and are no longer updated.",
    sync: "The table stays with its rows, and is no longer refreshed.",
    copy: "A complete copy stays. An incomplete one is purged.",
  };
  const force = [input("force", { type: "checkbox" }), "Force: do not wait for a worker to clean up in Postgres"];
  openForm(
    { title: `Delete ${name}`, verb: "Delete job", isDangerous: true, submit },
    h("p", {}, remains[kind]),
    kind !== "copy" && h("label", { class: "line" }, force),
  );
}
