// The branch tree with its filters and the panel of the selected branch.

import { isTemporary } from "../endpoints/list.js";
import { get, getAll, messageOf, path } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { remember } from "../lib/links.js";
import { manages } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { once } from "../ui/live.js";
import { button, card, searchBox, select } from "../ui/widgets.js";
import { createBranch } from "./actions.js";
import { branchDetails } from "./details.js";
import { pointAt } from "./point.js";
import { link } from "./tree.js";
import { TreeView } from "./tree-view.js";

/** Holding an arrow key must not send a request for each row. */
const SETTLE_MS = 120;

/** @type {[string, string][]} */
const PERIODS = [
  ["Infinity", "All time"],
  ["604800000", "7 days"],
  ["86400000", "24 hours"],
  ["3600000", "1 hour"],
];

/**
 * @param {Api.Tenant} tenant
 * @param {Watch<Api.Branch[]>} branches including the deleted ones
 * @param {Watch<Api.Storage>} storage
 * @param {Watch<Api.TenantUsage>} usage
 * @param {Visit} visit
 */
export function branchExplorer(tenant, branches, storage, usage, { query, signal }) {
  let showsDeleted = query.has("deleted");
  let settling = 0;
  /** @type {Api.Branch | undefined} The result of an action, until the list has it too. */
  let expected;
  const panel = h("section", { class: "card details", "aria-label": "Selected branch" });
  const tree = new TreeView(() => {
    // It was about the previous branch.
    endpoint.error = undefined;
    showDetails();
    clearTimeout(settling);
    settling = setTimeout(settle, SETTLE_MS);
  });
  const selected = () => tree.nodes.get(tree.selection.timeline);

  /** @type {Watch<Api.Endpoint[]>} */
  const awake = new Watch(signal, 3000, () => getAll("/endpoints", signal, { tenant: tenant.id, awake: true }));
  const endpoint = new Watch(signal, 3000, async () => {
    const branch = selected()?.branch;
    if (!branch?.endpoint || branch.state === "deleted") return null;
    return /** @type {Api.Endpoint} */ (await get(path`/endpoints/${branch.endpoint}`, signal));
  });

  function settle() {
    if (signal.aborted) return;
    remember("branch", selected()?.branch.name ?? "");
    endpoint.reload();
  }

  /** @param {Api.Branch} result */
  function done(result) {
    expected = result;
    rebuild();
  }

  function showDetails() {
    const node = selected();
    const known = endpoint.data?.name === node?.branch.endpoint ? endpoint.data : null;
    const shown = known ?? (endpoint.error ? messageOf(endpoint.error) : undefined);
    patch(panel, branchDetails(node, { time: tree.selection.time, endpoint: shown, mayManage: manages(tenant), done }));
  }

  function rebuild() {
    if (!branches.data) return;
    const name = selected()?.branch.name ?? query.get("branch");
    const shown = branches.data.filter(({ state }) => showsDeleted || state !== "deleted");
    tree.nodes = link(shown, storage.data?.timelines ?? [], usage.data?.branches ?? []);
    tree.arrange();
    if (expected && tree.nodes.get(expected.timeline)?.branch.state === expected.state) {
      tree.select(expected.timeline);
      expected = undefined;
    } else if (!selected()) {
      const fallback = shown.find((it) => it.name === name) ?? shown.find((it) => it.name === "main") ?? shown[0];
      tree.select(fallback?.timeline ?? "");
    }
    showDetails();
  }

  const search = searchBox("Search branches", "", (text) => {
    tree.search = text;
    tree.arrange();
    if (text) tree.selectFirstMatch();
  });
  search.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" && event.key !== "ArrowDown") return;
    event.preventDefault();
    tree.focus();
  });
  const period = select("Period", PERIODS, "Infinity", (milliseconds) => {
    tree.period = Number(milliseconds);
    tree.draw();
  });
  const toggleDeleted = () => {
    showsDeleted = !showsDeleted;
    remember("deleted", showsDeleted ? "shown" : "");
    rebuild();
  };
  const deleted = h(
    "label",
    { class: "line" },
    h("input", { type: "checkbox", checked: showsDeleted, onchange: toggleDeleted }),
    "Show deleted",
  );
  const create = () => {
    const branch = selected()?.branch;
    if (!branch || branch.state === "deleted") throw new Error("Select the branch to start from.");
    createBranch(branch, pointAt(tree.selection.time), done);
  };
  const newBranch = manages(tenant) && button("New branch", create, { kind: "primary", icon: "plus" });

  const body = once(branches, () => [tree.element, legend()]);
  branches.subscribe(rebuild);
  storage.subscribe(rebuild);
  usage.subscribe(rebuild);
  endpoint.subscribe(showDetails);
  awake.subscribe(() => {
    // Of several endpoints, a running one counts.
    const sorted = (awake.data ?? [])
      .filter((it) => !isTemporary(it))
      .sort((a, b) => Number(a.state === "running") - Number(b.state === "running"));
    tree.awake = new Map(sorted.map(({ branch, state }) => [branch, state]));
    tree.draw();
  });
  const filters = h("div", { class: "toolbar" }, search, period, deleted);
  return h(
    "div",
    { class: "explorer" },
    card("Branches", { hint: "Click a bar to pick a point in time.", tools: newBranch }, filters, body),
    panel,
  );
}

function legend() {
  const entries = [
    ["running", "Compute running"],
    ["idle", "Suspended"],
    ["expired", "History expired"],
  ];
  return h(
    "footer",
    { class: "legend" },
    entries.map(([kind, text]) => h("span", { class: kind }, text)),
  );
}
