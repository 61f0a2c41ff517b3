// How a branch is stored: its size, its hot pages and its layers.

import { askForPage, explainPage } from "../branches/explain.js";
import { branchFrame } from "../branches/frame.js";
import { FIGURES, gaps, watchUsage } from "../branches/usage.js";
import { LAYER_KINDS, layerMap } from "../charts/layer-map.js";
import { get } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, count, duration, integer } from "../lib/format.js";
import { branchRoute, remember, tenantLink } from "../lib/links.js";
import { readsContent } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { live } from "../ui/live.js";
import { button, card, empty, facts, mono, muted, notice, prose, select, table } from "../ui/widgets.js";

const HOT_PAGES = 10;

/** @type {[string, string][]} */
const ORDERS = [
  ["chain", "By longest chain"],
  ["redo", "By replay time"],
  ["reads", "By reads"],
];

/** @param {Visit} visit */
export function storagePage(visit) {
  return branchFrame(visit, "Storage", (tenant, branch) => [
    usage(branch, visit),
    hotPages(branch, readsContent(tenant), visit),
    layers(tenant, branch, visit),
  ]);
}

/**
 * @param {Api.Branch} branch
 * @param {Visit} visit
 */
function usage(branch, { signal }) {
  const render = (/** @type {Api.TenantUsage} */ all) => {
    const own = (all.branches ?? []).filter(({ timeline }) => timeline === branch.timeline).map((it) => it.usage);
    const columns = FIGURES.map(([title, cell, isDetail]) => ({ title, cell, class: isDetail ? "optional" : "" }));
    return [gaps([all]), table(columns, own)];
  };
  const tools = h("a", { href: `${tenantLink(branch.tenant)}/usage` }, "What retains data");
  const hint = "Without what it shares with its parent. Requests and compute time are those of the last day.";
  return card("Usage", { hint, tools }, live(watchUsage(branch.tenant, signal), render));
}

/**
 * @param {Api.Branch} branch
 * @param {boolean} mayExplain
 * @param {Visit} visit
 */
function hotPages(branch, mayExplain, { query, signal }) {
  let order = ORDERS.find(([value]) => value === query.get("order"))?.[0] ?? "chain";
  /** @type {Watch<Api.HotPages>} */
  const watch = new Watch(signal, 5000, () =>
    get(`${branchRoute(branch)}/pages/hot`, signal, { order, limit: HOT_PAGES }),
  );
  const sorting = select("Order", ORDERS, order, (value) => {
    order = value;
    remember("order", value);
    watch.restart();
  });
  const label = (/** @type {Api.HotPage} */ { name, relation, fork, block, page, lsn }) => {
    const text = name ? `${name.name}${fork === "main" ? "" : ` (${fork})`}, block ${block}` : page;
    const explain = () => explainPage(branch, text, { relation, fork, block, lsn });
    return mayExplain && relation
      ? button(text, explain, { kind: "link strong" })
      : h("span", { class: "strong" }, text);
  };
  const render = (/** @type {Api.HotPages} */ { items, errors, unnamed_because: unnamed }) => {
    const measure = (
      /** @type {string} */ by,
      /** @type {(page: Api.HotPage) => number} */ of,
      /** @type {(value: number) => string} */ format,
    ) => ({
      class: by === order ? "number" : "number optional",
      cell: (/** @type {Api.HotPage} */ page) => {
        const width = `${(100 * of(page)) / (Math.max(...items.map(of)) || 1)}%`;
        return h(
          "div",
          { class: "measure" },
          by === order && h("span", { class: "meter" }, h("i", { style: { width } })),
          h("span", {}, format(of(page))),
        );
      },
    });
    const columns = [
      { title: "Page", class: "wrap", cell: label },
      {
        title: "Kind",
        class: "optional wrap",
        cell: (/** @type {Api.HotPage} */ { name }) =>
          muted(name && [name.kind, name.database && ` in ${name.database}`]),
      },
      { title: "Shard", class: "number optional", cell: (/** @type {Api.HotPage} */ page) => page.shard },
      { title: "Reads", ...measure("reads", (page) => page.reads, integer) },
      { title: "Replay time", ...measure("redo", (page) => page.redo_us / 1e6, duration) },
      { title: "Longest chain", ...measure("chain", (page) => page.longest_chain, integer) },
    ];
    return [
      errors.slice(0, 3).map((error) => notice("warn", prose(error))),
      unnamed && notice("neutral", `Table names are not shown: ${unnamed}.`),
      items.length
        ? table(columns, items, (page) => page.page)
        : empty(
            "check",
            "No recent reads",
            "No compute has requested a page of this branch in the last minute or two.",
          ),
    ];
  };
  const tools = [sorting, mayExplain && button("Explain a page", () => askForPage(branch, signal))];
  const hint =
    "Pageserver reads of the last one to two minutes. A chain is the number of versions that one read replays.";
  return card("Hot pages", { hint, tools }, live(watch, render));
}

