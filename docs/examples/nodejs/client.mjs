// Orders tea and cups in one saga: node client.mjs ORDER_ID TEA CUPS
import { setTimeout as sleep } from "node:timers/promises";

const { NODES = "http://127.0.0.1:7001", NODE_TOKEN } = process.env;
const GIVE_UP_AFTER_MS = 120_000;

/** Submits a transaction until it has ended. The idempotency key makes every retry refer to the same transaction. */
async function submit(key, transaction) {
  const nodes = NODES.split(",");
  const headers = { "Content-Type": "application/json", "Idempotency-Key": key, "Outlast-Wait-Ms": "2000" };
  if (NODE_TOKEN) headers.Authorization = `Bearer ${NODE_TOKEN}`;
  const request = { method: "POST", headers, body: JSON.stringify({ ...transaction, wait: "ended" }) };
  const deadline = Date.now() + GIVE_UP_AFTER_MS;
  let failures = 0;
  while (Date.now() < deadline) {
    const [status, body] = await fetch(`${nodes[failures % nodes.length]}/v1/transactions`, {
      ...request,
      redirect: "manual",
      signal: AbortSignal.timeout(5000),
    })
      .then(async (response) => [response.status, await response.json()])
      .catch(() => [503, {}]); // no response: the request may or may not have arrived
    if (status === 200) return body;
    if (status === 202) continue; // still running
    if (status !== 429 && status < 500) throw new Error(`${body.code}: ${body.detail}`);
    const backoff = Math.random() * Math.min(4000, 50 * 2 ** Math.floor(++failures / nodes.length));
    await sleep(1000 * (body.retry_after_s ?? 0) + backoff);
  }
  throw new Error(`the outcome is not known yet: run this again with the order ID ${key}`);
}

if (process.argv.length !== 5) {
  console.error("usage: node client.mjs ORDER_ID TEA CUPS");
  process.exit(2);
}
const [order, tea, cups] = process.argv.slice(2);
const take = (sku, quantity) => ({
  participant: "stock",
  branch: sku,
  payload: { op: "take", sku, quantity: Number(quantity) },
});
const saga = await submit(order, {
  protocol: "saga",
  retry_errors: true,
  timeout_s: 3600,
  branches: [take("tea", tea), take("cups", cups)],
});
console.log(saga.decision === "commit" ? `${saga.gid} committed` : `${saga.gid} aborted: ${saga.reason}`);
process.exitCode = saga.decision === "commit" ? 0 : 1;
