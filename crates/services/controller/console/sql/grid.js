// The rows of a result. Each value is the text that Postgres sent, never a JavaScript number or date.

import { h } from "../lib/dom.js";
import { bytes } from "../lib/format.js";
import { openDialog } from "../ui/dialog.js";
import { button, copyable, notice } from "../ui/widgets.js";
import { csv, inert } from "./text.js";

/** @typedef {Api.QueryOutcome["results"][0]} Result */
/** @typedef {{ column: string, descending: boolean }} Order */

export const PAGE_ROWS = 100;
const PREVIEW_LENGTH = 200;
/** int8, int2, int4, float4, float8, money and numeric. */
const NUMERIC_TYPES = [20, 21, 23, 700, 701, 790, 1700];

/**
 * One page of `result`.
 * @param {Result} result
 * @param {{ first?: number, offset?: number, order?: Order, sort?: (column: string) => void }} options `first` is the
 *   index of the page's first row in `result`, and `offset` the number of rows that the query skipped
 */
export function grid(result, { first = 0, offset = 0, order, sort }) {
  const classes = result.columns.map(({ type_oid }) => NUMERIC_TYPES.includes(type_oid) && "number");
  const headings = result.columns.map(({ name, type_name }, index) => {
    const direction = order?.column === name && (order.descending ? "descending" : "ascending");
    const label = sort ? button(name, () => sort(name), { kind: "link" }) : name;
    return h("th", { scope: "col", class: classes[index], "aria-sort": direction }, label, h("small", {}, type_name));
  });
  const lines = result.rows.slice(first, first + PAGE_ROWS).map((row, index) => {
    const number = offset + first + index + 1;
    const open = () => showRow(result, first + index, number);
    return h(
      "tr",
      { ondblclick: open },
      h(
        "th",
        { scope: "row" },
        h(
          "button",
          { type: "button", class: "button link", "aria-label": `Open row ${number}`, onclick: open },
          number,
        ),
      ),
      row.map((value, column) => h("td", { class: classes[column] }, preview(value))),
    );
  });
  const head = h("thead", {}, h("tr", {}, h("th", { scope: "col" }, "#"), headings));
  return h("div", { class: "data-grid", tabindex: 0 }, h("table", {}, head, h("tbody", {}, lines)));
}

/** @param {string | null} value */
function preview(value) {
  if (value === null) return h("i", { class: "null" }, "NULL");
  return (value.length > PREVIEW_LENGTH ? `${value.slice(0, PREVIEW_LENGTH)}…` : value).replaceAll("\n", "↵");
}

/**
 * @param {Result} result
 * @param {number} index
 * @param {number} number as the grid shows it
 */
function showRow({ columns, rows, truncated_values }, index, number) {
  const values = columns.map(({ name }, column) => {
    const value = rows[index]?.[column] ?? null;
    const cut = truncated_values.find((it) => it.row === index && it.column === column);
    return h(
      "div",
      { class: "field" },
      h("h3", {}, name),
      cut && notice("warn", `This is only the beginning of ${bytes(cut.bytes)}.`),
      value === null ? preview(value) : copyable(value, "value"),
    );
  });
  openDialog(`Row ${number}`, h("div", { class: "fields verbatim" }, values), "wide");
}

/**
 * @param {number} first the index of the page's first row
 * @param {boolean} hasMore
 * @param {(first: number) => void} go
 */
export const pager = (first, hasMore, go) =>
  (first > 0 || hasMore) && [
    button("Previous", () => go(first - PAGE_ROWS), { disabledBecause: first === 0 && "This is the first page." }),
    button("Next", () => go(first + PAGE_ROWS), { disabledBecause: !hasMore && "This is the last page." }),
  ];

/** @param {Result} result */
export function downloadButtons({ columns, rows, command, truncated, truncated_values }) {
  /** @param {(string | null)[][]} lines */
  const download = (lines) => {
    const href = URL.createObjectURL(new Blob([csv(lines)], { type: "text/csv" }));
    h("a", { href, download: "result.csv" }).click();
    URL.revokeObjectURL(href);
  };
  const names = columns.map(({ name }) => name);
  const isNumeric = columns.map(({ type_oid }) => NUMERIC_TYPES.includes(type_oid));
  /** @param {(string | null)[]} row */
  const forSpreadsheet = (row) =>
    row.map((value, column) => (isNumeric[column] && value !== "-Infinity" ? value : inert(value)));
  const isPartial = truncated || truncated_values.length > 0 || !command;
  const disabledBecause = isPartial && "The result is incomplete. Use \\copy in psql.";
  return [
    button("Download CSV", () => download([names.map(inert), ...rows.map(forSpreadsheet)]), { disabledBecause }),
    button("Download for COPY", () => download([names, ...rows]), { disabledBecause }),
  ];
}
