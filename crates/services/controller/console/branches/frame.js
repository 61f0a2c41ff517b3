// The header and tabs that a branch's pages share.

import { connectButton } from "../endpoints/connect.js";
import { get, getAll, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { branchLink, branchRoute, rememberTenant, tenantLink } from "../lib/links.js";
import { manages } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { openDialog } from "../ui/dialog.js";
import { icon } from "../ui/icons.js";
import { live, mirror, once } from "../ui/live.js";
import { button, muted, pageHeader, searchBox, tabs } from "../ui/widgets.js";
import { branchBadges } from "./details.js";

const TABS = {
  Overview: "",
  "SQL editor": "/sql",
  Tables: "/tables",
  Monitoring: "/monitoring",
  Log: "/log",
  "Roles and databases": "/roles",
  Backups: "/backups",
  Storage: "/storage",
  Settings: "/settings",
};
const MAX_LISTED = 12;

/**
 * @param {Visit} visit
 * @param {keyof typeof TABS} tab
 * @param {(tenant: Api.Tenant, branch: Api.Branch, current: Watch<Api.Branch>) => Child} build runs once the branch is known to exist
 */
export function branchFrame({ params: { tenant = "", branch: name = "" }, signal }, tab, build) {
  rememberTenant(tenant);
  /** @type {Api.Tenant} */
  let owner;
  const watch = new Watch(signal, 5000, async () => {
    owner = await get(path`/tenants/${tenant}`, signal);
    return /** @type {Api.Branch} */ (await get(branchRoute({ tenant, name }), signal));
  });
  const header = pageHeader(name, {
    trail: [
      ["Tenants", "#/tenants"],
      [tenant, `${tenantLink(tenant)}?branch=${name}`],
    ],
    beside: mirror(watch, branchBadges),
    tools: [
      button("Switch branch", () => switchBranch(tenant, TABS[tab], signal), { icon: "branch" }),
      mirror(watch, (branch) => connectButton(branch, manages(owner))),
    ],
  });
  return [
    header,
    tabs(
      "Branch",
      Object.entries(TABS).map(([text, suffix]) => [text, branchLink({ tenant, name }) + suffix]),
      tab,
    ),
    once(watch, (branch) => build(owner, branch, watch)),
  ];
}

/**
 * @param {string} tenant
 * @param {string} suffix of the tab to open
 * @param {AbortSignal} signal
 */
function switchBranch(tenant, suffix, signal) {
  let search = "";
  /** @type {Watch<Api.Branch[]>} */
  const branches = new Watch(signal, Number.POSITIVE_INFINITY, () => getAll(path`/tenants/${tenant}/branches`, signal));
  const box = searchBox("Search branches", "", (text) => {
    search = text;
    branches.notify();
  });
  const link = (/** @type {Api.Branch} */ it) =>
    h(
      "a",
      { class: "entry", href: branchLink(it) + suffix, onclick: () => dialog.close() },
      icon("branch"),
      h("span", {}, it.name),
      branchBadges(it),
    );
  const list = live(branches, (all) => {
    const found = all.filter(({ name }) => name.toLowerCase().includes(search));
    return [
      h("div", {}, found.slice(0, MAX_LISTED).map(link)),
      found.length > MAX_LISTED && muted("Search to see the others."),
    ];
  });
  const dialog = openDialog("Switch branch", h("div", { class: "fields" }, box, list));
  box.querySelector("input")?.focus();
}
