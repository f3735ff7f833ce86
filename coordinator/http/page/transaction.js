// Renders one transaction, with what it is waiting for and the actions available to an operator.

import { may } from "./caller.js";
import { DELIVERED, eventOf } from "./events.js";
import { askHowItEnded } from "./completion.js";
import { written } from "./digits.js";
import { byId, make, show } from "./dom.js";
import { ask } from "./node.js";
import { field, question } from "./question.js";
import { dates, pendingApproval, timeline } from "./timeline.js";
import { age, between, clock, label, listed, plural, withException } from "./words.js";

const ONLY_RECORDS = "This form only records the outcome, and stops Outlast's retries. It changes no database.";

const AWAITED = {
  vote: () => "has not voted yet",
  ack: () => "has not acknowledged the decision, and may hold its locks or reservations",
  operator: () => "contradicts the decision: an operator must investigate",
  application: () => "The application has not requested the commit yet",
  step: ({ branch, participant, ...delivery }, txn) => (!eventOf(txn) ? stepProgress(participant, delivery)
    : branch === DELIVERED ? `is waiting for ${participant} to record the delivery`
    : `is waiting for ${participant} to confirm that it has handled the event`),
  undo: () => "has not finished compensating its step",
  completion: () => "has started its step, and is waiting for someone to complete it",
  date: (each) => `is waiting until ${clock(each.until)}`,
};

/** Without a response, the leader cannot tell whether the participant has received the step. */
function stepProgress(participant, { trouble, down_since }) {
  if (down_since) return `has no result yet, because ${participant} is unreachable. The step may already have run.`;
  return trouble ? "has no result yet" : "is running its step";
}

/** Show the transaction. `changed` is called after an operator's action. */
export function showTransaction(txn, timings, changed) {
  const event = eventOf(txn);
  show(byId("transaction"), [txn, timings], () => [
    make("p", {}, make("a", { href: "#/", "data-key": "back" }, "← All transactions")),
    make("div", { class: "heading" },
      make("h2", {}, make("span", { class: "gid" }, event?.topic ?? txn.gid), " ", label(event?.state ?? txn.state)),
      make("div", { class: "buttons" }, actions(txn, changed))),
    txn.key && make("p", { class: "gid" }, event ? txn.gid : txn.key),
    make("p", { class: "summary" }, event ? eventSummary(event, txn) : summary(txn)),
    txn.heuristic && make("p", { class: "trouble" }, heuristic(txn)),
    txn.branches.length > 0 && timeline(txn, timings),
    waits(txn, changed),
    dates(txn),
    asked(txn),
    results(txn),
  ]);
}

function eventSummary({ key, keys, publisher, subscriber, state }, txn) {
  if (keys) {
    const links = keys.flatMap((each) =>
      [", ", make("a", { href: `#/flow/${encodeURIComponent(each)}`, "data-key": `flow-${each}` }, each)]);
    return [`A batch of events from ${publisher} to ${subscriber}, with the keys `, ...links.slice(1), ". ",
      state === "split" ? `It had no effect, so its events are sent one by one: ${txn.reason}.`
        : "The second step removes them from the publisher's outbox."];
  }
  return ["An event with the key ", make("a", { href: `#/flow/${encodeURIComponent(key)}`, "data-key": "flow" }, key),
    `, from ${publisher} to ${subscriber}. The second step removes it from the publisher's outbox.`];
}

function summary(txn) {
  const kind = txn.protocol === "saga" ? "A saga" : "A transaction";
  const names = [...new Set(txn.branches.map((branch) => branch.participant).filter(Boolean))];
  const where = names.length > 1 ? "across" : "with the participant";
  const what = names.length ? `${kind} ${where} ${listed(names)}.` : `${kind}.`;
  if (txn.decision === null) {
    return [`${what} It is still undecided. It began `, age(txn.started_at, "", " ago"), `.${outlook(txn)}`];
  }
  const how = txn.decision === "commit" ? "Committed" : "Aborted";
  const why = txn.reason ? `: ${txn.reason}` : "";
  const end = txn.ended_at
    ? `${txn.heuristic ? "It ended" : "All participants had finished"} after ${between(txn.started_at, txn.ended_at)}.`
    : "Not all participants have finished yet.";
  return `${what} ${how} after ${between(txn.started_at, txn.decided_at ?? txn.ended_at)}${why}. ${end}`;
}

/** What can still decide a saga whose pivot is running. */
function outlook(txn) {
  const step = pendingApproval(txn);
  if (step) return ` The answer to "${step}" decides it, so neither a timeout nor an abort can stop it. To stop it, refuse that step.`;
  return txn.closing ? ` It will be compensated unless its pivot is done, in which case it commits (${txn.closing}).` : "";
}

