// The audit log, one page at a time.

import { get, getAll } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime, timeZone } from "../lib/format.js";
import { remember } from "../lib/links.js";
import { Watch } from "../lib/watch.js";
import { live, mirror } from "../ui/live.js";
import { badge, button, card, empty, mono, pageHeader, select, table } from "../ui/widgets.js";

const PAGE_SIZE = 50;

/** @param {Visit} visit */
export function auditPage({ query, signal }) {
  let tenant = query.get("tenant") ?? "";
  /** @type {string[]} The tokens of the pages up to the present one. */
  let tokens = [];
  /** @type {Watch<Api.Tenant[]>} */
  const tenants = new Watch(signal, 60_000, () => getAll("/tenants", signal));
  /** @type {Watch<Api.Page<Api.AuditRecord>>} */
  const records = new Watch(signal, 5000, () =>
    get("/audit", signal, { tenant, page_size: PAGE_SIZE, page_token: tokens.at(-1) }),
  );
  const turnTo = (/** @type {string[]} */ pages) => {
    tokens = pages;
    records.reload().then(() => scrollTo(0, 0));
  };
  const chooseTenant = (/** @type {string} */ name) => {
    [tenant, tokens] = [name, []];
    remember("tenant", name);
    records.restart();
  };
  const render = (/** @type {Api.Page<Api.AuditRecord>} */ { items, next_page_token: next }) => [
    items.length
      ? recordTable(items, new Map(tenants.data?.map(({ id, name }) => [id, name])))
      : empty(
          "audit",
          next ? "No records on this page" : "No records",
          "Changes and refused requests are recorded here.",
        ),
    (next || tokens.length > 0) &&
      h(
        "footer",
        {},
        `Page ${tokens.length + 1}`,
        h(
          "div",
          { class: "tools" },
          button("Newer", () => turnTo(tokens.slice(0, -1)), {
            disabledBecause: tokens.length === 0 && "These are the newest records.",
          }),
          button("Older", () => next && next !== tokens.at(-1) && turnTo([...tokens, next]), {
            disabledBecause: !next && "These are the oldest records.",
          }),
        ),
      ),
  ];
  const choices = (/** @type {Api.Tenant[]} */ all) =>
    /** @type {[string, string][]} */ ([["", "All tenants"], ...all.map(({ name }) => [name, name])]);
  const tools = mirror(tenants, (all) => select("Tenant", choices(all), tenant, chooseTenant));
  tenants.subscribe(() => records.notify());
  return [
    pageHeader("Audit log"),
    card("Changes and refusals", { hint: `Newest first. Times are in ${timeZone}.`, tools }, live(records, render)),
  ];
}

/** @param {string | null} result */
function outcome(result) {
  if (result === null) return badge("no result");
  const [word = "", ...rest] = result.split(": ");
  const tone = word === "ok" ? "good" : word === "failed" ? "bad" : "warn";
  return [badge(word, tone), rest.length > 0 && h("p", { class: "hint" }, rest.join(": "))];
}

/**
 * @param {Api.AuditRecord[]} records
 * @param {Map<string, string>} names of tenants, by ID
 */
function recordTable(records, names) {
  const rows = table(
    [
      { title: "Time", cell: (it) => h("time", { datetime: it.time }, dateTime(it.time)) },
      { title: "Who", cell: (it) => [it.who, it.address && h("p", { class: "hint" }, it.address)] },
      {
        title: "Action",
        class: "wrap",
        cell: (it) => [h("strong", {}, it.action), h("p", { class: "hint" }, mono(it.details))],
      },
      {
        title: "Tenant",
        class: "optional",
        cell: (it) =>
          it.tenant && (names.get(it.tenant) ?? h("span", { class: "mono", title: it.tenant }, it.tenant.slice(0, 8))),
      },
      { title: "Result", class: "wrap", cell: (it) => outcome(it.result) },
    ],
    records,
  );
  return h("div", { class: "audit" }, rows);
}
