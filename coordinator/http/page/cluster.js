// Renders the cluster's status: the leader, the nodes, the participants and the key figures.

import { latency, throughput } from "./chart.js";
import { byId, make, say, show } from "./dom.js";
import { notStuckYet } from "./lists.js";
import { root } from "./node.js";
import { age, listed, now, plural } from "./words.js";

const LONG_MS = 60_000; // a decision that stays undelivered for longer needs attention
const UNDER_WAY = 100; // a node that lags by at most this many entries is keeping up
const ROLES = { reader: "learner" }; // roles that are shown under another name than in the API
const RESTORING = "The cluster has not been fully restored from its backup yet. For details, run “outlast restore --status”.";

/** Show one sentence about the cluster, and one about its transactions. */
export function showHeadline(cluster, overview, participants) {
  const up = cluster.nodes.filter((node) => node.reachable).length;
  const all = cluster.nodes.length;
  const lead = up === 0 ? "No node is responding"
    : cluster.leader === null ? "No leader" : `${cluster.leader} is the leader`;
  const rest = up === all ? (all === 1 ? "the only node is up" : `all ${all} nodes are up`) : `${up} of ${all} nodes are up`;
  const members = cluster.nodes.filter((node) => node.counts !== false).length;
  say(byId("headline"), up === 0 ? lead : `${lead}, ${rest}${members < all ? `, ${plural(members, "voter")}` : ""}`);
  say(byId("name"), `cluster ${cluster.cluster}`);
  say(byId("subline"), cluster.trouble ?? [work(cluster, overview), silent(participants ?? [])].join(" "));
  document.title = `${lead} · ${cluster.cluster} · Outlast`;
}

function work(cluster, overview) {
  if (!cluster.nodes.some((node) => node.reachable)) {
    return "All nodes are down, or this browser cannot reach them. Retrying.";
  }
  if (cluster.leader === null) {
    return "Nothing is decided until a majority of the voters is up and has elected a leader.";
  }
  return [cluster.reconciling && RESTORING, overview && transactions(overview)].filter(Boolean).join(" ");
}

function transactions(overview) {
  const { undecided, undelivered } = overview;
  if (undecided + undelivered === 0) return `No ${overview.sagas ? "two-phase commit" : "transaction"} is in flight.${failures(overview)}`;
  const parts = [
    undecided && `${plural(undecided, "transaction")} not decided yet`,
    undelivered && `${plural(undelivered, "decision")} on the way to participants`,
  ];
  return `${parts.filter(Boolean).join(", ")}.${failures(overview)}`;
}

/** `failing` includes the stuck transactions, and both numbers include events. */
function failures({ undecided, undelivered, stuck, failing, failing_events: events }) {
  const total = failing || stuck;
  if (!total) return "";
  const others = total - (events ?? 0);
  const kind = undecided + undelivered > 0 && stuck < total ? "transaction" : "saga";
  const subject = [others > 0 && plural(others, kind), events > 0 && plural(events, "event")].filter(Boolean).join(" and ");
  const are = (count) => (count === 1 ? "is" : "are");
  if (stuck >= total) return ` ${subject} ${are(total)} stuck.`;
  return ` ${subject} ${are(total)} failing.${stuck > 0 ? ` ${stuck.toLocaleString()} of them ${are(stuck)} stuck.` : ""}`;
}

function silent(participants) {
  const names = participants.filter((each) => !each.reachable).map((each) => each.name);
  if (names.length > 3) return `${names.length} participants are not responding.`;
  return names.length ? `${listed(names)} ${names.length === 1 ? "is" : "are"} not responding.` : "";
}

/** Show the nodes as cards. `start` is the command that restarts a node, if any. `rows` is the leader's node list. */
export function showNodes(cluster, start, rows = []) {
  const notes = cluster.nodes.map((node) => voterNote(node, rows.find((row) => row.id === node.id)?.behind));
  const nodes = cluster.nodes.map(({ behind, ...node }) => node);
  show(byId("nodes"), [nodes, notes, cluster.node, start], () => nodes.map((node, place) => {
    const state = !node.reachable ? "gone" : node.role;
    return make("li", { class: `node ${state}` },
      make("strong", {}, node.id),
      make("span", { class: "role" }, node.reachable ? ROLES[node.role] ?? node.role : "not responding"),
      make("a", { class: "quiet", href: node.url, "data-key": node.id }, new URL(node.url).host),
      node.id === cluster.node ? make("small", { class: "quiet" }, "connected to this tab") : null,
      notes[place] ? make("small", { class: "quiet" }, notes[place]) : null,
      !node.reachable && start ? make("code", {}, `${start} ${node.id}`) : null,
      node.trouble && make("small", { class: "trouble" }, node.trouble));
  }));
}

