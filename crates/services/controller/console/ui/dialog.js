// Modal dialogs. The browser traps and restores the focus, and closes them on Escape.

import { messageOf } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { toast } from "./toast.js";
import { button, copyable, notice, report } from "./widgets.js";

/** @import { Attributes } from "../lib/dom.js" */

let nextId = 0;

/**
 * @param {string} title
 * @param {Child} content
 * @param {"narrow" | "wide"} width
 */
export function openDialog(title, content, width = "narrow") {
  const close = button("Close", () => dialog.close(), { icon: "close", iconOnly: true, kind: "quiet" });
  const attributes = { class: width, "aria-label": title, onclose: () => dialog.remove() };
  /** @type {HTMLDialogElement} */
  const dialog = h("dialog", attributes, h("header", {}, h("h2", {}, title), close), content);
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

/**
 * A dialog that stays open, and shows the error, until `submit` succeeds.
 * @param {{ title: string, verb: string, isDangerous?: boolean, submit: (values: Record<string, string>) => unknown }} options
 * @param {Child[]} content
 */
export function openForm({ title, verb, isDangerous = false, submit }, ...content) {
  const failure = h("div", { class: "live", role: "alert" });
  const confirm = h("button", { type: "submit", class: `button ${isDangerous ? "danger solid" : "primary"}` }, verb);
  const cancel = button("Cancel", () => dialog.close());
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    if (confirm.ariaBusy) return;
    confirm.ariaBusy = "true";
    cancel.textContent = "Continue in background";
    patch(failure, null);
    try {
      await submit(Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value).trim()])));
      dialog.close();
    } catch (error) {
      if (dialog.open) patch(failure, notice("bad", report(messageOf(error))));
      else toast(report(`${title}: ${messageOf(error)}`), { isError: true });
    }
    confirm.ariaBusy = null;
    cancel.textContent = "Cancel";
  };
  const form = h(
    "form",
    { onsubmit },
    h("div", { class: "fields" }, content, failure),
    h("footer", {}, cancel, confirm),
  );
  const dialog = openDialog(title, form);
  // Enter must not confirm a dangerous action by accident.
  (form.querySelector("input") ?? (isDangerous ? cancel : confirm)).focus();
}

/**
 * The values that a form has changed, if any. Sending only these preserves another user's change of another value.
 * @template {string} K
 * @param {Record<NoInfer<K>, unknown>} before
 * @param {Record<K, unknown>} wanted
 */
export function edits(before, wanted) {
  const changed = Object.entries(wanted).filter(
    ([name, value]) => String(value) !== String(before[/** @type {K} */ (name)]),
  );
  return changed.length > 0 ? Object.fromEntries(changed) : undefined;
}

/**
 * @param {string} label
 * @param {HTMLElement} control
 * @param {Child} [hint]
 */
export function field(label, control, hint) {
  control.id = `field-${nextId++}`;
  if (hint) control.setAttribute("aria-describedby", `${control.id}-hint`);
  const help = hint && h("p", { class: "hint", id: `${control.id}-hint` }, hint);
  return h("div", { class: "field" }, h("label", { for: control.id }, label), control, help);
}

/**
 * @param {string} name
 * @param {Attributes} attributes
 */
export const input = (name, attributes = {}) =>
  h("input", { name, autocomplete: "off", spellcheck: "false", ...attributes });

/**
 * @param {string} name
 * @param {[value: string, text: string][]} choices
 * @param {string} [chosen]
 */
export const choice = (name, choices, chosen) =>
  h(
    "select",
    { name },
    choices.map(([value, text]) => h("option", { value, selected: value === chosen }, text)),
  );

/**
 * The name of a tenant or branch.
 * @param {string} name
 * @param {Attributes} attributes
 */
export function nameInput(name, attributes = {}) {
  const title = "Up to 63 letters, digits, dots, underscores and hyphens, beginning with a letter or digit";
  return input(name, { pattern: "[A-Za-z0-9][A-Za-z0-9._\\-]{0,62}", title, ...attributes });
}

/**
 * @param {string} name
 * @param {string} label
 */
export const checkbox = (name, label, checked = false) =>
  h("label", { class: "check" }, input(name, { type: "checkbox", checked }), label);

/**
 * A field that keeps its form from being submitted until `name` is typed into it.
 * @param {string} name
 */
export function confirmation(name) {
  const typed = input("confirmation", { required: true });
  typed.addEventListener("input", () => typed.setCustomValidity(typed.value === name ? "" : `Type ${name}`));
  return field(`Type ${name} to confirm`, typed);
}

/**
 * @param {string} title
 * @param {Record<string, string | null>} secrets by what they are, such as "password"
 */
export function showSecrets(title, secrets) {
  const warning = notice("warn", "Copy it now. It is not stored, and cannot be shown again.");
  const values = Object.entries(secrets).map(([what, text]) => text && copyable(text, what));
  openDialog(title, h("div", { class: "fields" }, warning, values));
}
