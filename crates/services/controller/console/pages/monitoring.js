// Charts of an endpoint's use of resources and storage, and its running queries.

import { branchFrame } from "../branches/frame.js";
import { TimeChart } from "../charts/time-chart.js";
import { endpointStatus, endpointsOf } from "../endpoints/list.js";
import { get, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, decimal, duration, percent } from "../lib/format.js";
import { branchLink } from "../lib/links.js";
import { manages } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { runningQueries } from "../sql/running.js";
import { SqlSession } from "../sql/session.js";
import { mirror, once } from "../ui/live.js";
import { card, empty, notice, prose, select } from "../ui/widgets.js";

/** @import { ChartOptions } from "../charts/time-chart.js" */
/**
 * @template T
 * @typedef {(data: T) => Api.Interval[]} Line
 */
/**
 * @template T
 * @typedef {ChartOptions & { of: Line<T>, against?: Line<T>, absent?: (data: T) => string | false }} Series
 */

/** @type {Series<Api.Usage>[]} */
const SIZE = [
  {
    title: "Reserved CPUs",
    meaning: "Dashed: used or waited for",
    format: decimal,
    of: (it) => it.reserved_cpus,
    against: (it) => it.demand_cpus,
  },
  {
    title: "Reserved memory",
    meaning: "Dashed: in use, with the working set",
    format: bytes,
    scale: "bytes",
    of: (it) => it.reserved_memory_bytes,
    against: (it) => it.demand_memory_bytes,
  },
];

/** @type {Series<Api.Activity>[]} */
const ACTIVITY = [
  {
    title: "Commit latency",
    meaning: "Mean wait for the quorum",
    format: duration,
    of: (it) => it.commit_latency_seconds,
    absent: (it) => it.flushes_per_second.length > 0 && "No commits in this period",
  },
  {
    title: "WAL flushes",
    meaning: "Per second; commits can share one",
    format: decimal,
    of: (it) => it.flushes_per_second,
  },
  {
    title: "Cache hit rate",
    meaning: "Blocks served without a pageserver",
    format: percent,
    max: 1,
    of: (it) => it.cache_hit_ratio,
  },
];

/**
 * @param {Api.Endpoint} endpoint
 * @returns {Series<Api.Usage>[]}
 */
const usage = ({ cpus, memory_bytes: memory, size }) => [
  ...(size?.includes("..") ? SIZE : []),
  {
    title: "Connections",
    meaning: "Sessions in Postgres",
    format: decimal,
    scale: "count",
    of: (it) => it.connections,
  },
  { title: "CPU", meaning: `Processors in use${cpus ? `, of ${cpus}` : ""}`, format: decimal, of: (it) => it.cpus },
  {
    title: "Memory",
    meaning: `In use${memory ? `, of ${bytes(memory)}` : ""}`,
    format: bytes,
    scale: "bytes",
    of: (it) => it.memory_bytes,
  },
  {
    title: "Database size",
    meaning: "All databases, measured each minute",
    format: bytes,
    scale: "bytes",
    of: (it) => it.size_bytes,
    absent: (it) => it.logical_bytes !== null && `${bytes(it.logical_bytes)} now`,
  },
];

/** @param {Visit} visit */
export function monitoringPage(visit) {
  const { signal, query } = visit;
  return branchFrame(visit, "Monitoring", (tenant, branch) => {
    const endpoints = new Watch(signal, 3000, () => endpointsOf(branch, signal));
    return once(endpoints, (all) => {
      const endpoint = all.find(({ name }) => name === query.get("endpoint")) ?? all[0];
      if (!endpoint) return empty("operations", "No endpoints", "Charts show the computes of a branch's endpoints.");
      const current = () => endpoints.data?.find(({ name }) => name === endpoint.name) ?? endpoint;
      const picker = select(
        "Endpoint",
        all.map(({ name }) => [name, name]),
        endpoint.name,
        (name) => {
          location.hash = `${branchLink(branch)}/monitoring?${new URLSearchParams({ endpoint: name })}`;
        },
      );
      return [
        h(
          "div",
          { class: "tools" },
          h("label", { class: "picker" }, "Endpoint", picker),
          mirror(endpoints, () => endpointStatus(current())),
        ),
        card(
          "Resources",
          { hint: "Up to an hour, since the compute started." },
          charts(current, "usage", usage(endpoint), signal),
        ),
        manages(tenant) && runningQueries(new SqlSession(branch, signal), endpoint),
        card(
          "Commits and cache",
          { hint: "Up to 15 minutes, since the compute started." },
          charts(current, "activity", ACTIVITY, signal),
        ),
      ];
    });
  });
}

/**
 * @template {{ error: string | null }} T
 * @param {() => Api.Endpoint} endpoint
 * @param {"usage" | "activity"} route
 * @param {Series<T>[]} series
 * @param {AbortSignal} signal
 */
function charts(endpoint, route, series, signal) {
  /** @type {Watch<T>} */
  const watch = new Watch(signal, 3000, () => get(path`/endpoints/${endpoint().name}/${route}`, signal));
  const drawn = series.map((it) => ({ ...it, chart: new TimeChart(it) }));
  watch.subscribe(() => {
    const { data } = watch;
    if (!data) return;
    // The agent's clock, so that a browser's wrong one hides nothing.
    const times = series
      .flatMap(({ of }) => [of(data)[0]?.from, of(data).at(-1)?.to])
      .flatMap((time) => (time ? Date.parse(time) : []));
    if (times.length === 0) times.push(Date.now());
    const reason = endpoint().state === "running" ? "Collecting samples" : "The compute is not running";
    for (const { chart, of, against, absent } of drawn)
      chart.show(of(data), [Math.min(...times), Math.max(...times)], absent?.(data) || reason, against?.(data));
  });
  return once(watch, () => [
    mirror(watch, ({ error }) => error && notice("warn", prose(error))),
    h(
      "div",
      { class: `charts ${route}` },
      drawn.map(({ chart }) => chart.element),
    ),
  ]);
}
