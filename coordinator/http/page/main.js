// The entry point of the web UI. Polls the node while the tab is visible, and updates the views.

import { may, showCaller, whyNoTransactions } from "./caller.js";
import { showFigures, showHeadline, showNodes, showParticipants } from "./cluster.js";
import { NOT_WHOLE, showAlone, showLink } from "./completion.js";
import { byId, make, say } from "./dom.js";
import { flowOf, showFlow } from "./flow.js";
import { rowsOf, showLists, showRows } from "./lists.js";
import { ask, forgetToken, keepToken, Trouble } from "./node.js";
import { field, question } from "./question.js";
import { timingsOf } from "./timeline.js";
import { showTransaction } from "./transaction.js";
import { duration, setClock, tick } from "./words.js";

const PAUSE_MS = 1000;
const PAUSE_MAX_MS = 10_000;
const PARTICIPANTS_MS = 2000;
const PROBE_MS = 10_000; // the leader waits for participants that hang
const HURRY_MS = 100; // the polling interval after a kill, to time the election
const SHARE = 20; // poll a slow node less often, so that the web UI takes at most 1/20 of its time

const known = { cluster: null, overview: null, participants: null, members: [] };
let participantsAt = -Infinity;
let unreachable = new Map(); // why the last probe of a participant failed, by name
let isProbing = false;
let killed = null; // which node, when, and in which epoch it led
let timer;
let round = 0;

/** The view that the URL selects: a list, a transaction, or the events with one key. */
function wanted() {
  const [path, after] = location.hash.split("?after=");
  const [, first = "", ...rest] = path.split("/");
  if (first === "tx") return { gid: decoded(rest.join("/")) };
  if (first === "flow") return { key: decoded(rest.join("/")) };
  const list = ["in-flight", "aborted", "find", "failing", "to-complete", "stuck-sagas", "attention"].includes(first)
    ? first : "recent";
  return { list, path, text: decoded(rest.join("/")), after };
}

const isLink = () => location.hash.startsWith("#/complete/");

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // the user typed a literal %
  }
}

async function refresh() {
  clearTimeout(timer);
  if (isLink()) return location.reload(); // a signed link shows only its form
  if (document.hidden) return; // a hidden tab does not poll
  const mine = ++round;
  let pause = PAUSE_MS;
  try {
    pause = await look(mine);
    if (mine === round) {
      setBusy(false);
      notice("");
    }
  } catch (error) {
    if (mine !== round) return;
    setBusy(false);
    if (!(error instanceof Trouble)) throw error;
    if (error.wantsToken) {
      pause = (await askForToken(error)) ? 0 : Infinity;
      if (pause) notice("This node requires a token. Reload the page to enter it.");
    } else if (known.cluster === null && !error.code && [403, 404].includes(error.status)) {
      // A proxy exposes only the form, so the visitor has followed a signed link that was cut off at the #.
      pause = Infinity;
      showAlone("Your answer", NOT_WHOLE);
    } else if (error.status || known.cluster === null) {
      notice(error.status ? error.message : "No node is responding. Retrying.");
    } else {
      showSilence(known.cluster);
    }
  } finally {
    if (mine === round) {
      tick();
      if (pause < Infinity) timer = setTimeout(refresh, killed ? HURRY_MS : pause);
    }
  }
}

/** Tell screen readers whether the page still shows the view of the previous URL. */
function setBusy(busy) {
  byId("main").setAttribute("aria-busy", busy);
}

