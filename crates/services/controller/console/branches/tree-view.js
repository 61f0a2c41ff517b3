// The branch tree on a time axis. Only the rows in view exist as elements, so its cost does not grow with their number.

import { TimeAxis } from "../charts/time-axis.js";
import { h, patch } from "../lib/dom.js";
import { bytes } from "../lib/format.js";
import { branchLink } from "../lib/links.js";
import { icon } from "../ui/icons.js";
import { badge, empty } from "../ui/widgets.js";
import { lanes, ROW_HEIGHT } from "./lanes.js";
import { flatten, storedWithBackups } from "./tree.js";

/** @import { Row, TreeNode } from "./tree.js" */

/** More than fit into the tree's greatest height. */
const DRAWN_ROWS = 40;
const ROWS_ABOVE = 8;
const PAGE_ROWS = 12;
const MAX_INDENT = 8;

export class TreeView {
  /** @type {Map<string, TreeNode>} */
  nodes = new Map();
  /** @type {Map<string, string>} States of the endpoints that are not suspended, by branch name. */
  awake = new Map();
  /** @type {{ timeline: string, time?: number }} */
  selection = { timeline: "" };
  search = "";
  /** The axis shows at most this much of the past, in milliseconds. */
  period = Number.POSITIVE_INFINITY;
  /** @type {Row[]} */
  #rows = [];
  /** @type {Set<string>} */
  #collapsed = new Set();
  #oldest = 0;
  #onSelect;
  #head = h("div", { class: "tree-head", "aria-hidden": "true" });
  #canvas = h("div", { class: "tree-canvas", role: "none" });
  #nothing = empty("search", "No matching branch", "Search by a part of the name, or by timeline ID.");
  #viewport = h(
    "div",
    {
      class: "tree-viewport",
      role: "tree",
      "aria-label": "Branches",
      tabindex: 0,
      onscroll: () => this.draw(),
      onkeydown: (/** @type {KeyboardEvent} */ event) => this.#onKey(event),
    },
    this.#canvas,
  );
  element = h("div", { class: "tree" }, this.#head, this.#viewport, this.#nothing);

  /** @param {() => void} onSelect */
  constructor(onSelect) {
    this.#onSelect = onSelect;
    new ResizeObserver(() => this.draw()).observe(this.#head);
  }

  /** Call this after changing `nodes` or `search`. */
  arrange() {
    this.#rows = flatten(this.nodes, this.search, this.#collapsed);
    this.#oldest = this.#rows.reduce((oldest, { node }) => Math.min(oldest, node.created), Date.now());
    this.#canvas.style.height = `${this.#rows.length * ROW_HEIGHT}px`;
    this.#nothing.hidden = this.#rows.length > 0;
    this.#viewport.hidden = this.#rows.length === 0;
    this.draw();
  }

  draw() {
    const now = Date.now();
    const span = Math.min(Math.max(now - this.#oldest, 10_000) * 1.03, this.period);
    const axis = new TimeAxis(now - span, now, this.element.clientWidth < 640 ? 2 : 5);
    const first = Math.max(Math.floor(this.#viewport.scrollTop / ROW_HEIGHT) - ROWS_ABOVE, 0);
    const rows = this.#rows.slice(first, first + DRAWN_ROWS);
    patch(this.#head, [h("span", {}, "Branch"), axis.labels(), h("span", { class: "size" }, "Stored")]);
    const drawing = h(
      "div",
      { class: "lanes", "aria-hidden": "true" },
      lanes(rows, first, axis, this.selection, this.awake),
    );
    const style = { top: `${first * ROW_HEIGHT}px` };
    patch(
      this.#canvas,
      h(
        "div",
        { class: "tree-window", role: "none", style },
        drawing,
        rows.map((row) => this.#row(row, axis)),
      ),
    );
    const isDrawn = rows.some(({ node }) => node.branch.timeline === this.selection.timeline);
    this.#viewport.setAttribute("aria-activedescendant", isDrawn ? `branch-${this.selection.timeline}` : "");
  }

  /**
   * Selects a branch and scrolls to it.
   * @param {string} timeline
   * @param {number} [time] a point in its history
   */
  select(timeline, time) {
    this.selection = { timeline, time };
    const top = this.#selectedRow() * ROW_HEIGHT;
    const { scrollTop, clientHeight } = this.#viewport;
    if (top >= 0) this.#viewport.scrollTop = Math.min(top, Math.max(scrollTop, top + ROW_HEIGHT - clientHeight));
    this.draw();
    this.#onSelect();
  }

  selectFirstMatch() {
    const found =
      this.#rows.find(({ node }) => node.branch.name.toLowerCase() === this.search) ??
      this.#rows.find(({ isMatch }) => isMatch);
    if (found) this.select(found.node.branch.timeline);
  }

  focus() {
    this.#viewport.focus();
  }

  #selectedRow() {
    return this.#rows.findIndex(({ node }) => node.branch.timeline === this.selection.timeline);
  }

  /** @param {string} timeline */
  #toggle(timeline) {
    if (!this.#collapsed.delete(timeline)) this.#collapsed.add(timeline);
    this.arrange();
  }

  /**
   * @param {Row} row
   * @param {TimeAxis} axis
   */
  #row({ node, depth, isOpen, isMatch }, axis) {
    const { branch, children } = node;
    const onclick = (/** @type {MouseEvent} */ event) => {
      const target = /** @type {Element} */ (event.target);
      if (target.closest(".twisty") && children.length) this.#toggle(branch.timeline);
      const time = target.matches(".lane") ? axis.timeAt(event, target) : 0;
      const retained = Math.max(node.created, Date.parse(branch.history_since ?? "") || 0);
      this.select(branch.timeline, time >= retained ? time : undefined);
    };
    const attributes = {
      id: `branch-${branch.timeline}`,
      role: "treeitem",
      class: `tree-row ${branch.state} ${isMatch ? "" : "context"}`,
      "aria-label": branch.state === "active" ? branch.name : `${branch.name}, ${branch.state}`,
      "aria-level": depth + 1,
      "aria-selected": String(branch.timeline === this.selection.timeline),
      "aria-expanded": children.length > 0 && String(isOpen),
      onclick,
      ondblclick: (/** @type {MouseEvent} */ event) =>
        /** @type {Element} */ (event.target).closest(".twisty") || open(branch),
    };
    const name = h(
      "div",
      { class: "name", style: { "--depth": String(Math.min(depth, MAX_INDENT)) } },
      h("span", { class: "twisty" }, children.length > 0 && icon("chevron")),
      h("span", { class: "text", title: branch.name }, branch.name),
      branch.backup_of && badge("backup"),
      branch.protected && icon("lock"),
      branch.state === "active"
        ? this.awake.get(branch.name) === "failed" && badge("failed", "bad")
        : badge(branch.state),
    );
    return h(
      "div",
      attributes,
      name,
      h("div", { class: "lane" }),
      h(
        "span",
        { class: "size", title: node.backups.length > 0 && "With its backups" },
        bytes(storedWithBackups(node)),
      ),
    );
  }

  /** @param {KeyboardEvent} event */
  #onKey(event) {
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    const at = this.#selectedRow();
    const row = this.#rows[at];
    const move = (/** @type {number} */ index) => {
      const target = this.#rows[Math.min(Math.max(index, 0), this.#rows.length - 1)];
      if (target) this.select(target.node.branch.timeline);
    };
    const toggle = () => this.#toggle(this.selection.timeline);
    const canToggle = row?.node.children.length && !this.search;
    /** @type {Record<string, () => unknown>} */
    const actions = {
      ArrowDown: () => move(at + 1),
      ArrowUp: () => move(at - 1),
      PageDown: () => move(at + PAGE_ROWS),
      PageUp: () => move(at - PAGE_ROWS),
      Home: () => move(0),
      End: () => move(this.#rows.length),
      ArrowRight: () => (canToggle && !row.isOpen ? toggle() : row?.node.children.length && move(at + 1)),
      ArrowLeft: () => (canToggle && row.isOpen ? toggle() : row && row.parentRow >= 0 && move(row.parentRow)),
      Enter: () => row && open(row.node.branch),
    };
    if (!Object.hasOwn(actions, event.key)) return;
    event.preventDefault();
    actions[event.key]?.();
  }
}

/** @param {Api.Branch} branch */
function open(branch) {
  if (branch.state !== "deleted") location.hash = branchLink(branch);
}
