// Moves a session into the branch's past, and restores or branches at the moment that it shows.

import { createBranch, restoreBranch } from "../branches/actions.js";
import { describePoint, pointFields, pointOf } from "../branches/point.js";
import { h, patch } from "../lib/dom.js";
import { timeZone } from "../lib/format.js";
import { branchLink } from "../lib/links.js";
import { openForm } from "../ui/dialog.js";
import { icon } from "../ui/icons.js";
import { button, select } from "../ui/widgets.js";

/** @import { SqlSession } from "./session.js" */

/** @type {[string, string][]} */
const STEPS = [
  ["1000", "1 second"],
  ["10000", "10 seconds"],
  ["60000", "1 minute"],
  ["600000", "10 minutes"],
  ["3600000", "1 hour"],
  ["86400000", "1 day"],
];

/** @param {SqlSession} session */
export function lookBackButton(session) {
  const ask = () =>
    openForm(
      {
        title: `Look back at ${session.branch.name}`,
        verb: "Show",
        submit: (values) => session.choose({ at: pointOf(values) }),
      },
      h("p", {}, "Queries then read the branch as it was. The branch itself does not change."),
      pointFields("Go to", session.branch, { point: session.at, allowsNow: false }),
    );
  return button("Look back", ask, { icon: "clock" });
}

/** @param {SqlSession} session */
export function lookBackBanner(session) {
  const { branch } = session;
  let step = "60000";
  const backToNow = () => session.choose({ at: undefined });
  const restored = (/** @type {Api.Branch} */ result) => {
    session.branch = result;
    backToNow();
  };
  const stepper = (/** @type {string} */ time) => {
    const move = (/** @type {number} */ direction) => {
      const next = Date.parse(time) + direction * Number(step);
      if (next > Date.now()) throw new Error("That would be in the future. Choose a smaller step.");
      session.choose({ at: { time: new Date(next).toISOString() } });
    };
    const size = select("Step", STEPS, step, (value) => {
      step = value;
    });
    return h(
      "div",
      { class: "tools" },
      button("Earlier", () => move(-1)),
      size,
      button("Later", () => move(1)),
    );
  };
  const open = (/** @type {Api.Branch} */ created) => {
    location.hash = `${branchLink(created)}/tables`;
  };
  const banner = () => {
    const { at, lsn } = session;
    if (!at) return null;
    // The LSN that was read, because a time may resolve to another one later. But before the last restore or reset,
    // that LSN belongs to another timeline. `created` is rounded down to a second.
    const isEarlier = at.time && Date.parse(at.time) < Date.parse(session.branch.created ?? "") + 1000;
    const point = isEarlier ? at : { lsn: lsn ?? "" };
    const disabledBecause = !lsn && "This moment has not been read yet.";
    return h(
      "section",
      { class: "past", "aria-label": "Past state" },
      icon("clock"),
      h(
        "div",
        { class: "moment" },
        h("strong", {}, `As of ${describePoint(at)}`),
        h("p", { class: "hint" }, "Read-only", at.time && ` · ${timeZone}`, at.time && lsn && ` · LSN ${lsn}`),
      ),
      at.time && stepper(at.time),
      h(
        "div",
        { class: "tools" },
        button("Back to now", backToNow),
        button("Branch from here", () => createBranch(branch, point, open), { disabledBecause }),
        button("Restore to this moment", () => restoreBranch(session.branch, point, restored), {
          kind: "primary",
          disabledBecause,
        }),
      ),
    );
  };
  const element = h("div", { class: "live" }, banner());
  session.on("status", () => patch(element, banner()));
  return element;
}
