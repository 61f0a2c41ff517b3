// What a branch is doing: its endpoints, the path of its WAL, and recent latency and cache hits.

import { endpointList } from "../branches/endpoints.js";
import { branchFrame } from "../branches/frame.js";
import { pipeline } from "../branches/pipeline.js";
import { TimeChart } from "../charts/time-chart.js";
import { change, get, getAll, path } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { decimal, duration, percent } from "../lib/format.js";
import { branchRoute } from "../lib/links.js";
import { manages } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { openForm } from "../ui/dialog.js";
import { live, mirror, once } from "../ui/live.js";
import { toast } from "../ui/toast.js";
import { button, card, notice, prose, select } from "../ui/widgets.js";

/** @param {Visit} visit */
export function branchPage(visit) {
  const { signal } = visit;
  return branchFrame(visit, "Activity", (tenant, branch) => {
    /** @type {Watch<Api.Wal>} */
    const wal = new Watch(signal, 2000, () => get(`${branchRoute(branch)}/wal`, signal));
    const endpoints = new Watch(signal, 3000, () => loadEndpoints(branch, signal));
    return [
      card(
        "Endpoints",
        {},
        live(endpoints, (list) => endpointList(list, manages(tenant))),
      ),
      card("WAL", { hint: "How far each step is, and how much it lags." }, live(wal, pipeline)),
      activity(endpoints, signal),
      manages(tenant) && isolation(branch, signal),
    ];
  });
}

/**
 * The primary comes first.
 * @param {Api.Branch} branch
 * @param {AbortSignal} signal
 */
async function loadEndpoints(branch, signal) {
  /** @type {Api.Endpoint[]} */
  const listed = await getAll("/endpoints", signal, { tenant: branch.tenant, branch: branch.name });
  listed.sort((a, b) => Number(b.mode === "primary") - Number(a.mode === "primary"));
  // A list has the reasons of the agent's last check, which can be half a minute old.
  return Promise.all(
    listed.map(async (it) =>
      it.state === "running" ? /** @type {Api.Endpoint} */ (await get(path`/endpoints/${it.name}`, signal)) : it,
    ),
  );
}

/**
 * @param {Watch<Api.Endpoint[]>} endpoints
 * @param {AbortSignal} signal
 */
function activity(endpoints, signal) {
  let chosen = "";
  const watch = new Watch(signal, 3000, async () =>
    chosen ? /** @type {Api.Activity} */ (await get(path`/endpoints/${chosen}/activity`, signal)) : null,
  );
  const choose = (/** @type {string} */ name) => {
    chosen = name;
    watch.restart();
  };
  const latency = new TimeChart({ title: "Commit latency", meaning: "Mean wait for the quorum", format: duration });
  const flushes = new TimeChart({
    title: "WAL flushes",
    meaning: "Per second; commits can share one",
    format: decimal,
  });
  const hits = new TimeChart({
    title: "Cache hit rate",
    meaning: "Blocks served without a pageserver",
    format: percent,
    max: 1,
  });
  const warning = h("div", { class: "live" });
  endpoints.subscribe(() => {
    const first = endpoints.data?.[0];
    if (first && !endpoints.data?.some(({ name }) => name === chosen)) choose(first.name);
  });
  watch.subscribe(() => {
    const { data } = watch;
    const isRunning = endpoints.data?.some(({ name, state }) => name === chosen && state === "running");
    const all = data?.flushes_per_second ?? [];
    // The agent's clock, so that a browser's wrong one hides nothing.
    const period = /** @type {[number, number]} */ (
      [all[0]?.from, all.at(-1)?.to].map((time) => (time ? Date.parse(time) : Date.now()))
    );
    const reason = !isRunning ? "The compute is not running" : all.length === 0 && "Collecting samples";
    latency.show(data?.commit_latency_seconds ?? [], period, reason || "No commits in this period");
    flushes.show(all, period, reason || "");
    hits.show(data?.cache_hit_ratio ?? [], period, reason || "Collecting samples");
    patch(warning, data?.error && notice("warn", prose(data.error)));
  });
  const tools = mirror(
    endpoints,
    (list) =>
      list.length > 1 &&
      select(
        "Endpoint",
        list.map(({ name }) => [name, name]),
        chosen,
        choose,
      ),
  );
  const charts = () => [warning, h("div", { class: "charts" }, latency.element, flushes.element, hits.element)];
  return card("Recent activity", { hint: "Up to 15 minutes, since the compute started.", tools }, once(watch, charts));
}

/**
 * @param {Api.Branch} branch
 * @param {AbortSignal} signal
 */
function isolation(branch, signal) {
  const route = `${branchRoute(branch)}/settings`;
  /** @type {Watch<Api.Settings>} */
  const settings = new Watch(signal, 30_000, () => get(route, signal));
  const submit = async () => {
    await change("PATCH", route, { body: { isolated: false } });
    toast(`Activated ${branch.name}. This takes effect at the next start of its compute.`);
  };
  const warning =
    "Its subscriptions use the same replication slots as its parent's, and inherited scheduled jobs will run on both. Activate it only if it replaces the parent, as after a restore, or once you have changed those.";
  const activate = () =>
    openForm({ title: `Activate ${branch.name}`, verb: "Activate", isDangerous: true, submit }, h("p", {}, warning));
  const text = "This branch is isolated: subscriptions, synchronous standbys and scheduled jobs are off. ";
  return mirror(
    settings,
    ({ isolated }) => isolated && notice("neutral", text, button("Activate", activate, { kind: "link" })),
  );
}
