// Long operations with their progress.

import { change, get, hasStatus, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, count, integer } from "../lib/format.js";
import { identity } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { live, mirror } from "../ui/live.js";
import { button, card, empty, mono, notice, pageHeader, prose, report, status, table, when } from "../ui/widgets.js";

const MAX_ENDED = 20;

/** @typedef {Api.Operation & { total: number }} Running */

/** @param {Visit} visit */
export function operationsPage({ signal }) {
  /** @type {Running[]} */
  let running = [];
  /** @type {{ title: string, state: string, time: string }[]} */
  let ended = [];
  const watch = new Watch(signal, 1500, async () => {
    /** @type {Api.Operations} */
    const { items, omitted, recent } = await get("/operations", signal);
    const before = running;
    // Where the API knows no total, the most that was seen to remain stands in for it.
    running = items.map((it) => ({
      ...it,
      total:
        it.remaining?.total ?? Math.max(it.remaining?.count ?? 0, before.find(({ id }) => id === it.id)?.total ?? 0),
    }));
    for (const { id, title } of before.filter((old) => !old.change && !items.some((it) => it.id === old.id))) {
      const state = await stateOf(id, signal);
      if (state !== "running") ended = [{ title, state, time: new Date().toISOString() }, ...ended].slice(0, MAX_ENDED);
    }
    return { running, omitted, ended, recent };
  });
  const hint =
    "Changes of branches, handovers, splits, shard moves, drains, detaches, safekeeper changes and encryption.";
  return [
    pageHeader("Operations"),
    card(
      "Running",
      { hint },
      live(watch, (data) => runningList(data.running, data.omitted)),
    ),
    mirror(watch, (data) => data.recent.length > 0 && card("Recent changes", {}, recentTable(data.recent))),
    mirror(
      watch,
      (data) => data.ended.length > 0 && card("Ended while this page was open", {}, endedTable(data.ended)),
    ),
  ];
}

/**
 * @param {string} id
 * @param {AbortSignal} signal
 */
async function stateOf(id, signal) {
  try {
    return /** @type {Api.Operation} */ (await get(path`/operations/${id}`, signal)).state;
  } catch (error) {
    return hasStatus(error, 404) ? "aborted" : "unknown";
  }
}

/**
 * @param {Running[]} operations
 * @param {number} omitted
 */
function runningList(operations, omitted) {
  if (operations.length === 0)
    return empty("check", "Nothing is running", "An operation appears here when you or the controllers start it.");
  const item = (/** @type {Running} */ { id, title, remaining, total, waiting_for, change: details }) => {
    const left =
      remaining &&
      (remaining.unit === "bytes" ? bytes(remaining.count) : count(remaining.count, remaining.unit.slice(0, -1)));
    const progress = remaining && total > 0 ? { max: total, value: total - remaining.count } : {};
    return h(
      "li",
      { "data-key": id },
      h(
        "div",
        { class: "spread" },
        h("strong", {}, title),
        h("span", { class: "hint" }, left ? `${left} left` : (details?.phase ?? "In progress")),
        details?.cancellable &&
          !identity.read_only_because &&
          button("Cancel", () => change("POST", path`/operations/${id}/cancel`), { kind: "danger" }),
      ),
      h("progress", { "aria-label": title, ...progress }),
      waiting_for.slice(0, 3).map((reason) => notice("warn", prose(reason))),
    );
  };
  return [
    h("ul", { class: "operations" }, operations.map(item)),
    omitted > 0 && h("footer", {}, `and ${integer(omitted)} more`),
  ];
}

/** @param {{ title: string, state: string, time: string }[]} operations */
function endedTable(operations) {
  return table(
    [
      { title: "Operation", class: "wrap", cell: (it) => it.title },
      { title: "Result", cell: result },
      { title: "Ended", class: "number", cell: (it) => when(it.time) },
    ],
    operations,
  );
}

/** @param {Api.Operation[]} operations */
function recentTable(operations) {
  const describe = (/** @type {Api.Operation} */ { title, state, change: details }) => [
    title,
    state === "failed" && details?.error && notice("bad", report(details.error)),
    details?.notices.map((text) => h("p", { class: "hint" }, prose(text))),
  ];
  return table(
    [
      { title: "Operation", class: "wrap", cell: describe },
      { title: "Result", cell: result },
      { title: "ID", class: "optional", cell: (it) => mono(it.id) },
      { title: "Ended", class: "number", cell: (it) => when(it.change?.ended) },
    ],
    operations,
  );
}

/** @param {{ state: string }} operation */
function result({ state }) {
  return status(state, state === "done" ? "good" : state === "failed" ? "bad" : "warn");
}
