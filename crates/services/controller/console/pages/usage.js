// What tenants and branches use, and what retains their data.

import { FIGURES, gaps, watchUsage } from "../branches/usage.js";
import { getAll } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, integer } from "../lib/format.js";
import { remember, tenantLink } from "../lib/links.js";
import { Watch } from "../lib/watch.js";
import { live, mirror } from "../ui/live.js";
import { badge, button, card, empty, pageHeader, prose, select, table } from "../ui/widgets.js";
import { tenantFrame } from "./tenant.js";

const MAX_ROWS = 200;
const HINT = "Requests and compute time are those of the period. A dash is unknown, and ≥ marks a lower bound.";

/** @type {[string, string][]} */
const PERIODS = [
  ["1", "Last hour"],
  ["24", "Last day"],
  ["168", "Last 7 days"],
  ["744", "Last 31 days"],
];

/** @typedef {{ name: Child, figures: Api.UsageFigures }} Row */

/**
 * A watch over the chosen period, and its controls.
 * @template T
 * @param {Visit} visit
 * @param {(hours: () => string) => Watch<T>} start
 */
function overPeriod({ query }, start) {
  let hours = PERIODS.find(([value]) => value === query.get("hours"))?.[0] ?? "24";
  const watch = start(() => hours);
  const period = select("Period", PERIODS, hours, (value) => {
    hours = value;
    remember("hours", value);
    watch.restart();
  });
  return { watch, tools: [period, button("Refresh", () => watch.reload())] };
}

/** @param {Visit} visit */
export function clusterUsagePage(visit) {
  /** @type {(hours: () => string) => Watch<Api.TenantUsage[]>} */
  const start = (hours) => new Watch(visit.signal, Infinity, () => getAll("/usage", visit.signal, { hours: hours() }));
  const { watch, tools } = overPeriod(visit, start);
  const row = (/** @type {Api.TenantUsage} */ { tenant, deleted, total }) => ({
    name: deleted
      ? [tenant, badge("deleted")]
      : h("a", { class: "strong", href: `${tenantLink(tenant)}/usage` }, tenant),
    figures: total,
  });
  const content = live(watch, (all) => [gaps(all), figureTable("Tenant", all.map(row), [])]);
  return [
    pageHeader("Usage", { trail: [["Tenants", "#/tenants"]] }),
    card("By tenant", { hint: HINT, tools }, content),
  ];
}

/** @param {Visit} visit */
export function tenantUsagePage(visit) {
  return tenantFrame(visit, "Usage", (tenant) => {
    const { watch, tools } = overPeriod(visit, (hours) => watchUsage(tenant.name, visit.signal, hours));
    const row = (/** @type {Api.BranchUsage} */ { name, kind, usage }) => ({
      name: [name, kind !== "branch" && badge(kind)],
      figures: usage,
    });
    const content = live(watch, (it) => [
      gaps([it]),
      figureTable("Branch", (it.branches ?? []).map(row), [{ name: h("strong", {}, "Total"), figures: it.total }]),
    ]);
    return [card("By branch", { hint: HINT, tools }, content), mirror(watch, retainerCard)];
  });
}

/** @param {unknown[]} rows */
const omitted = ({ length }) => length > MAX_ROWS && h("footer", {}, `The largest ${MAX_ROWS} of ${integer(length)}`);

/**
 * @param {string} title
 * @param {Row[]} rows
 * @param {Row[]} totals
 */
function figureTable(title, rows, totals) {
  const columns = FIGURES.map(([heading, text, isDetail]) => ({
    title: heading,
    class: isDetail ? "number optional" : "number",
    cell: (/** @type {Row} */ row) => text(row.figures),
  }));
  rows.sort((a, b) => (b.figures.bucket_bytes ?? 0) - (a.figures.bucket_bytes ?? 0));
  const name = { title, class: "wrap", cell: (/** @type {Row} */ row) => h("div", { class: "line" }, row.name) };
  return [table([name, ...columns], [...rows.slice(0, MAX_ROWS), ...totals]), omitted(rows)];
}

/** @param {Api.TenantUsage} usage */
function retainerCard({ retainers }) {
  /** @type {{ title: string, class: string, cell: (retainer: Api.Retainer) => Child }[]} */
  const columns = [
    { title: "Retained by", class: "wrap", cell: (it) => it.description },
    { title: "Size", class: "number", cell: (it) => bytes(it.retained_bytes) },
    { title: "Frees about", class: "number", cell: (it) => bytes(it.freed_bytes) },
    { title: "How", class: "optional wrap", cell: (it) => prose(it.remedy) },
  ];
  return card(
    "What retains data",
    { hint: "Estimates. Data that several share is freed with the last of them." },
    retainers
      ? [table(columns, retainers.slice(0, MAX_ROWS)), omitted(retainers)]
      : empty("alert", "Unknown", "This needs the object store and all of the tenant's shards."),
  );
}
