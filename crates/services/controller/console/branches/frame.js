// The header and tabs that a branch's pages share.

import { get, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { branchLink, branchRoute, tenantLink } from "../lib/links.js";
import { manages } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { mirror, once } from "../ui/live.js";
import { pageHeader } from "../ui/widgets.js";
import { branchActions } from "./actions.js";
import { branchBadges } from "./details.js";

const TABS = [
  ["Activity", ""],
  ["Storage", "/storage"],
];

/**
 * @param {Visit} visit
 * @param {"Activity" | "Storage"} tab
 * @param {(tenant: Api.Tenant, branch: Api.Branch) => Child} build runs once the branch is known to exist
 */
export function branchFrame({ params: { tenant = "", branch: name = "" }, signal }, tab, build) {
  const watch = new Watch(signal, 5000, async () => ({
    tenant: /** @type {Api.Tenant} */ (await get(path`/tenants/${tenant}`, signal)),
    branch: /** @type {Api.Branch} */ (await get(branchRoute({ tenant, name }), signal)),
  }));
  const header = pageHeader(name, {
    trail: [
      ["Tenants", "#/tenants"],
      [tenant, `${tenantLink(tenant)}?branch=${name}`],
    ],
    beside: mirror(watch, (data) => branchBadges(data.branch)),
    tools: mirror(watch, (data) => manages(data.tenant) && branchActions(data.branch)),
  });
  const tabs = TABS.map(([text, suffix]) =>
    h("a", { href: branchLink({ tenant, name }) + suffix, "aria-current": text === tab && "page" }, text),
  );
  return [
    header,
    h("nav", { class: "tabs", "aria-label": "Branch" }, tabs),
    once(watch, (data) => build(data.tenant, data.branch)),
  ];
}
