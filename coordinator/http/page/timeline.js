// Renders a transaction's timeline: its branches, their order and their progress.

import { make } from "./dom.js";
import { ask, Trouble } from "./node.js";
import { age, between, clock, duration, now, plural, tone } from "./words.js";

const KINDS = { pivot: "pivot", retry: "retried until it succeeds", wait: "delay" };
const NARROWEST = 0.34; // the minimum share of the width for a phase

/** The durations and attempts of a saga's steps, as far as the leader knows them. */
export async function timingsOf(txn) {
  if (txn.protocol !== "saga") return [];
  try {
    return (await ask(`/v1/transactions/${encodeURIComponent(txn.gid)}/timings`)).timings;
  } catch (error) {
    if (!(error instanceof Trouble)) throw error;
    return []; // there is no leader, or it runs older software
  }
}

/** The time line, as a table: rows are branches, and time goes from left to right. */
export const timeline = (txn, timings) => (txn.protocol === "saga" ? steps(txn, timings) : phases(txn));

/** Two-phase commit: the voting phase, then the commit or abort phase. */
function phases(txn) {
  const decided = txn.decided_at;
  const verb = txn.decision === "abort" ? "Abort" : "Commit";
  const first = Date.parse(decided ?? txn.started_at) - Date.parse(txn.started_at);
  const second = decided ? (txn.ended_at ? Date.parse(txn.ended_at) : now()) - Date.parse(decided) : 0;
  const part = decided ? Math.min(1 - NARROWEST, Math.max(NARROWEST, first / (first + second || 1))) : 0.5;
  const columns = [make("col", { class: "names" }), make("col"), make("col")];
  columns[1].style.width = `${Math.round(part * 75)}%`;
  const took = (from, to) => (to ? make("small", {}, between(from, to)) : make("small", {}, age(from, "", " so far")));
  return table("Votes and outcome", "phases", columns, [
    ["Votes", took(txn.started_at, decided)],
    [decided ? verb : "Decision", decided ? took(decided, txn.ended_at) : make("small", {}, "not yet")],
  ], txn.branches.map((branch) => [branch, [vote(txn, branch), outcome(txn, branch)]]));
}

function vote(txn, branch) {
  if (txn.decision === null) return bar(branch.state);
  if (["refused", "read_only"].includes(branch.state)) return bar(branch.state);
  return txn.decision === "commit" ? bar("prepared", "past") : bar("asked", "still");
}

function outcome(txn, branch) {
  if (txn.decision === null) return null;
  if (["refused", "read_only"].includes(branch.state)) return bar("nothing to do", "still");
  return bar(branch.state, branch.heuristic ? "bad" : undefined);
}

/** A saga: each step is placed in the column after its predecessors. */
function steps(txn, timings) {
  const depths = new Map();
  const depth = (name) => {
    if (!depths.has(name)) {
      const branch = txn.branches.find((each) => each.branch === name);
      depths.set(name, 0); // guards against cycles
      depths.set(name, branch?.after?.length ? 1 + Math.max(...branch.after.map(depth)) : 0);
    }
    return depths.get(name);
  };
  txn.branches.forEach((branch) => depth(branch.branch));
  const count = 1 + Math.max(0, ...depths.values());
  const heads = Array.from({ length: count }, (_, index) => [`Stage ${index + 1}`]);
  const columns = [make("col", { class: "names" }), ...heads.map(() => make("col"))];
  const cell = (branch) => [
    stepBar(txn, branch),
    timings.filter((each) => each.branch === branch.branch).map((each) => timing(branch, each)),
  ];
  const isUnknown = !timings.length && txn.branches.some((branch) => branch.kind !== "wait" && branch.state === "done");
  return [
    table("Steps in order", "steps", columns, heads, txn.branches.map((branch) => [
      branch,
      heads.map((_, index) => (index === depths.get(branch.branch) ? cell(branch) : null)),
    ])),
    isUnknown && make("p", { class: "quiet" },
      make("small", {}, "Durations and attempts are known only for steps that the current leader ran recently.")),
  ];
}

/** A step's state records what the leader has requested. An unreachable participant may not be working on it. */
function stepBar(txn, { branch, state }) {
  const isUnreachable = txn.waiting_for?.some((each) => each.branch === branch && each.down_since);
  return isUnreachable && ["running", "undoing"].includes(state) ? bar("unreachable", "bad") : bar(state);
}

/** For example `1.2 s, 3 attempts`, or `compensation: 8 s so far, 2 failed attempts`. */
function timing(branch, { compensation, began_at: began, duration_s: seconds, attempts }) {
  const isRunning = seconds === null && (compensation ? ["undoing"] : ["running", "started"]).includes(branch.state);
  const time = isRunning ? age(began, "", " so far") : seconds !== null && duration(seconds * 1000);
  const count = attempts > 0 && plural(attempts, isRunning && branch.state !== "started" ? "failed attempt" : "attempt");
  return make("small", { class: "quiet timing" }, compensation && "compensation: ", time, time && count && ", ", count);
}

function bar(state, shade = tone(state)) {
  return make("span", { class: `bar ${shade}` }, state.replace("_", " "));
}

function table(caption, kind, columns, heads, rows) {
  return make("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": caption },
    make("table", { class: `timeline ${kind}` },
      make("caption", { class: "unseen" }, caption),
      make("colgroup", {}, columns),
      make("thead", {}, make("tr", {}, make("th", { scope: "col" }, "Branch"),
        heads.map(([name, beside]) => make("th", { scope: "col" }, name, " ", beside)))),
      make("tbody", {}, rows.map(([branch, cells]) => make("tr", {},
        make("th", { scope: "row" }, branch.branch,
          branch.participant && branch.participant !== branch.branch
            ? make("small", { class: "quiet" }, ` at ${branch.participant}`) : null,
          branch.kind && branch.kind !== "step" ? make("small", { class: "quiet" }, `, ${KINDS[branch.kind]}`) : null),
        cells.map((cell) => make("td", {}, cell)))))));
}

/** The pivot, if it is waiting for a person. Only that person's answer can then decide the saga. */
export const pendingApproval = (txn) => txn.branches.find((each) => each.kind === "pivot" && each.state === "started")?.branch;

/** The transaction's timestamps, in order. */
export function dates(txn) {
  const mayTimeOut = txn.decision === null && !txn.closing && !pendingApproval(txn);
  const found = [["Began", txn.started_at], ["Decided", txn.decided_at], ["Ended", txn.ended_at],
    ["Acknowledged", txn.acknowledged_at], ["Must be decided by", mayTimeOut && txn.expires_at]].filter(([, date]) => date);
  return make("dl", { class: "dates" }, found.map(([name, date], index) => make("div", {},
    make("dt", {}, name),
    make("dd", {}, make("time", { datetime: date, title: date }, clock(date, 3)),
      index ? make("small", { class: "quiet" }, ` +${duration(Date.parse(date) - Date.parse(txn.started_at))}`) : null))));
}
