// A shard's layers: pages from left to right, LSNs from bottom to top.
//
// The edges of layers are evenly spaced on both axes. To scale, the gap between two relations would take all the width,
// and the newest layers would be too thin to see.

import { h, svg } from "../lib/dom.js";
import { bytes, count, lsnToNumber } from "../lib/format.js";

export const LAYER_KINDS = new Map([
  ["level0", "Level 0"],
  ["current", "Current"],
  ["history", "History"],
]);

/**
 * @param {string[]} sorted
 * @returns {(value: string | undefined) => number} the index of a value
 */
function ranks(sorted) {
  const indexes = new Map(sorted.map((value, index) => [value, index]));
  return (value) => indexes.get(value ?? "") ?? 0;
}

/**
 * @param {Api.Layer[]} layers at least one, all with pages
 * @param {string} selected a name
 * @param {(name: string) => void} select
 */
export function layerMap(layers, selected, select) {
  const bounds = layers.flatMap((layer) => [layer.first_page, layer.last_page]).filter((bound) => bound !== null);
  const keys = [...new Set(bounds.map(({ key }) => key))].sort();
  const lsns = [...new Set(layers.flatMap((layer) => [layer.first_lsn, layer.last_lsn]))];
  lsns.sort((a, b) => lsnToNumber(b) - lsnToNumber(a));
  const [column, row] = [ranks(keys), ranks(lsns)];
  // An imported layer covers a single LSN, and gets half a row.
  const rows = Math.max(...layers.map((layer) => Math.max(row(layer.first_lsn), row(layer.last_lsn) + 0.5)));
  const boxes = layers.map((layer) => {
    const [x, y] = [column(layer.first_page?.key), row(layer.last_lsn)];
    return { layer, x, y, width: column(layer.last_page?.key) + 1 - x, height: row(layer.first_lsn) - y || 0.5 };
  });
  // Small layers are drawn last, so that they can be clicked.
  boxes.sort((a, b) => b.width * b.height - a.width * a.height);
  const rectangle = (/** @type {(typeof boxes)[0]} */ { layer, x, y, width, height }) => {
    const attributes = {
      class: `${layer.kind} ${layer.name === selected ? "selected" : ""}`,
      x: `${(100 * x) / keys.length}%`,
      width: `${(100 * width) / keys.length}%`,
      y: `${(100 * y) / rows}%`,
      height: `${(100 * height) / rows}%`,
      rx: 2,
      onclick: () => select(layer.name),
    };
    return svg(
      "rect",
      attributes,
      svg("title", {}, `${layer.name}: ${count(layer.pages, "page")}, ${bytes(layer.bytes)}`),
    );
  };
  const entry = (/** @type {[string, string]} */ [kind, text]) => {
    const own = layers.filter((layer) => layer.kind === kind);
    const size = own.reduce((sum, layer) => sum + layer.bytes, 0);
    return own.length > 0 && h("span", { class: kind }, `${text}: ${count(own.length, "layer")}, ${bytes(size)}`);
  };
  const pageAt = (/** @type {string | undefined} */ key) =>
    h("span", {}, bounds.find((bound) => bound.key === key)?.page);
  return h(
    "figure",
    { class: "layer-map" },
    h("div", { class: "scale mono" }, h("span", {}, lsns[0]), h("span", {}, lsns.at(-1))),
    svg("svg", { role: "img", "aria-label": `Map of ${count(layers.length, "layer")}` }, boxes.map(rectangle)),
    h("div", { class: "spread range mono" }, pageAt(keys[0]), pageAt(keys.at(-1))),
    h("figcaption", { class: "legend" }, [...LAYER_KINDS].map(entry)),
  );
}
