// A participant on PostgreSQL, for two-phase commit and sagas. The rule numbers refer to PARTICIPANT_API.md.
import { createHash, timingSafeEqual } from "node:crypto";
import http from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import pg from "pg";
import { compensate, Refuse, schema, work } from "./stock.mjs";

const { DATABASE_URL, PORT = "7201", NODES = "", NODE_TOKEN, PARTICIPANT_TOKEN } = process.env;
const MAX_BODY_BYTES = 16 << 20;
const IN_DOUBT_AFTER_S = 2;
const SAGAS_PER_PAGE = 1000;
const XID_PREFIX = "outlast-js/";

// Work can wait for row locks that only a decision releases, so decisions have their own connections.
const [workPool, decisionPool] = [10, 10].map((max) => {
  const pool = new pg.Pool({ connectionString: DATABASE_URL, max, lock_timeout: 2000, connectionTimeoutMillis: 5000 });
  pool.on("error", console.error);
  pool.on("connect", (db) => db.on("error", () => {})); // the query that is running fails with the same error
  return pool;
});
const first = async (db, sql, values) => (await db.query(sql, values)).rows[0];

if ((await first(workPool, "SHOW max_prepared_transactions")).max_prepared_transactions === "0") {
  throw new Error("set max_prepared_transactions = 100 in postgresql.conf, and restart PostgreSQL");
}
await workPool.query(`
  CREATE TABLE IF NOT EXISTS clusters(
    cluster text PRIMARY KEY, epoch bigint NOT NULL, floor bigint NOT NULL,
    saga_floor bigint NOT NULL DEFAULT 0, open_sagas bigint[] NOT NULL DEFAULT '{}');
  CREATE TABLE IF NOT EXISTS branches(
    cluster text, number bigint, branch text, state text NOT NULL, reason text, result json, request json,
    PRIMARY KEY (cluster, number, branch));
  CREATE TABLE IF NOT EXISTS steps(LIKE branches INCLUDING ALL);
  ${schema}`);

// ---------------------------------------------------------------------------------------------------- records

/** Splits a gid from the right, because a cluster's name may contain hyphens. `number` orders the gids of a cluster. */
function parse(gid) {
  const [, cluster, epoch, sequence] = /^(.+)-(\d+)-(\d+)$/.exec(gid);
  return { cluster, number: (BigInt(epoch) << 40n) + BigInt(sequence) };
}

const gidOf = (cluster, number) => `${cluster}-${BigInt(number) >> 40n}-${BigInt.asUintN(40, BigInt(number))}`;

const xid = (m) => `${XID_PREFIX}${m.gid}/${m.branch}`;
const isPrepared = (db, m) =>
  first(db, "SELECT FROM pg_prepared_xacts WHERE gid = $1 AND database = current_database()", [xid(m)]);

async function load(db, table, m) {
  if (table === "branches" && (await isPrepared(db, m))) return { state: "prepared" };
  const sql = `SELECT * FROM ${table} WHERE (cluster, number, branch) = ($1, $2, $3)`;
  return first(db, sql, [m.cluster, m.number, m.branch]);
}

async function store(db, table, m, record) {
  // A restored cluster may have lost what it sent in a step's `do`.
  const request = m.kind ? { payload: m.payload, kind: m.kind, after: m.after, deciding: m.deciding } : null;
  await db.query(
    `INSERT INTO ${table} VALUES ($1, $2, $3, $4, $5, $6, $7)
     ON CONFLICT (cluster, number, branch) DO UPDATE SET state = $4, reason = $5, result = $6`,
    [m.cluster, m.number, m.branch, record.state, record.reason, JSON.stringify(record.result ?? null), request],
  );
  return record;
}

/** Raises the cluster's epoch and floor (rule 9), and returns them. The floor is stored before it is used (rule 18). */
async function observe(db, cluster, epoch, floor = 0n) {
  const { rowCount } = await db.query(
    `INSERT INTO clusters AS c VALUES ($1, $2, $3) ON CONFLICT (cluster)
     DO UPDATE SET epoch = greatest(c.epoch, $2), floor = greatest(c.floor, $3) WHERE c.epoch < $2 OR c.floor < $3`,
    [cluster, epoch, floor],
  );
  if (rowCount) await db.query("DELETE FROM branches WHERE cluster = $1 AND number < $2", [cluster, floor]);
  return first(db, "SELECT * FROM clusters WHERE cluster = $1", [cluster]);
}

const sagaHasEnded = (seen, number) => number < BigInt(seen.saga_floor) && !seen.open_sagas.includes(String(number));