/** Poll once and update the views. Returns the delay before the next poll. */
async function look(mine) {
  const began = performance.now();
  const cluster = await ask("/v1/cluster");
  showCaller(cluster);
  const overview = !may("overview") ? null : killed ? known.overview : await ask("/v1/overview");
  const pause = Math.min(Math.max(PAUSE_MS, SHARE * (performance.now() - began)), PAUSE_MAX_MS);
  if (mine !== round) return pause;
  if (overview && !killed) setClock(overview.at);
  announce(cluster);
  Object.assign(known, { cluster, overview });
  showHeadline(cluster, overview, known.participants);
  showNodes(cluster, overview?.start, cluster.leader === cluster.node ? cluster.nodes : known.members);
  byId("kill").hidden = !overview?.may_kill || cluster.leader === null || !may("kill");
  byId("limited").hidden = true;
  if (!may("overview")) await lookWithoutOverview(mine);
  if (!killed && overview) {
    showFigures(cluster, overview, known.participants);
    const [, rest = 0] = await Promise.all([lookAtParticipants(cluster), lookAtTransactions(overview, mine)]);
    if (mine === round) {
      // Both include the participants' status, which may just have changed.
      showHeadline(cluster, overview, known.participants);
      showFigures(cluster, overview, known.participants);
    }
    if (cluster.leader !== null && known.participants === null) return PAUSE_MS; // the leader just died
    return Math.max(pause, rest);
  }
  return pause;
}

/** For the roles that may see only the nodes, or also a transaction whose address they have opened. */
async function lookWithoutOverview(mine) {
  if (may("transaction") && wanted().gid !== undefined) return lookAtTransactions(null, mine);
  byId("overview").hidden = byId("transaction").hidden = true;
  say(byId("limited"), whyNoTransactions());
  byId("limited").hidden = false;
}

/** Show the last known cluster with all nodes unreachable. */
function showSilence(cluster) {
  const nodes = cluster.nodes.map((node) => ({ ...node, reachable: false, trouble: null }));
  const silent = { ...cluster, node: null, leader: null, trouble: null, nodes };
  showHeadline(silent, null, null);
  showNodes(silent, known.overview?.start);
  byId("kill").hidden = true;
  forgetResult();
}

async function lookAtParticipants({ leader, node }) {
  if (leader !== null && performance.now() - participantsAt < PARTICIPANTS_MS) return;
  participantsAt = leader === null ? -Infinity : performance.now();
  try {
    known.participants = leader === null ? null : (await ask("/v1/participants")).participants.map(withProbe);
    if (leader !== null) probe();
    known.members = leader === null || leader === node ? [] : (await ask("/v1/members")).nodes;
  } catch (error) {
    if (!(error instanceof Trouble) || error.wantsToken) throw error;
    known.members = [];
    // Either the leader is gone, which the next headline will show, or it runs older software without this route.
    if (error.status !== 404) known.participants = null;
  }
  showParticipants(known.participants);
}

/** Have the leader probe the participants. Nothing waits for this, because a participant that hangs makes it slow. */
async function probe() {
  if (isProbing) return;
  isProbing = true;
  const before = [...unreachable.keys()].join();
  try {
    const found = await ask("/v1/probes", { patienceMs: PROBE_MS });
    unreachable = new Map(found.unreachable.map((each) => [each.participant, each.trouble]));
  } catch (error) {
    if (!(error instanceof Trouble)) throw error;
    unreachable = new Map(); // the leader is gone, or runs older software
  } finally {
    isProbing = false;
  }
  if ([...unreachable.keys()].join() === before) return;
  participantsAt = -Infinity;
  refresh();
}

/** A participant's status shows only the messages that were sent to it, so an idle one is judged by its probe. */
function withProbe(participant) {
  const trouble = unreachable.get(participant.name);
  return trouble && participant.reachable ? { ...participant, reachable: false, trouble } : participant;
}

/** Returns how long to wait before the next time, if that is longer than usual. */
async function lookAtTransactions(overview, mine) {
  const asked = wanted();
  const { gid, key, list } = asked;
  byId("overview").hidden = list === undefined;
  byId("transaction").hidden = list !== undefined;
  if (key !== undefined) {
    const began = performance.now();
    const flow = await flowOf(key);
    if (mine === round) showFlow(key, flow);
    return Math.min(SHARE * (performance.now() - began), PAUSE_MAX_MS);
  }
  if (list !== undefined) {
    showLists(asked, overview);
    const found = await rowsOf(asked, overview);
    if (mine === round) showRows(asked, found);
    return;
  }
  try {
    const txn = await ask(`/v1/transactions/${encodeURIComponent(gid)}`);
    const timings = await timingsOf(txn);
    if (mine === round) showTransaction(txn, timings, refresh);
  } catch (error) {
    if (![404, 410].includes(error.status)) throw error;
    location.replace(`#/find/${encodeURIComponent(gid)}`); // the text may be part of a key or a result
  }
}

