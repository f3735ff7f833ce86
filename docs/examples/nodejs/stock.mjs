// The business logic. Replace this file with your own; participant.mjs knows nothing about stock.

/** A definite "no". The participant rolls back whatever the work has changed. */
export class Refuse extends Error {}

// This runs at every start, so it must not wait for rows that a prepared branch has locked.
export const schema = `
  CREATE TABLE IF NOT EXISTS stock(sku text PRIMARY KEY, available bigint NOT NULL);
  INSERT INTO stock SELECT unnest(ARRAY['tea', 'cups']), 1000 WHERE NOT EXISTS (SELECT FROM stock)`;

/**
 * Does the work of a branch or step, inside a transaction on `db`, and returns its result.
 * `db` has only the method `query`. Await every query, and do not run BEGIN, COMMIT or ROLLBACK.
 * The same rules apply to `compensate`.
 */
export async function work(db, payload) {
  const { op, sku, quantity } = payload ?? {};
  if (op !== "take") throw new Refuse("unknown_operation");
  if (typeof sku !== "string" || !Number.isSafeInteger(quantity) || quantity < 1) throw new Refuse("bad_payload");
  const { rows } = await db.query(
    "UPDATE stock SET available = available - $2 WHERE sku = $1 AND available >= $2 RETURNING available",
    [sku, quantity],
  );
  if (rows.length === 0) throw new Refuse("out_of_stock");
  return { available: Number(rows[0].available) };
}

/** Compensates a step. It is called once, and only if `work` has committed. */
export async function compensate(db, { sku, quantity }) {
  const { rowCount } = await db.query("UPDATE stock SET available = available + $2 WHERE sku = $1", [sku, quantity]);
  if (rowCount !== 1) throw new Error(`cannot return stock to the unknown SKU ${sku}`); // the cluster retries
}