/** Runs `handle` while no other message about the branch is handled, on any server (rule 3). */
async function locked(pool, table, message, handle) {
  const m = { ...message, ...parse(message.gid) };
  const db = await pool.connect();
  try {
    // A session lock, because a transaction's lock would stay with the prepared transaction and block its commit.
    await db.query("SELECT pg_advisory_lock(hashtextextended($1, 0))", [xid(m)]);
    // This lock blocks nobody. It lets every server count the messages in progress: see `listUnsettled`.
    await db.query("SELECT pg_advisory_lock_shared(hashtext($1), $2)", [m.cluster, m.number >> 40n]);
    // The record is read first: if it has just been deleted, the floor that allowed this is then visible.
    const record = await load(db, table, m);
    const seen = await observe(db, m.cluster, m.epoch, m.floor ? parse(m.floor).number : 0n);
    const hasEnded = table === "branches" ? m.number < BigInt(seen.floor) : sagaHasEnded(seen, m.number);
    const response = await handle({ db, m, record, hasEnded, epoch: Number(seen.epoch) });
    await db.query("SELECT pg_advisory_unlock_all()");
    db.release();
    return response;
  } catch (error) {
    db.release(true); // closing the connection rolls back its transaction and releases the lock
    throw error;
  }
}

/** Runs `body` in a transaction that ends with the statement `end`. Returns its value, or the `Refuse` it throws. */
async function transaction(db, end, body) {
  await db.query("BEGIN");
  try {
    const value = await body();
    // If `body` has caught an SQL error, PostgreSQL rolls back here without raising another one.
    if ((await db.query(end)).command === "ROLLBACK") throw new Error("the transaction was rolled back");
    return value;
  } catch (error) {
    if (!(error instanceof Refuse)) throw error;
    await db.query("ROLLBACK");
    return error;
  }
}

const COMMENT_OR_QUOTED = /--.*|\/\*[^]*?\*\/|\be'(?:[^'\\]|\\[^]|'')*'|'[^']*'|"[^"]*"|(\$(?!\d)\w*\$)[^]*?\1/gi;
const TRANSACTION_CONTROL =
  /(^|;)\s*(begin|start|commit|end|abort|rollback(?!\s+((work|transaction)\s+)?to\b)|prepare\s+transaction)\b/i;
const controlsTransaction = (sql) => TRANSACTION_CONTROL.test(sql.replace(COMMENT_OR_QUOTED, " "));

// A query that the business logic does not await fails its own branch, and must not end the process.
process.on("unhandledRejection", (error) => console.error("a promise failed without being awaited:", error));

/** Calls `work` or `compensate`, and fails if its statements could commit separately from the branch's record. */
async function confined(db, logic, ...args) {
  const running = new Set();
  let returned = false;
  let misuse;
  const query = (sql, values, callback) => {
    if (callback || typeof values === "function") {
      misuse ??= new Error(`${logic.name} passed a callback; use await instead`);
      throw misuse; // code that passes a callback would not see a rejected promise
    }
    if (returned) misuse ??= new Error(`${logic.name} ran a query after it had returned`);
    if (controlsTransaction(sql.text ?? sql)) misuse ??= new Error(`${logic.name} ran BEGIN, COMMIT or ROLLBACK`);
    if (misuse) return Promise.reject(misuse);
    const result = db.query(sql, values).finally(() => running.delete(result));
    running.add(result);
    return result;
  };
  try {
    const value = await logic({ query }, ...args);
    if (running.size) misuse ??= new Error(`${logic.name} returned without awaiting a query`);
    return value;
  } finally {
    returned = true;
    if (misuse) throw misuse; // even if the business logic has caught the error
  }
}

const refused = (field, reason) => [200, { [field]: "refused", reason, retryable: false }];
const staleEpoch = (epoch) => [409, { code: "stale_epoch", epoch }];

// ---------------------------------------------------------------------------------------------------- two-phase commit

async function prepare({ db, m, record, hasEnded, epoch }) {
  if (m.epoch < epoch) return staleEpoch(epoch); // rule 7
  if (record) return record.state === "aborted" ? refused("vote", record.reason) : [200, { vote: "prepared" }]; // rule 4
  if (hasEnded) return refused("vote", "ended"); // rule 18
  const result = await transaction(db, `PREPARE TRANSACTION ${pg.escapeLiteral(xid(m))}`, async () => {
    await store(db, "branches", m, { state: "committed" }); // becomes visible if and only if the work commits
    return confined(db, work, m.payload);
  });
  if (!(result instanceof Refuse)) return [200, { vote: "prepared", result }];
  await store(db, "branches", m, { state: "aborted", reason: result.message }); // rule 5
  return refused("vote", result.message);
}