function heuristic(txn) {
  const seen = txn.acknowledged_at ? " It was acknowledged." : " It stays under Needs attention until it is acknowledged.";
  return {
    contradicted: "A participant reports a state that contradicts the decision. Inspect its database.",
    mixed: `A branch was resolved manually, contrary to the decision.${seen}`,
    hazard: `A restore aborted or resumed this transaction without a participant's records, or without knowing whether a step had been approved. The original outcome may differ from what is shown here. Check the data.${seen}`,
    incomplete: `This saga was recovered after a restore. Its last steps may never run.${seen}`,
    resolved: `A branch was resolved manually, in line with the decision.${seen}`,
  }[txn.heuristic];
}

function waits(txn, changed) {
  const rows = txn.waiting_for ?? [];
  if (!rows.length) return null;
  return make("section", { "aria-labelledby": "waits-title" },
    make("h3", { id: "waits-title" }, "Waiting for"),
    make("ul", { class: "waits" }, rows.map((each) => make("li", {},
      make("span", {}, each.branch && make("strong", {}, each.branch), " ",
        each.for === "step" && isPivotInQuestion(txn, each.branch) ? "has not reported whether its step is done"
          : AWAITED[each.for]?.(each, txn) ?? each.for,
        (each.trouble || each.down_since) && make("span", { class: "trouble" }, withException(each.trouble, each.exception) ?? "no answer",
          each.down_since && age(each.down_since, ", for ")),
        each.stuck && each.for === "completion" && make("span", { class: "trouble" }, "Stuck: the saga cannot end until someone answers."),
        each.stuck && each.for !== "completion" && make("span", { class: "trouble" }, "Stuck: waiting ",
          age(each.since, "for "), each.tries ? `. The current leader has made ${plural(each.tries, "attempt")}` : "",
          txn.decision === null && !txn.closing ? ". Outlast retries until the step times out." : ". Outlast keeps retrying.")),
      remedy(txn, each, changed),
    ))));
}

/** The button for an operator's action on one outstanding item, if there is one. */
function remedy(txn, { for: awaited, branch }, changed) {
  const button = (text, act) => make("button", { type: "button", "data-key": `${text} ${branch}`, on: {
    click: () => act(txn, branch).then(changed) } }, text);
  if (awaited === "completion") return may("complete") ? button("Complete …", complete) : null;
  const isResolvable = txn.decision !== null || isPivotInQuestion(txn, branch);
  return may("resolve") && isResolvable && ["ack", "operator", "undo", "step"].includes(awaited)
    ? button("Resolve …", resolve) : null;
}

/** Whether the saga has timed out or was cancelled, and cannot end until it knows whether this pivot is done. */
function isPivotInQuestion(txn, name) {
  return txn.decision === null && Boolean(txn.closing) && txn.branches.find((each) => each.branch === name)?.kind === "pivot";
}

function asked(txn) {
  const rows = txn.branches.filter((branch) => branch.payload !== undefined);
  return rows.length > 0 && make("section", {},
    make("h3", {}, "Payloads"),
    rows.map((branch) => make("div", { class: "told" }, make("strong", {}, branch.branch), make("pre", {}, written(branch.payload)))));
}

function results(txn) {
  const told = txn.branches.filter((branch) => branch.result !== undefined || branch.reason || branch.resolved);
  if (!told.length) return null;
  return make("section", { "aria-label": "Results" },
    make("h3", {}, "Results"),
    told.map((branch) => make("div", { class: "told" },
      make("strong", {}, branch.branch), " ",
      branch.reason && make("span", { class: "reason" }, withException(branch.reason, branch.exception)),
      branch.result !== undefined && make("pre", {}, written(branch.result)),
      branch.resolved && make("p", {}, `An operator resolved this manually at ${clock(branch.resolved.at)}: `
        + `${resolvedStates(txn, branch.branch)[branch.resolved.outcome]}. ${branch.resolved.note ?? ""}`))));
}

function actions(txn, changed) {
  const button = (text, act) => make("button", { type: "button", "data-key": text, on: {
    click: () => act(txn).then(changed) } }, text);
  return [
    may("abort") && txn.decision === null && !txn.closing && !pendingApproval(txn) && button("Abort …", abort),
    may("acknowledge") && txn.heuristic && txn.heuristic !== "contradicted" && !txn.acknowledged_at
      && button("Acknowledge …", acknowledge),
  ].filter(Boolean);
}

const path = (txn, action) => `/v1/transactions/${encodeURIComponent(txn.gid)}/${action}`;

const subjectOf = (txn) => (txn.key ? `${txn.key} (${txn.gid})` : txn.gid);

