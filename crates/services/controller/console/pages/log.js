// The end of an endpoint's server log.

import { branchFrame } from "../branches/frame.js";
import { endpointsOf } from "../endpoints/list.js";
import { get, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { remember } from "../lib/links.js";
import { readsContent } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { live, once } from "../ui/live.js";
import { card, empty, notice, prose, searchBox, select } from "../ui/widgets.js";

/** @type {[string, string][]} */
const TAILS = [100, 1000, 10_000].map((lines) => [String(lines), count(lines, "line")]);

/** @param {Visit} visit */
export function logPage(visit) {
  const { signal, query } = visit;
  return branchFrame(visit, "Log", (tenant, branch) => {
    if (!readsContent(tenant)) return empty("lock", "Not allowed", "The log needs the role admin or tenant-admin.");
    return once(new Watch(signal, Number.POSITIVE_INFINITY, () => endpointsOf(branch, signal)), (endpoints) => {
      const names = endpoints.map(({ name }) => name);
      const first = names.find((name) => name === query.get("endpoint")) ?? names[0];
      return first ? logCard(names, first, signal) : empty("terminal", "No endpoints", "A log belongs to an endpoint.");
    });
  });
}

/**
 * @param {string[]} endpoints
 * @param {string} first the one to show at first
 * @param {AbortSignal} signal
 */
function logCard(endpoints, first, signal) {
  let [endpoint, tail, search] = [first, "100", ""];
  /** @type {Watch<Api.ServerLog>} */
  const log = new Watch(signal, 3000, () => get(path`/endpoints/${endpoint}/log`, signal, { tail }));
  const tools = [
    searchBox("Search these lines", "", (text) => {
      search = text;
      log.notify();
    }),
    select(
      "Endpoint",
      endpoints.map((name) => [name, name]),
      endpoint,
      (name) => {
        endpoint = name;
        remember("endpoint", name);
        log.restart();
      },
    ),
    select("Length", TAILS, tail, (lines) => {
      tail = lines;
      log.restart();
    }),
  ];
  const hint = "Newest last. Reading it does not wake the compute.";
  return card(
    "Server log",
    { hint, tools },
    live(log, (data) => logText(data, search)),
  );
}

/**
 * @param {Api.ServerLog} log
 * @param {string} search in lower case
 */
function logText({ lines, truncated, warnings }, search) {
  const found = lines.map(({ line }) => line).filter((line) => line.toLowerCase().includes(search));
  return [
    h(
      "div",
      { class: "live" },
      warnings.map((text) => notice("warn", prose(text))),
    ),
    found.length > 0
      ? h("div", { class: "server-log", tabindex: 0 }, h("pre", {}, found.join("\n")))
      : empty("terminal", search ? "No matching line" : "No lines", "New lines appear within a few seconds."),
    truncated && h("footer", {}, h("p", {}, prose("Older lines are not loaded. `lakebed logs --since` prints them."))),
  ];
}