async function decide(outcome, { db, m, record, hasEnded }) {
  if (record?.state === "prepared") {
    await db.query(`${outcome === "committed" ? "COMMIT" : "ROLLBACK"} PREPARED ${pg.escapeLiteral(xid(m))}`); // rule 12
  } else if (record ? record.state !== outcome : outcome === "committed" && !hasEnded) {
    return [409, { state: record?.state ?? "unknown" }]; // rules 14 and 19
  }
  if (outcome === "aborted" && !hasEnded) await store(db, "branches", m, { state: "aborted", reason: "aborted" }); // rule 13
  return [200, { state: outcome }];
}

const finish = (outcome, m) => locked(decisionPool, "branches", m, (context) => decide(outcome, context));

async function preparedBranches() {
  const { rows } = await decisionPool.query(
    `SELECT split_part(gid, '/', 2) AS gid, split_part(gid, '/', 3) AS branch, 'prepared' AS state,
            extract(epoch FROM prepared)::float AS prepared_at
     FROM pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, $1)`,
    [XID_PREFIX],
  );
  return rows;
}

/** Asks the configured nodes about branches that have received no decision (rules 16 and 17). */
async function resolveInDoubt() {
  const headers = { "Outlast-In-Doubt": "true", ...(NODE_TOKEN && { Authorization: `Bearer ${NODE_TOKEN}` }) };
  for (const branch of await preparedBranches()) {
    if (Date.now() / 1000 - branch.prepared_at < IN_DOUBT_AFTER_S) continue;
    for (const node of NODES.split(",").filter(Boolean)) {
      try {
        const options = { headers, redirect: "manual", signal: AbortSignal.timeout(2000) };
        const response = await fetch(`${node}/v1/outcomes/${branch.gid}`, options);
        const { outcome } = await response.json();
        if (response.status === 200 && ["committed", "aborted"].includes(outcome)) {
          await finish(outcome, { ...branch, epoch: 0 });
          break;
        }
        if (response.status !== 503) console.error(`${branch.gid} stays in doubt: ${node} responds ${response.status}`);
      } catch (error) {
        console.error(`${branch.gid} stays in doubt: ${node}: ${error.message}`);
      }
    }
  }
}

// ---------------------------------------------------------------------------------------------------- sagas

const stepResponse = ({ state, result, reason }) => (state === "done" ? [200, { state, result }] : refused("state", reason));

async function doStep({ db, m, record, hasEnded, epoch }) {
  if (m.epoch < epoch) return staleEpoch(epoch); // rule 7
  if (record) return stepResponse(record); // rule 4
  if (hasEnded) return refused("state", "ended"); // rule 25
  const done = await transaction(db, "COMMIT", async () =>
    store(db, "steps", m, { state: "done", result: await confined(db, work, m.payload) }),
  );
  if (!(done instanceof Refuse)) return stepResponse(done);
  if (m.kind === "retry") return [503, { code: "pending", reason: done.message }]; // rule 23
  return stepResponse(await store(db, "steps", m, { state: "refused", reason: done.message })); // rule 5
}

async function undoStep({ db, m, record, hasEnded }) {
  if (!record && hasEnded) return [200, { state: "undone" }]; // rule 25
  if (!record && m.acknowledged) return [409, { state: "unknown" }]; // rule 10
  const failure = await transaction(db, "COMMIT", async () => {
    if (record?.state === "done") await confined(db, compensate, record.request.payload, record.result); // rule 20
    await store(db, "steps", m, { state: "undone", reason: "undone" }); // rule 21
  });
  return failure ? [503, { code: "pending", reason: failure.message }] : [200, { state: "undone" }];
}

async function halt({ db, m, record, hasEnded }) {
  if (!record && hasEnded) return refused("state", "ended"); // rule 25
  return stepResponse(record ?? (await store(db, "steps", m, { state: "refused", reason: "halted" }))); // rule 22
}

/** Lists can arrive in any order, so a saga stays open only if neither list says that it has ended (rules 24 and 25). */
async function openSagas({ cluster, epoch, floor_gid, open_gids }) {
  await observe(decisionPool, cluster, epoch);
  await decisionPool.query(
    `WITH merged AS (
       UPDATE clusters SET saga_floor = greatest(saga_floor, $2), open_sagas = ARRAY(
         SELECT DISTINCT n FROM unnest(open_sagas || $3::bigint[]) AS n
         WHERE (n >= saga_floor OR n = ANY(open_sagas)) AND (n >= $2 OR n = ANY($3)))
       WHERE cluster = $1 RETURNING saga_floor, open_sagas)
     DELETE FROM steps USING merged WHERE cluster = $1 AND number < saga_floor AND number <> ALL(open_sagas)`,
    [cluster, parse(floor_gid).number, open_gids.map((gid) => String(parse(gid).number))],
  );
  return [200, { state: "known" }];
}

// ---------------------------------------------------------------------------------------------------- restores