/** Announce a new leader, also to screen readers. */
function announce(cluster) {
  const before = known.cluster?.leader;
  if (killed && cluster.leader !== null && cluster.epoch > killed.epoch) {
    const after = duration(performance.now() - killed.at);
    result(`${killed.node} was killed. ${cluster.leader} became the leader after ${after}, and transactions continue.`);
    killed = null;
  } else if (killed && performance.now() - killed.at > 15_000) {
    result(`${killed.node} was killed, and no new leader was elected: a majority of the nodes must be up.`);
    killed = null;
  } else if (before !== undefined && before !== cluster.leader) {
    say(byId("said"), cluster.leader ? `${cluster.leader} is the leader.` : "No leader.");
    forgetResult();
  }
}

function notice(text) {
  const element = byId("notice");
  if (element.dataset.kept && !text) return;
  delete element.dataset.kept;
  say(element, text);
  element.hidden = !text;
}

/** A notice that stays for a while. */
function result(text) {
  notice(text);
  byId("notice").dataset.kept = "yes";
  setTimeout(forgetResult, 20_000);
}

function forgetResult() {
  delete byId("notice").dataset.kept;
  notice("");
}

let asking = null; // the open token dialog, which is reused when the user returns to this tab

function askForToken(error) {
  asking ??= question({
    title: "This node requires a token",
    text: [error.code === "unauthorized" ? "Enter your own token. If the cluster does not use roles, enter the cluster's token." : "That token was rejected.",
      "It is kept for this tab only, and sent to the nodes of this cluster only.",
      "If you followed an approval link, you do not need a token. The link is probably incomplete, so copy the whole link from the message."],
    fields: [field("token", "Token", make("input", { type: "password", autocomplete: "off", required: true }))],
    yes: "Use token",
    isGrave: false,
    act: ({ token }) => keepToken(token.trim()),
  }).finally(() => {
    asking = null;
  });
  return asking;
}

async function killLeader() {
  const { cluster } = known;
  const node = cluster.leader;
  const left = cluster.nodes.filter((each) => each.reachable).length - 1;
  const isEnough = left > cluster.nodes.length / 2;
  const done = await question({
    title: `Kill the leader, ${node}?`,
    text: [
      `This sends SIGKILL (kill -9) to its process. ${isEnough
        ? "The other nodes will elect a new leader and finish its transactions."
        : "Too few nodes will remain, so nothing is decided until you restart one."}`,
      ["Start it again with ", make("code", {}, `${known.overview.start} ${node}`), "."],
    ],
    yes: `Kill ${node}`,
    act: async () => {
      const at = performance.now();
      try {
        await ask(`/v1/nodes/${encodeURIComponent(node)}/kill`, { method: "POST" });
      } catch (error) {
        if (error.status !== 0) throw error; // status 0: the killed node was the one serving the request
      }
      killed = { node, at, epoch: cluster.epoch };
    },
  });
  if (done) refresh();
}

async function find(event) {
  event.preventDefault();
  const text = byId("wanted").value.trim();
  if (!text) return;
  try {
    const { events, gid = text } = await flowOf(text);
    location.hash = events.length ? `#/flow/${encodeURIComponent(text)}` : `#/tx/${encodeURIComponent(gid)}`;
    byId("main").focus();
  } catch (error) {
    notice(error.message);
  }
}

if (isLink()) {
  addEventListener("hashchange", () => location.reload());
  showLink();
} else {
  document.body.className = "whole";
  byId("search").addEventListener("submit", find);
  byId("kill").addEventListener("click", killLeader);
  byId("sign-out").addEventListener("click", () => {
    forgetToken();
    location.reload();
  });
  addEventListener("hashchange", () => {
    setBusy(true);
    refresh();
  });
  document.addEventListener("visibilitychange", refresh);
  refresh();
}
