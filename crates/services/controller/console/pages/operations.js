// Long operations with their progress.

import { get, hasStatus, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, count, integer } from "../lib/format.js";
import { Watch } from "../lib/watch.js";
import { live, mirror } from "../ui/live.js";
import { card, empty, notice, pageHeader, prose, status, table, when } from "../ui/widgets.js";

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
    const { items, omitted } = await get("/operations", signal);
    const before = running;
    // Where the API knows no total, the most that was seen to remain stands in for it.
    running = items.map((it) => ({
      ...it,
      total:
        it.remaining?.total ?? Math.max(it.remaining?.count ?? 0, before.find(({ id }) => id === it.id)?.total ?? 0),
    }));
    for (const { id, title } of before.filter((old) => !items.some((it) => it.id === old.id))) {
      const state = await stateOf(id, signal);
      if (state !== "running") ended = [{ title, state, time: new Date().toISOString() }, ...ended].slice(0, MAX_ENDED);
    }
    return { running, omitted, ended };
  });
  const hint = "Splits, shard moves, drains, detaches, safekeeper changes and encryption.";
  return [
    pageHeader("Operations"),
    card(
      "Running",
      { hint },
      live(watch, (data) => runningList(data.running, data.omitted)),
    ),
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
  const item = (/** @type {Running} */ { id, title, remaining, total, waiting_for }) => {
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
        h("span", { class: "hint" }, left ? `${left} left` : "In progress"),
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
      { title: "Result", cell: (it) => status(it.state, it.state === "done" ? "good" : "warn") },
      { title: "Ended", class: "number", cell: (it) => when(it.time) },
    ],
    operations,
  );
}
