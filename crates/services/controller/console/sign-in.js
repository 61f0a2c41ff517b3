import { messageOf, token } from "./lib/api.js";
import { h, patch } from "./lib/dom.js";
import { identify } from "./lib/session.js";
import { field, input } from "./ui/dialog.js";
import { notice, prose } from "./ui/widgets.js";

/**
 * @param {string | undefined} reason why the previous token is no longer accepted
 * @param {() => void} enter
 */
export function signInPage(reason, enter) {
  document.title = "Sign in · Lakebed";
  // A reverse proxy may serve the console without TLS although the controller requires it.
  if (location.protocol !== "https:") {
    const advice = "This connection would send your token unencrypted. Open the console with https:// to sign in.";
    return h("main", { class: "entrance" }, notice("bad", advice));
  }
  const secret = input("token", { type: "password", required: true, pattern: "\\s*[!-~]+\\s*", title: "A token" });
  const failure = h(
    "div",
    { class: "live", role: "alert" },
    reason && notice("warn", "You were signed out. ", prose(reason)),
  );
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    token.set(secret.value.trim());
    try {
      await identify();
      enter();
    } catch (error) {
      token.clear();
      patch(failure, notice("bad", prose(messageOf(error))));
      secret.select();
    }
  };
  const hint = prose("An admin creates one with `lakebed token create`. It stays in this tab until you close it.");
  const form = h(
    "form",
    { class: "card fields", onsubmit },
    h("img", { src: "icon.svg", alt: "", width: 40, height: 40 }),
    h("h1", {}, "Sign in to Lakebed"),
    field("Access token", secret, hint),
    failure,
    h("button", { type: "submit", class: "button primary" }, "Sign in"),
  );
  return h("main", { class: "entrance" }, form);
}
