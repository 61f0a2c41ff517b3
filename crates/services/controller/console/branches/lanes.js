// Draws the branches' bars and connectors beside the rows of the tree.

import { svg } from "../lib/dom.js";

/** @import { TimeAxis } from "../charts/time-axis.js" */
/** @import { Row } from "./tree.js" */

/** In pixels, as in style/pages.css. */
export const ROW_HEIGHT = 34;

/**
 * @param {Row[]} rows those that are drawn
 * @param {number} first the index of the first of them
 * @param {TimeAxis} axis
 * @param {{ timeline: string, time?: number }} selection
 * @param {Map<string, string>} awake states of endpoints by branch name
 */
export function lanes(rows, first, axis, selection, awake) {
  const now = Date.now();
  const y = (/** @type {number} */ index) => Math.max(index - first + 0.5, 0) * ROW_HEIGHT;
  const connector = (/** @type {Row} */ { node, parentRow }, /** @type {number} */ offset) => {
    if (parentRow < 0 || node.forked < axis.from) return null;
    const [x, top, bottom] = [axis.x(node.forked), y(parentRow), y(first + offset)];
    return svg(
      "g",
      { class: `connector ${node.branch.timeline === selection.timeline ? "selected" : ""}` },
      svg("line", { x1: x, x2: x, y1: top, y2: bottom }),
      svg("line", { x1: x, x2: axis.x(node.created), y1: bottom, y2: bottom }),
    );
  };
  const bar = (/** @type {Row} */ { node: { branch, created } }, /** @type {number} */ offset) => {
    const middle = y(first + offset);
    const span = (/** @type {string} */ kind, /** @type {number} */ from, /** @type {number} */ to) =>
      to > axis.from && svg("line", { class: kind, x1: axis.x(from), x2: axis.x(to), y1: middle, y2: middle });
    const retained = branch.history_since ? Math.max(created, Date.parse(branch.history_since)) : created;
    const state = branch.state === "deleted" ? "deleted" : awake.get(branch.name) === "running" ? "running" : "";
    const picked = branch.timeline === selection.timeline && selection.time;
    return svg(
      "g",
      { class: `bar ${state}` },
      retained > created && span("expired", created, retained),
      span("retained", retained, now),
      created >= axis.from && svg("circle", { cx: axis.x(created), cy: middle, r: 4 }),
      picked && svg("circle", { class: "picked", cx: axis.x(picked), cy: middle, r: 6 }),
    );
  };
  const grid = axis.ticks.map((tick) =>
    svg("line", { class: "grid", x1: axis.x(tick), x2: axis.x(tick), y1: 0, y2: "100%" }),
  );
  return svg(
    "svg",
    { height: rows.length * ROW_HEIGHT },
    svg("g", {}, grid),
    svg("g", {}, rows.map(connector)),
    svg("g", {}, rows.map(bar)),
  );
}