/** Lists the prepared branches below the gid `before`, and the sagas from `since` on that have left effects. */
async function listUnsettled(before, since) {
  const { cluster, number } = parse(before);
  // Count first, so that a branch that becomes prepared in the meantime is either counted or listed.
  const { working } = await first(
    decisionPool,
    `SELECT count(*)::int AS working FROM pg_locks
     WHERE locktype = 'advisory' AND objsubid = 2 AND classid = hashtext($1)::oid AND objid::bigint << 40 < $2`,
    [cluster, number],
  );
  const precedes = (other) => other.cluster === cluster && other.number < number;
  const branches = (await preparedBranches()).filter(({ gid }) => precedes(parse(gid)));
  if (!since) return { branches, working };
  const { rows } = await decisionPool.query(
    `SELECT DISTINCT number FROM steps WHERE cluster = $1 AND number >= $2 AND number < $3 AND state = 'done'
     ORDER BY number LIMIT $4`,
    [cluster, parse(since).number, number, SAGAS_PER_PAGE],
  );
  const sagas = rows.map((row) => gidOf(cluster, row.number));
  return { branches, working, sagas, more: sagas.length === SAGAS_PER_PAGE };
}

/** Lists all records of these transactions. They are read in the order in which they change, so none is missed. */
async function listRecords(gids, withResults) {
  const { cluster } = parse(gids[0]);
  const prepared = (await preparedBranches()).filter(({ gid }) => gids.includes(gid));
  const records = new Map(prepared.map((branch) => [xid(branch), branch]));
  for (const table of ["branches", "steps"]) {
    const sql = `SELECT * FROM ${table} WHERE cluster = $1 AND number = ANY($2)`;
    for (const row of (await decisionPool.query(sql, [cluster, gids.map((gid) => parse(gid).number)])).rows) {
      const record = { gid: gidOf(cluster, row.number), branch: row.branch, state: row.state };
      const { kind = "step", after, deciding } = row.request ?? {};
      const step = table === "steps" && { kind, after, deciding, result: withResults ? row.result : undefined };
      records.set(xid(record), { ...record, ...step });
    }
  }
  const seen = await first(decisionPool, "SELECT * FROM clusters WHERE cluster = $1", [cluster]);
  return {
    branches: [...records.values()],
    known: true,
    steps: true,
    epoch: Number(seen?.epoch ?? 0),
    floor: seen && seen.floor !== "0" ? gidOf(cluster, seen.floor) : null,
    ended: gids.filter((gid) => seen && sagaHasEnded(seen, parse(gid).number)),
  };
}

async function listBranches(query) {
  if (query.has("gid")) return [200, await listRecords(query.getAll("gid"), query.get("results") === "true")];
  if (query.has("before")) return [200, await listUnsettled(query.get("before"), query.get("since"))];
  return [200, { branches: await preparedBranches() }];
}

// ---------------------------------------------------------------------------------------------------- HTTP

const routes = {
  "POST /prepare": (m) => locked(workPool, "branches", m, prepare),
  "POST /commit": (m) => finish("committed", m),
  "POST /abort": (m) => finish("aborted", m),
  "GET /branches": listBranches,
  "POST /do": (m) => locked(workPool, "steps", m, doStep),
  "POST /undo": (m) => locked(workPool, "steps", m, undoStep),
  "POST /halt": (m) => locked(decisionPool, "steps", m, halt),
  "POST /open_sagas": openSagas,
};

const digest = (text) => createHash("sha256").update(text).digest();

async function respond(request) {
  const authorization = digest(request.headers.authorization ?? "");
  if (PARTICIPANT_TOKEN && !timingSafeEqual(authorization, digest(`Bearer ${PARTICIPANT_TOKEN}`))) {
    return [401, { code: "unauthenticated" }]; // rule 11
  }
  const [path, query] = request.url.split("?");
  const route = routes[`${request.method} ${path}`];
  if (!route) return [404, { code: "not_found" }];
  if (request.method === "GET") return route(new URLSearchParams(query));
  if (!request.headers["content-type"]?.startsWith("application/json")) return [415, { code: "unsupported_media_type" }];
  const chunks = [];
  let size = 0;
  for await (const chunk of request) {
    if ((size += chunk.length) > MAX_BODY_BYTES) return [413, { code: "too_large" }];
    chunks.push(chunk);
  }
  return route(JSON.parse(Buffer.concat(chunks)));
}

const server = http.createServer(async (request, response) => {
  const [status, body] = await respond(request).catch((error) => {
    console.error(`${request.url} failed and will be retried:`, error);
    return [503, { code: "unavailable" }]; // rule 1
  });
  response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(body));
});
server.listen(Number(PORT), "127.0.0.1", () => console.log(`listening on http://127.0.0.1:${server.address().port}`));

for (;;) {
  await resolveInDoubt().catch(console.error);
  await sleep(500);
}
