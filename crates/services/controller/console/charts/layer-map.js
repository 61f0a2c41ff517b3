// A shard's layers: pages from left to right, LSNs from bottom to top.
//
// Pages are not to scale. The ends of layers are evenly spaced, because the gap between two relations means nothing.

import { h, svg } from "../lib/dom.js";
import { bytes, count, lsnToNumber, numberToLsn } from "../lib/format.js";

/** In the order of drawing: the newest are on top. */
export const LAYER_KINDS = new Map([
  ["history", "History"],
  ["current", "Current"],
  ["level0", "Level 0"],
]);
/** In percent, so that an imported layer, which covers one LSN, is visible. */
const MIN_HEIGHT = 3;

/**
 * @param {Api.Layer[]} layers at least one, all with pages
 * @param {string} selected a name
 * @param {(name: string) => void} select
 */
export function layerMap(layers, selected, select) {
  const bounds = layers.flatMap((layer) => [layer.first_page, layer.last_page]).filter((bound) => bound !== null);
  const keys = [...new Set(bounds.map(({ key }) => key))].sort();
  const column = new Map(keys.map((key, index) => [key, index]));
  const low = Math.min(...layers.map((layer) => lsnToNumber(layer.first_lsn)));
  const high = Math.max(...layers.map((layer) => lsnToNumber(layer.last_lsn)));
  const y = (/** @type {string} */ lsn) => ((100 - MIN_HEIGHT) * (high - lsnToNumber(lsn))) / (high - low) || 0;
  const rectangle = (/** @type {Api.Layer} */ layer) => {
    const [left = 0, right = 0] = [layer.first_page, layer.last_page].map((bound) => column.get(bound?.key ?? ""));
    const top = high > low ? y(layer.last_lsn) : 100 - MIN_HEIGHT;
    const attributes = {
      class: `${layer.kind} ${layer.name === selected ? "selected" : ""}`,
      x: `${(100 * left) / keys.length}%`,
      width: `${(100 * (right + 1 - left)) / keys.length}%`,
      y: `${top}%`,
      height: `${Math.max(y(layer.first_lsn) - top, MIN_HEIGHT)}%`,
      rx: 2,
      onclick: () => select(layer.name),
    };
    return svg(
      "rect",
      attributes,
      svg("title", {}, `${layer.name}: ${count(layer.pages, "page")}, ${bytes(layer.bytes)}`),
    );
  };
  const ofKind = (/** @type {string} */ kind) => layers.filter((layer) => layer.kind === kind);
  const entry = (/** @type {[string, string]} */ [kind, text]) => {
    const size = ofKind(kind).reduce((sum, layer) => sum + layer.bytes, 0);
    return h("span", { class: kind }, `${text}: ${count(ofKind(kind).length, "layer")}, ${bytes(size)}`);
  };
  const pageAt = (/** @type {string | undefined} */ key) =>
    h("span", {}, bounds.find((bound) => bound.key === key)?.page);
  const scale = (high > low ? [low, (high + low) / 2, high] : [low]).map((lsn) => h("span", {}, numberToLsn(lsn)));
  return h(
    "figure",
    { class: "layer-map" },
    h("div", { class: "scale mono" }, scale),
    svg(
      "svg",
      { role: "img", "aria-label": `Map of ${count(layers.length, "layer")}` },
      [...LAYER_KINDS.keys()].flatMap(ofKind).map(rectangle),
    ),
    h("div", { class: "spread range mono" }, pageAt(keys[0]), pageAt(keys.at(-1))),
    h("figcaption", { class: "legend" }, [...LAYER_KINDS].reverse().map(entry)),
  );
}
