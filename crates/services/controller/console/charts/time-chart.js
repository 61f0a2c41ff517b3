// A line chart of means over intervals. The pointer or the arrow keys read single values.

import { h, patch, svg } from "../lib/dom.js";
import { clock, UNKNOWN } from "../lib/format.js";
import { TimeAxis } from "./time-axis.js";

/** @typedef {{ from: number, to: number, value: number }} Step */
/** @typedef {{ title: string, meaning: string, format: (value: number) => string, max?: number, scale?: "bytes" | "count" }} ChartOptions */

const MIN_SPAN_MS = 30_000;

/**
 * The next round number: its half is round too.
 * @param {number} value
 * @param {ChartOptions["scale"]} scale
 */
function ceiling(value, scale) {
  if (scale === "bytes") return 2 ** Math.ceil(Math.log2(Math.max(value, 2)));
  if (scale === "count" && value < 2) return 2;
  const power = 10 ** Math.floor(Math.log10(value || 1));
  return ([1, 2, 4, 6, 8].find((factor) => factor * power >= value) ?? 10) * power;
}

/**
 * Runs of adjacent steps. A gap between them is a time without a value.
 * @param {Step[]} steps
 */
function runs(steps) {
  /** @type {Step[][]} */
  const all = [];
  for (const step of steps) {
    if (all.at(-1)?.at(-1)?.to !== step.from) all.push([]);
    all.at(-1)?.push(step);
  }
  return all;
}

export class TimeChart {
  /** @type {Step[]} */
  #steps = [];
  /** @type {Step[]} A second, dashed line. */
  #others = [];
  #from = 0;
  #to = 0;
  #placeholder = "";
  /** @type {number | undefined} The time that the user points at. */
  #cursor;
  #options;

  /** @param {ChartOptions} options */
  constructor(options) {
    this.#options = options;
    this.element = h("figure", { class: "chart", "aria-label": options.title });
  }

  /**
   * @param {Api.Interval[]} intervals
   * @param {[from: number, to: number]} period
   * @param {string} placeholder shown if there is no interval
   * @param {Api.Interval[]} others to compare with
   */
  show(intervals, [from, to], placeholder, others = []) {
    const step = (/** @type {Api.Interval} */ it) => ({ ...it, from: Date.parse(it.from), to: Date.parse(it.to) });
    this.#steps = intervals.map(step);
    this.#others = others.map(step);
    this.#from = Math.min(from, to - MIN_SPAN_MS);
    this.#to = to;
    this.#placeholder = placeholder;
    this.#draw();
  }

  /** @param {number | undefined} time */
  #point(time) {
    this.#cursor = time;
    this.#draw();
  }

  #draw() {
    const { title, meaning, format, max } = this.#options;
    const [steps, cursor] = [this.#steps, this.#cursor];
    const axis = new TimeAxis(this.#from, this.#to, 3);
    const values = [...steps, ...this.#others].map(({ value }) => value);
    const top = max ?? ceiling(Math.max(0, ...values), this.#options.scale);
    const current = (cursor !== undefined && steps.find(({ to }) => to >= cursor)) || steps.at(-1);
    const y = (/** @type {number} */ value) => (100 * (1 - value / top)).toFixed(2);
    const x = (/** @type {number} */ time) => (100 * axis.share(time)).toFixed(2);
    const shape = (/** @type {Step[]} */ run, /** @type {boolean} */ isOther) => {
      const [first, last] = /** @type {[Step, Step]} */ ([run[0], run.at(-1)]);
      const middles = run.map(({ from, to, value }) => `L${x((from + to) / 2)},${y(value)}`).join("");
      const line = `M${x(first.from)},${y(first.value)}${middles}H${x(last.to)}`;
      if (isOther) return svg("path", { class: "line other", d: line });
      return [
        svg("path", { class: "area", d: `${line}V100H${x(first.from)}z` }),
        svg("path", { class: "line", d: line }),
      ];
    };
    const shapes = [steps, this.#others].map((all) => runs(all).map((run) => shape(run, all !== steps)));
    const onkeydown = (/** @type {KeyboardEvent} */ { key }) => {
      const next =
        current && steps[steps.indexOf(current) + Number(key === "ArrowRight") - Number(key === "ArrowLeft")];
      if (next) this.#point(next.to);
    };
    const attributes = {
      class: "plot",
      role: "img",
      "aria-label": current ? `${title}: ${format(current.value)} at ${clock(current.to)}` : this.#placeholder,
      tabindex: steps.length > 0 && 0,
      onpointermove: (/** @type {PointerEvent} */ event) =>
        this.#point(axis.timeAt(event, /** @type {Element} */ (event.currentTarget))),
      onpointerleave: () => this.#point(undefined),
      onblur: () => this.#point(undefined),
      onkeydown,
    };
    const marker =
      current &&
      h("i", {
        class: "marker",
        style: { left: axis.x((current.from + current.to) / 2), top: `${y(current.value)}%` },
      });
    const scale = steps.length > 0 && [top, top / 2, 0].map((value) => h("span", {}, format(value)));
    patch(this.element, [
      h(
        "figcaption",
        {},
        h("h3", {}, title),
        h(
          "div",
          { class: "figure" },
          current ? [format(current.value), h("small", {}, ` at ${clock(current.to)}`)] : UNKNOWN,
        ),
        h("p", { class: "hint" }, meaning),
      ),
      h("div", { class: "scale", "aria-hidden": "true" }, scale),
      h(
        "div",
        attributes,
        svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, shapes),
        marker ?? h("p", {}, this.#placeholder),
      ),
      steps.length > 0 && axis.labels(),
    ]);
  }
}
