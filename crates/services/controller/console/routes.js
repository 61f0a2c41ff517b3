// The pages of the console. To add one, write a module in pages/ and list it here.

import { isAdmin, seesCluster } from "./lib/session.js";
import { auditPage } from "./pages/audit.js";
import { backupsPage } from "./pages/backups.js";
import { branchPage } from "./pages/branch.js";
import { branchSettingsPage } from "./pages/branch-settings.js";
import { followerPage, followersPage } from "./pages/followers.js";
import { lakeJobPage, lakePage } from "./pages/lake.js";
import { logPage } from "./pages/log.js";
import { monitoringPage } from "./pages/monitoring.js";
import { operationsPage } from "./pages/operations.js";
import { overviewPage } from "./pages/overview.js";
import { rolesPage } from "./pages/roles.js";
import { sqlPage } from "./pages/sql.js";
import { startPage } from "./pages/start.js";
import { storagePage } from "./pages/storage.js";
import { tablesPage } from "./pages/tables.js";
import { tenantPage } from "./pages/tenant.js";
import { tenantSettingsPage } from "./pages/tenant-settings.js";
import { tenantsPage } from "./pages/tenants.js";
import { tokensPage } from "./pages/tokens.js";
import { clusterUsagePage, tenantUsagePage } from "./pages/usage.js";

/**
 * @typedef {object} Route
 * @property {string} path
 * @property {(visit: Visit) => Child} page
 * @property {{ label: string, icon: import("./ui/icons.js").IconName, isShown?: () => boolean }} [menu]
 */

/** @type {Route[]} */
export const ROUTES = [
  { path: "/branches", page: startPage, menu: { label: "Branches", icon: "branch" } },
  { path: "/tenants", page: tenantsPage, menu: { label: "Tenants", icon: "tenants" } },
  { path: "/tenants/:tenant", page: tenantPage },
  { path: "/usage", page: clusterUsagePage },
  { path: "/tenants/:tenant/usage", page: tenantUsagePage },
  { path: "/tenants/:tenant/settings", page: tenantSettingsPage },
  { path: "/tenants/:tenant/branches/:branch", page: branchPage },
  { path: "/tenants/:tenant/branches/:branch/storage", page: storagePage },
  { path: "/tenants/:tenant/branches/:branch/sql", page: sqlPage },
  { path: "/tenants/:tenant/branches/:branch/tables", page: tablesPage },
  { path: "/tenants/:tenant/branches/:branch/monitoring", page: monitoringPage },
  { path: "/tenants/:tenant/branches/:branch/log", page: logPage },
  { path: "/tenants/:tenant/branches/:branch/roles", page: rolesPage },
  { path: "/tenants/:tenant/branches/:branch/backups", page: backupsPage },
  { path: "/tenants/:tenant/branches/:branch/settings", page: branchSettingsPage },
  { path: "/followers", page: followersPage, menu: { label: "Followers", icon: "arrow" } },
  { path: "/followers/:tenant/:branch", page: followerPage },
  { path: "/lake", page: lakePage, menu: { label: "Lake", icon: "lake" } },
  { path: "/lake/:job", page: lakeJobPage },
  { path: "/overview", page: overviewPage, menu: { label: "Cluster", icon: "overview", isShown: seesCluster } },
  { path: "/operations", page: operationsPage, menu: { label: "Operations", icon: "operations" } },
  { path: "/tokens", page: tokensPage, menu: { label: "Tokens", icon: "key", isShown: isAdmin } },
  { path: "/audit", page: auditPage, menu: { label: "Audit log", icon: "audit" } },
];

/** The routes in this user's menu. */
export const menuRoutes = () => ROUTES.filter(({ menu }) => menu && (menu.isShown?.() ?? true));

/**
 * @param {string} path
 * @returns {{ route: Route, params: Record<string, string> } | undefined}
 */
export function match(path) {
  for (const route of ROUTES) {
    // Names need no escapes, and cannot be "." or "..", which would lead to another route of the API.
    const found = new RegExp(`^${route.path.replace(/:(\w+)/g, "(?<$1>[A-Za-z0-9][\\w.-]*)")}/?$`).exec(path);
    if (found) return { route, params: { ...found.groups } };
  }
  return undefined;
}