function abort(txn) {
  const hasPivot = txn.branches.some((each) => each.kind === "pivot");
  return question({
    title: "Abort this transaction?",
    subject: subjectOf(txn),
    text: [
      "Participants roll back or compensate their work.",
      hasPivot ? "However, an abort cannot stop the saga if its pivot is already done, or is waiting for an answer."
        : "If the transaction has already committed, it stays committed.",
    ],
    yes: "Abort it",
    act: async () => {
      const { decision } = await ask(path(txn, "abort"), { method: "POST" });
      if (decision === "commit") throw new Error("The transaction was not aborted, because it has already committed.");
    },
  });
}

/** What an operator must do before recording a resolution. */
function instructions(txn) {
  if (txn.protocol !== "saga") {
    return [
      `The decision is to ${txn.decision}. First ${txn.decision === "commit" ? "commit" : "roll back"} the branch in its database yourself.`,
      ONLY_RECORDS,
    ];
  }
  const check = {
    abort: "Then check its data. "
      + "Compensate the step manually only if it took effect and has not been compensated yet.",
    commit: "Then check its data to see whether the step is done. If it is not, perform it manually.",
  }[txn.decision] ?? "Then check its data to see whether the step is done. Your answer decides the saga's outcome.";
  return [ONLY_RECORDS,
    `First stop the participant, so that it cannot do the same work as you. ${check}`,
    "After you have recorded the outcome, start the participant again, and take a new backup of the cluster. "
      + "Restoring an older backup could make Outlast repeat your manual work."];
}

/** What each outcome of a manual resolution says about the participant's data. */
function resolvedStates(txn, branch) {
  if (txn.protocol !== "saga") return { commit: "the branch is committed", abort: "the branch is rolled back" };
  if (txn.decision === "abort") return { commit: "the step is still in effect", abort: "the step is compensated, or never ran" };
  if (eventOf(txn)?.topic === branch) return { commit: "the event is handled", abort: "the event is discarded" };
  return { commit: "the step is done", abort: "the step is not done" };
}

function resolve(txn, branch) {
  const isSaga = txn.protocol === "saga";
  const states = resolvedStates(txn, branch);
  const choices = Object.entries(states).map(([value, text]) =>
    make("option", { value }, txn.decision && txn.decision !== value ? `${text} (contrary to the decision)` : text));
  // No answer is preselected, because each one is a claim about a database that the operator must have checked.
  const outcome = make("select", { required: "" }, make("option", { value: "" }, "please choose"), choices);
  return question({
    title: `Record a manual resolution of the ${isSaga ? "step" : "branch"} “${branch}”`,
    subject: subjectOf(txn),
    text: instructions(txn),
    fields: [
      field("outcome", "State in the database", outcome),
      field("note", "Note (optional)", make("input", { maxlength: "500", autocomplete: "off" })),
    ],
    yes: "Record it",
    act: async ({ outcome: chosen, note }) => {
      await requireUnresolved(txn, branch);
      await ask(path(txn, "resolve"), { method: "POST", body: { branch, outcome: chosen, ...(note && { note }) } });
    },
  });
}

/** A node accepts a repeated resolution as a retry, but it may mean that two operators have done the same work. */
async function requireUnresolved({ gid }, name) {
  const { branches } = await ask(`/v1/transactions/${encodeURIComponent(gid)}`);
  const earlier = branches.find((each) => each.branch === name)?.resolved;
  if (!earlier) return;
  throw new Error(`A resolution was already recorded at ${clock(earlier.at)}${earlier.note ? ` (${earlier.note})` : ""}. `
    + "If someone else recorded it, check that the manual work was not done twice.");
}

function complete(txn, name) {
  const mayRefuse = txn.branches.find((each) => each.branch === name)?.kind !== "retry";
  return askHowItEnded({
    title: `${mayRefuse ? "Complete or refuse" : "Complete"} the step “${name}”`,
    subject: subjectOf(txn),
    text: [mayRefuse ? "The saga continues if the step is done, and is compensated if it is refused. The answer is final."
      : "The saga continues with the next step. The answer is final."],
    mayRefuse,
    result: ["Result, as JSON, if later steps need one", json],
    yes: "Send the answer",
    send: (body) => ask(path(txn, `branches/${encodeURIComponent(name)}/complete`), { method: "POST", body }),
  });
}

/** The result stays as it was written: numbers may have more digits than JavaScript keeps. */
function json(result) {
  try {
    JSON.parse(result);
  } catch {
    throw new Error('The result must be JSON, such as {"by": "eve"}. A plain string needs quotes: "yes".');
  }
  return result;
}

function acknowledge(txn) {
  return question({
    title: "Acknowledge this transaction?",
    subject: subjectOf(txn),
    text: ["Check first that its data is correct in all databases. Once acknowledged, the transaction no longer needs attention and will expire normally."],
    yes: "Acknowledge",
    act: () => ask(path(txn, "acknowledge"), { method: "POST" }),
  });
}
