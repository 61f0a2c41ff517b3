// A tenant's usage, for the pages that show it.

import { get, path } from "../lib/api.js";
import { bytes, duration, integer, UNKNOWN } from "../lib/format.js";
import { Watch } from "../lib/watch.js";
import { notice, prose } from "../ui/widgets.js";

/**
 * Each load lists the tenant's objects, so it is rare.
 * @param {string} tenant
 * @param {AbortSignal} signal
 * @returns {Watch<Api.TenantUsage>}
 */
export const watchUsage = (tenant, signal, hours = () => "24") =>
  new Watch(signal, 30_000, () => get(path`/tenants/${tenant}/usage`, signal, { hours: hours() }));

/**
 * @param {number | null | undefined} value
 * @param {boolean} isPartial
 * @param {(value: number) => string} format
 */
const counted = (value, isPartial, format) =>
  typeof value === "number" ? `${isPartial ? "≥ " : ""}${format(value)}` : UNKNOWN;

/** @type {[title: string, text: (figures: Api.UsageFigures) => string, isDetail?: boolean][]} */
export const FIGURES = [
  ["Database", (it) => bytes(it.database_bytes)],
  ["Bucket", (it) => bytes(it.bucket_bytes)],
  ["Current", (it) => bytes(it.current_bytes), true],
  ["History", (it) => bytes(it.history_bytes), true],
  ["WAL", (it) => bytes(it.wal_bytes), true],
  ["To delete", (it) => bytes(it.awaiting_deletion_bytes), true],
  ["Requests", (it) => counted(it.requests, it.requests_partial, integer)],
  ["Compute", (it) => counted(it.compute_seconds, it.compute_partial, duration)],
  ["CPU", (it) => counted(it.cpu_seconds, it.compute_partial, duration), true],
];

/** @param {Api.TenantUsage[]} usages */
export const gaps = (usages) =>
  [...new Set(usages.flatMap((usage) => usage.gaps))].slice(0, 3).map((gap) => notice("warn", prose(gap)));
