// Recognizes the sagas that deliver events, so that they are shown as events.

export const DELIVERED = "outlast.delivered"; // the step in which the publisher records a delivery

const KEY = /^event\/(.*)\/[^/]+\/([^/]+)$/; // event/KEY/ID/SUBSCRIBER
const BATCH = /^events\/(\d+)\/[^/]+\/([^/]+)$/; // events/COUNT/DIGEST/SUBSCRIBER
const STATES = { committing: "pending", committed: "delivered" };
const BATCH_STATES = { ...STATES, preparing: "pending", aborted: "split" };

/**
 * The event that a transaction, or a row of the overview, delivers. Null for any other transaction.
 * A batch also has `keys`, the keys of its events, which a row of the overview lacks.
 */
export function eventOf(txn) {
  const batch = BATCH.exec(txn.key ?? "");
  const [, key, subscriber] = batch ?? KEY.exec(txn.key ?? "") ?? [];
  const [delivery, cleanup] = txn.branches ?? [];
  const topic = txn.topic ?? (cleanup?.branch === DELIVERED ? delivery.branch : null);
  if (!topic || key === undefined) return null;
  const publisher = cleanup?.participant ?? txn.participants.at(-1);
  const state = txn.heuristic && txn.heuristic !== "hazard" ? "resolved" : (batch ? BATCH_STATES : STATES)[txn.state] ?? txn.state;
  if (!batch) return { topic, key, publisher, subscriber, state };
  const keys = (txn.covers ?? []).flatMap((covered) => KEY.exec(covered)?.[1] ?? []);
  return { topic, key: `a batch of ${key} events`, keys, publisher, subscriber, state };
}