/**
 * @param {Api.Tenant} tenant
 * @param {Api.Branch} branch
 * @param {Visit} visit
 */
function layers(tenant, branch, { query, signal }) {
  const shards = tenant.shards.map(({ index }) => /** @type {[string, string]} */ ([String(index), `Shard ${index}`]));
  let shard = shards.find(([value]) => value === query.get("shard"))?.[0] ?? "0";
  let selected = "";
  /** @type {Watch<Api.Layers>} */
  const watch = new Watch(signal, 5000, () => get(`${branchRoute(branch)}/layers`, signal, { shard }));
  const choose = (/** @type {string} */ name) => {
    selected = name;
    watch.notify();
  };
  const render = (/** @type {Api.Layers} */ all) => {
    const drawn = all.items.filter((layer) => layer.first_page);
    const layer = drawn.find(({ name }) => name === selected) ?? drawn[0];
    if (!layer) {
      const rest = branch.parent ? ` Everything else is read from ${branch.parent}.` : "";
      return empty(
        "layers",
        "No layers of its own yet",
        `Its changes on this shard are in the pageserver's memory and in the WAL.${rest}`,
      );
    }
    const step = (/** @type {string} */ text, /** @type {number} */ by) => {
      const next = drawn[drawn.indexOf(layer) + by];
      return button(text, () => next && choose(next.name), {
        disabledBecause: !next && `There is no ${text.toLowerCase()} layer.`,
      });
    };
    const details = h(
      "div",
      { class: "field" },
      h(
        "div",
        { class: "spread" },
        h("h3", {}, "Selected layer"),
        h("div", { class: "tools" }, step("Older", 1), step("Newer", -1)),
      ),
      layerFacts(layer, all.node),
    );
    return [
      all.count > all.items.length &&
        notice("neutral", `The newest ${integer(all.items.length)} of ${count(all.count, "layer")} are shown.`),
      h("div", { class: "body layers" }, layerMap(drawn, layer.name, choose), details),
    ];
  };
  const tools =
    shards.length > 1 &&
    select("Shard", shards, shard, (value) => {
      shard = value;
      remember("shard", value);
      watch.restart();
    });
  return card(
    "Layer map",
    { hint: "Pages from left to right, LSNs from bottom to top. Not to scale.", tools },
    live(watch, render),
  );
}

/**
 * @param {Api.Layer} layer
 * @param {number} node
 */
function layerFacts(layer, node) {
  return facts([
    ["Name", mono(layer.name)],
    ["Kind", LAYER_KINDS.get(layer.kind) ?? layer.kind],
    ["Size", bytes(layer.bytes)],
    ["Content", `${count(layer.values, "version")} of ${count(layer.pages, "page")}`],
    ["LSNs", [mono(layer.first_lsn), " to ", mono(layer.last_lsn)]],
    ["First page", mono(layer.first_page?.page)],
    ["Last page", mono(layer.last_page?.page)],
    ["Location", layer.local ? `Bucket and pageserver ${node}` : "Bucket only"],
  ]);
}
