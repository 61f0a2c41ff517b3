import { h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";

const [SECOND, MINUTE, HOUR, DAY] = [1000, 60_000, 3_600_000, 86_400_000];
const STEPS = [
  ...[1, 2, 5, 10, 15, 30].map((n) => n * SECOND),
  ...[1, 2, 5, 10, 15, 30].map((n) => n * MINUTE),
  ...[1, 2, 3, 6, 12].map((n) => n * HOUR),
  ...[1, 2, 7, 14, 30, 91, 182, 365].map((n) => n * DAY),
];
const months = new Intl.DateTimeFormat("en", { month: "short", day: "numeric" });

/** Maps times to a width. */
export class TimeAxis {
  /**
   * @param {number} from
   * @param {number} to
   * @param {number} maxTicks
   */
  constructor(from, to, maxTicks) {
    this.from = from;
    this.span = Math.max(to - from, 1);
    this.step = STEPS.find((step) => this.span / step <= maxTicks) ?? Math.ceil(this.span / maxTicks / DAY) * DAY;
    /** @type {number[]} */
    this.ticks = [];
    // Round in local time.
    const offset = new Date(to).getTimezoneOffset() * MINUTE;
    for (let tick = Math.ceil((from - offset) / this.step) * this.step + offset; tick <= to; tick += this.step) {
      if (Math.abs(this.share(tick) - 0.5) < 0.45) this.ticks.push(tick);
    }
  }

  /** @param {number} time */
  share(time) {
    return Math.min(Math.max((time - this.from) / this.span, 0), 1);
  }

  /** @param {number} time */
  x(time) {
    return `${(100 * this.share(time)).toFixed(2)}%`;
  }

  /**
   * The time under the pointer.
   * @param {MouseEvent} event
   * @param {Element} element as wide as the axis
   */
  timeAt(event, element) {
    const { left, width } = element.getBoundingClientRect();
    return this.from + this.span * Math.min(Math.max((event.clientX - left) / width, 0), 1);
  }

  labels() {
    const text = (/** @type {number} */ tick) => {
      if (this.step >= 91 * DAY) return dateTime(tick).slice(0, 10);
      const time = dateTime(tick).slice(11, this.step < MINUTE ? 19 : 16);
      return this.step >= DAY || time === "00:00" ? months.format(tick) : time;
    };
    return h(
      "div",
      { class: "ticks", "aria-hidden": "true" },
      this.ticks.map((tick) => h("span", { style: { left: this.x(tick) } }, text(tick))),
    );
  }
}