/** A note on whether a node is a learner and how far it lags. Empty for a voter that is keeping up. */
function voterNote({ counts, role }, behind) {
  const isShown = Number.isInteger(behind) && (counts === false || role === "joining" || behind > UNDER_WAY);
  const entries = isShown && `${behind.toLocaleString()} ${behind === 1 ? "entry" : "entries"} behind`;
  return [counts === false && "not a voter", entries].filter(Boolean).join(", ");
}

/** The participants, those in trouble first. */
export function showParticipants(participants) {
  show(byId("participants"), participants, () => {
    if (participants === null) return make("p", { class: "quiet" }, "Their status is unavailable while there is no leader.");
    if (!participants.length) {
      return make("p", { class: "quiet" }, "No participants are registered. ",
        make("code", {}, `outlast participant null --name echo --register ${root}`), " starts a test participant.");
    }
    const sorted = [...participants].sort((a, b) => a.reachable - b.reachable || !a.trouble - !b.trouble || a.name.localeCompare(b.name));
    return make("ul", { class: "participants" }, sorted.map((each) => make("li", { class: each.reachable ? "" : "gone" },
      make("strong", {}, each.name),
      make("span", { class: "quiet" }, status(each)),
      make("span", { class: "quiet address" }, each.url),
      each.trouble && make("span", { class: "trouble" }, each.trouble, each.down_since && age(each.down_since, ", for ")),
    )));
  });
}

function status({ reachable, owed }) {
  const parts = [!reachable && "unreachable", owed > 0 && `${owed.toLocaleString()} pending`].filter(Boolean);
  return parts.join(", ") || "nothing pending";
}

/** Figures and charts. */
export function showFigures({ reconciling }, overview, participants) {
  const { decisions, undecided, undelivered, sagas, attention, stuck, away, oldest, events = 0 } = overview;
  const failing = notStuckYet(overview);
  const down = Math.max(away, (participants ?? []).filter((each) => !each.reachable || each.cause).length);
  const urgent = attention + failing + down - away + (reconciling ? 1 : 0);
  const inDoubt = oldest.find((txn) => txn.decided_at !== null);
  const isLong = inDoubt !== undefined && now() - Date.parse(inDoubt.decided_at) > LONG_MS;
  const others = attention - stuck - away; // a saga that is stuck may be one of them, too
  const needs = stuck === null ? "unknown without a leader" : [
    reconciling && "restore not finished",
    stuck && `${stuck.toLocaleString()} stuck`,
    failing && `${failing.toLocaleString()} failing`,
    down && `${plural(down, "participant")} down`,
    others > 0 && `${plural(others, "transaction")} to review`,
  ].filter(Boolean).join(", ");
  const isLate = isLong || overview.failing_events > 0;
  const pending = () => [
    inDoubt && age(inDoubt.decided_at, "oldest decision: ", events ? " ago; " : " ago"),
    events > 0 && plural(events, "event"),
  ];
  show(byId("figures"), [decisions, undecided, undelivered, sagas, events, urgent, needs, oldest[0], inDoubt, isLate], () => [
    throughput(decisions),
    latency(decisions),
    number("In flight", undecided + undelivered, oldest[0] ? age(oldest[0].started_at, "oldest: ") : "none"),
    number("Undelivered", undelivered + events, inDoubt || events ? pending() : "none", isLate),
    number("Open sagas", sagas - events, sagas > events ? "running or waiting" : "none"),
    number("Needs attention", urgent, needs || "nothing", urgent > 0),
  ]);
}

function number(title, value, beside, isUrgent = false) {
  return make("div", { class: `figure${isUrgent ? " urgent" : ""}` },
    make("span", {}, title), make("strong", {}, value.toLocaleString()), make("span", { class: "quiet" }, beside));
}
