// Renders the lists of transactions.

import { written } from "./digits.js";
import { byId, make, show } from "./dom.js";
import { eventOf } from "./events.js";
import { ask, root } from "./node.js";
import { age, between, clock, label, plural, withException } from "./words.js";

const ROWS = 50;
const LOOK_MS = 2000; // after this long, the user decides whether to keep searching
const SHARE = 20; // results are cached for this many times as long as the search took

const FROM_LEADER = {
  aborted: ["state=aborted"],
  "to-complete": ["state=started"],
  "stuck-sagas": ["state=stuck"],
  attention: ["heuristic=true", "state=stuck"],
};

const EMPTY = {
  recent: ["No open or recent transactions. If a participant named echo is registered, ",
    make("code", {}, `outlast tx submit --url ${root} --branch echo={}`), " starts one."],
  "in-flight": "No two-phase commit is in flight. This list does not include sagas.",
  aborted: "No retained transaction was aborted.",
  find: "No retained transaction or event matches. The search covers gids, keys, names, reasons, notes, results and "
    + "the payloads of open steps.",
  "to-complete": "No saga step is waiting to be completed.",
  failing: "No step, delivery or decision is failing.",
  "stuck-sagas": "No saga is stuck.",
  attention: "No transaction needs attention.",
};

let kept = {}; // the most recently fetched list

/**
 * The rows of a list, and `next` if there may be more. Three lists come with the overview, and the others are fetched.
 */
export async function rowsOf({ list, text, after }, overview) {
  const failures = overview.failures ?? [];
  const withTrouble = (txn) => failures.find((each) => each.gid === txn.gid) ?? txn;
  if (list === "recent") return { rows: overview.newest.map(withTrouble) };
  if (list === "in-flight") return { rows: overview.oldest.map(withTrouble) };
  if (list === "failing") return { rows: failures, omitted: overview.failing - failures.length };
  const { hash } = location;
  const began = performance.now();
  if (kept.hash === hash && began < kept.until) return kept;
  const found = new Map(list === "attention" && !after ? failures.map((txn) => [txn.gid, txn]) : []);
  let next;
  for (const query of FROM_LEADER[list] ?? [`text=${encodeURIComponent(text)}`]) {
    next = after;
    do {
      const page = await ask(`/v1/transactions?${query}&results=false&limit=${ROWS}&after=${next ?? ""}`);
      for (const txn of page.transactions) found.set(txn.gid, txn);
      next = page.next;
    } while (next && found.size < ROWS && performance.now() < began + LOOK_MS);
  }
  const ended = performance.now();
  kept = { hash, rows: [...found.values()], next, until: ended + SHARE * (ended - began) };
  return kept;
}

/** The number of failing transactions that the overview's `attention` does not count yet. */
export const notStuckYet = ({ failing, stuck }) => (failing ? failing - stuck : 0);

/** Links between the lists. */
export function showLists({ list, path, text }, overview) {
  const names = {
    ...(list === "find" && { find: `With “${text}”` }),
    recent: "Recent",
    "in-flight": `In flight ${overview.undecided + overview.undelivered || ""}`,
    aborted: "Aborted",
    failing: `Failing ${overview.failing || ""}`,
    attention: `Needs attention ${overview.attention - overview.away + notStuckYet(overview) || ""}`,
    "to-complete": `To complete ${overview.started || ""}`,
    "stuck-sagas": `Stuck sagas ${overview.stuck || ""}`,
  };
  show(byId("lists"), [list, names], () => Object.entries(names).map(([key, name]) => (
    make("a", { href: key === "find" ? path : `#/${key}`, "data-key": key, "aria-current": key === list ? "page" : null }, name.trim())
  )));
}

/** The table. */
export function showRows({ list, path, after }, { rows, next, omitted }) {
  const older = next && make("p", {}, make("a", { href: `${path}?after=${next}`, "data-key": "older" },
    rows.length ? "Look for older transactions …" : "No matches so far. Search older transactions …"));
  show(byId("rows"), [location.hash, rows, next, omitted], () => {
    if (!rows.length) return older ?? make("p", { class: "quiet" }, after ? "No older transactions." : EMPTY[list]);
    return [make("table", {},
      make("thead", {}, make("tr", {}, ["State", "Transaction", "Participants", "Began", "Duration"].map((name) => (
        make("th", { scope: "col", class: name.toLowerCase() }, name)
      )))),
      make("tbody", {}, rows.map(row))), older,
    omitted > 0 && make("p", { class: "quiet" }, `${plural(omitted, "newer transaction")} not shown.`)];
  });
}

function row(txn) {
  const started = txn.branches?.filter((each) => each.state === "started" && each.payload) ?? [];
  const failing = txn.waiting_for?.filter((each) => each.trouble) ?? [];
  const event = eventOf(txn);
  const beside = [txn.reason, ...started.map((each) => `${each.branch}: ${written(each.payload)}`),
    ...failing.map((each) => `${each.branch}: ${withException(each.trouble, each.exception)}`)].filter(Boolean).join("; ");
  const participants = txn.participants ?? new Set(txn.branches.map((branch) => branch.participant).filter(Boolean));
  return make("tr", {},
    make("td", { class: "state" }, label(event?.state ?? txn.state)),
    make("td", { class: "transaction" },
      make("a", { href: `#/tx/${txn.gid}`, "data-key": txn.gid }, event?.topic ?? txn.gid),
      txn.protocol === "saga" ? make("small", { class: "quiet" }, event ? " event" : " saga") : null,
      txn.key && make("span", { class: "key", title: txn.key }, event?.key ?? txn.key),
      beside && make("small", { class: `${failing.length ? "trouble" : "quiet"} reason`, title: beside }, beside)),
    make("td", { class: "participants quiet" }, event ? `${event.publisher} → ${event.subscriber}` : [...participants].join(", ")),
    make("td", { class: "began" }, make("time", { datetime: txn.started_at }, clock(txn.started_at))),
    make("td", { class: "duration" }, txn.ended_at ? between(txn.started_at, txn.ended_at) : age(txn.started_at, "", " so\u00a0far")));
}
