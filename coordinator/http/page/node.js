// Sends API requests to the node that served the web UI, and fails over to the cluster's other nodes.

import { parsed } from "./digits.js";

const TOKEN = "outlast-token"; // kept for this tab, and only there
const PATIENCE_MS = 4000;

/** The URL under which the web UI was served. Behind a reverse proxy, it may include a path prefix. */
export const root = new URL("..", import.meta.url).href.slice(0, -1);

const members = document.documentElement.dataset.nodes.split(" ");
const nodes = members.includes(root) ? members : []; // the nodes accept requests only from each other's pages
let base = root;

/** An error response from a node. `status` is 0 if no node responded. */
export class Trouble extends Error {
  constructor(status, detail, code = "") {
    super(detail);
    this.status = status;
    this.code = code;
  }

  get wantsToken() {
    return this.status === 401;
  }
}

export const keepToken = (token) => sessionStorage.setItem(TOKEN, token);
export const hasToken = () => sessionStorage.getItem(TOKEN) !== null;
export const forgetToken = () => sessionStorage.removeItem(TOKEN);

/**
 * Send a request and return the parsed response. All requests of the web UI are idempotent, so an unresponsive node is
 * skipped. A string `body` must already be JSON.
 */
export async function ask(path, { method = "GET", body, patienceMs = PATIENCE_MS } = {}) {
  let doubt = "";
  for (const place of [base, ...nodes.filter((url) => url !== base)]) {
    let response;
    try {
      response = await fetch(place + path, {
        method,
        body: typeof body === "object" ? JSON.stringify(body) : body,
        headers: headers(body),
        signal: AbortSignal.timeout(patienceMs),
        credentials: place === root ? "same-origin" : "omit",
        cache: "no-store",
      });
    } catch {
      if (method !== "GET") doubt = " A node that did not respond may have received the request, so it may still take effect.";
      continue;
    }
    base = place;
    const answer = await response.text().then(parsed).catch(() => ({}));
    if (response.ok) return answer;
    const detail = answer.detail ?? `The proxy responded with status ${response.status}.`;
    const isInDoubt = doubt && response.status >= 500;
    throw new Trouble(response.status, isInDoubt ? `${detail.replace(/\.$/, "")}.${doubt}` : detail, answer.code);
  }
  throw new Trouble(0, `No node is responding.${doubt}`);
}

function headers(body) {
  const token = sessionStorage.getItem(TOKEN);
  return {
    ...(token === null ? {} : { Authorization: `Bearer ${token}` }),
    ...(body === undefined ? {} : { "Content-Type": "application/json" }),
  };
}
