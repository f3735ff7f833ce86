// Renders a flow: all events with one key, with their publishers, subscribers and delivery status.

import { byId, make, show } from "./dom.js";
import { ask } from "./node.js";
import { age, between, clock } from "./words.js";

const PATIENCE_MS = 10_000; // participants are asked, too, and some may not answer
const IDEMPOTENCY_KEY = /^[ -~]{1,255}$/; // the node rejects any other text as a key

/** The events with this key, and the transaction that has it as its idempotency key. */
export async function flowOf(key) {
  const name = encodeURIComponent(key);
  const byKey = () => ask(`/v1/transactions?results=false&key=${name}`).catch((error) => {
    if (error.code !== "forgotten") throw error;
    return { transactions: [], lost: error }; // a restore has lost the outcome, but the key may have events too
  });
  const [{ transactions, lost }, flow] = await Promise.all([
    IDEMPOTENCY_KEY.test(key) ? byKey() : { transactions: [] },
    ask(`/v1/flows/${name}`, { patienceMs: PATIENCE_MS }).catch((error) => {
      if (error.status !== 404) throw error;
      return { events: [], unanswered: [] }; // the leader runs older software
    }),
  ]);
  if (lost && !flow.events.length) throw lost;
  return { ...flow, gid: transactions[0]?.gid };
}

/** Show the flow of `key`. */
export function showFlow(key, flow) {
  show(byId("transaction"), [key, flow], () => [
    make("p", {}, make("a", { href: "#/", "data-key": "back" }, "← All transactions")),
    make("h2", {}, "Events with the key ", make("span", { class: "gid" }, key)),
    flow.gid && make("p", {}, "This is also the idempotency key of ", link(flow.gid, flow.gid), "."),
    flow.more && make("p", { class: "quiet" }, "Older delivered events are not shown."),
    flow.events.length ? make("div", { class: "scroll" }, table(flow.events)) : make("p", {}, "No events are retained for this key."),
    flow.unanswered.map((each) => make("p", { class: "trouble" },
      `Events may be missing: ${each.participant} did not report all of its events (${each.trouble}).`)),
  ]);
}

const link = (gid, text) => make("a", { href: `#/tx/${gid}`, "data-key": gid }, text);

function table(events) {
  return make("table", {},
    make("thead", {}, make("tr", {}, ["Time", "Topic", "Publisher", "Subscriber", "Status"].map((name) => (
      make("th", { scope: "col", class: name === "Time" ? "began" : null }, name)
    )))),
    make("tbody", {}, events.map((event) => make("tr", {},
      make("td", { class: "began" }, when(event)),
      make("td", {}, event.gid ? link(event.gid, event.topic) : event.topic),
      make("td", {}, event.publisher),
      make("td", {}, event.listener ?? "nobody"),
      make("td", {}, what(event))))));
}

/** The time of publication is known only while the event is in the outbox, so each time says what it means. */
function when(event) {
  if (event.published_at) return `published ${clock(event.published_at, 3)}`;
  if (event.due_at) return `due ${clock(event.due_at, 3)}`;
  return event.began_at ? `sent ${clock(event.began_at, 3)}` : "";
}

function what(event) {
  if (event.state === "due") return `due at ${clock(event.due_at)}`;
  const batch = event.batch_size ? `, in a batch of ${event.batch_size}` : "";
  if (event.state === "done") return (event.done_at ? `done after ${between(event.began_at, event.done_at)}` : "done") + batch;
  if (event.state === "resolved") return event.why + batch;
  const since = age(event.due_at ?? event.began_at, "pending for ");
  return make("span", { class: event.why ? "trouble" : null }, since, batch, event.why ? `: ${event.why}` : "");
}
