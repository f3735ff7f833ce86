// The form for completing or refusing a saga step. It appears in the web UI, and on its own behind a signed link.

import { byId, make } from "./dom.js";
import { ask } from "./node.js";
import { field, question } from "./question.js";

/**
 * Show the form, and call `send` with the request body. `result` holds the caption of the result field, and a function
 * that converts the field's text to JSON.
 */
export function askHowItEnded({ mayRefuse = true, result: [caption, json], send, ...words }) {
  // No answer is preselected. Otherwise, typing "no" in the note and pressing Enter would approve.
  const answers = { "": "please choose", done: "done or approved", refused: "refused" };
  const how = make("select", { required: true }, Object.entries(answers).map(([value, text]) => make("option", { value }, text)));
  const line = (most) => make("input", { maxlength: most, autocomplete: "off" });
  const why = line(500);
  const result = field("result", caption, line(null));
  const reason = field("reason", "Reason", why);
  const choose = () => {
    const isRefused = how.value === "refused";
    [result.hidden, reason.hidden, why.required] = [isRefused, !isRefused, isRefused];
  };
  how.addEventListener("change", choose);
  choose();
  return question({
    ...words,
    fields: mayRefuse ? [field("how", "Answer", how), result, reason] : [result],
    act: (given) => {
      const text = given.result.trim();
      return send(given.how === "refused" ? { refused: given.reason } : text ? `{"result":${json(text)}}` : {});
    },
  });
}

export const NOT_WHOLE = "This link is incomplete. Open it from the message again, or copy all of it.";
const INVALID = "This link is no longer valid, or was altered. Ask whoever sent it for a new one.";
const EXPIRED = "This link has expired. Ask whoever sent it for a new one.";
const ANSWERED = "This request was already answered. The answer cannot be changed.";
const CLOSED = "This request is closed: it was already answered, was cancelled, or has timed out.";
const OVER = `${CLOSED} Your answer has no effect.`;
const TOO_LATE = "This request was already answered, and the first answer stands. Your answer has no effect.";
const NOT_YET = "This request is not ready for your answer yet, so your answer was not saved. "
  + "You can answer later with the same link.";
const NOT_NOW = "Your answer was not accepted: this request is either not ready yet or closed. Open the link again later.";
const CHECK_MS = 2000; // how long the form waits to hear whether the request is still open

/** Error messages for people who have never heard of Outlast, by error code. */
const REFUSALS = {
  unauthorized: NOT_WHOLE, not_found: NOT_WHOLE,
  wrong_address: INVALID, expired_address: EXPIRED,
  forgotten: OVER,
  forbidden: "Your answer was not accepted, because this site is not set up correctly. Tell the sender of the link "
    + "that the setting public_url does not match the site's address.",
  not_refusable: "This request can no longer be refused. It can only be completed.",
  no_result: "This form cannot provide all the required information. Contact the sender of the link.",
};

/** Anything may follow the signature, because mail programs append punctuation and tracking parameters. */
const LINK = /^#\/complete\/([^/?]+)\/([^/?]+)\/(\d+)\/([0-9a-f]{64})/;

/** The `title` parameter of a link. People leave `?`, `&` and `+` in it unescaped, and none of its text may be lost. */
function titleOf(link) {
  const [, raw = ""] = /[?&]title=(.*?)(?:&\w+=|\?utm_\w+=|$)/.exec(link) ?? [];
  const plus = raw.includes("%20") ? "%2B" : "+"; // an encoder that writes %20 does not write + for a space
  return new URLSearchParams(`title=${raw.replaceAll("&", "%26").replaceAll("+", plus)}`).get("title");
}

/** Show a message instead of the form, with nothing else on the page. */
export function showAlone(heading, text) {
  const dialog = byId("question");
  document.body.className = "";
  dialog.replaceChildren(make("h2", { id: "question-title" }, heading), make("p", {}, text));
  dialog.show();
}

/** `closed` says why the step takes no answer, and `deadline` when it times out. Either may be undefined. */
async function stateOf(path) {
  try {
    const { state, deadline } = await ask(path, { patienceMs: CHECK_MS });
    return { isOpen: state === "open", closed: { answered: ANSWERED, closed: CLOSED }[state], deadline };
  } catch ({ code }) {
    // After any other error, such as that of a node with older software, sending the answer may still work.
    return { closed: { wrong_address: INVALID, expired_address: EXPIRED, forgotten: CLOSED }[code] };
  }
}

/** Explain the code `not_open`, which a node sends both before a step has begun and after it has ended. */
async function whyNotOpen(path) {
  const { isOpen, closed } = await stateOf(path);
  if (isOpen) return NOT_YET;
  if (closed === ANSWERED) return TOO_LATE;
  return closed ? OVER : NOT_NOW;
}

/** Show the form for `#/complete/GID/STEP/SECONDS/PROOF?title=TEXT`. The title is never sent to the node. */
export async function showLink() {
  const [, gid, step, until, proof] = LINK.exec(location.hash) ?? [];
  const title = titleOf(location.hash) || step || "Your answer";
  const date = new Date(until * 1000);
  const path = (action) => `/v1/transactions/${gid}/branches/${step}/${action}?until=${until}&proof=${proof}`;
  document.title = title;
  if (proof === undefined) return showAlone(title, NOT_WHOLE);
  if (date < new Date()) return showAlone(title, EXPIRED);
  const { closed, deadline } = await stateOf(path("address"));
  if (closed) return showAlone(title, closed);
  const earliest = deadline && new Date(deadline) < date ? new Date(deadline) : date;
  const limit = earliest.toLocaleString(undefined, { dateStyle: "long", timeStyle: "short" });
  await askHowItEnded({
    title,
    text: [
      `Please answer by ${limit}. You cannot change your answer later.`,
      make("small", { class: "quiet" }, `Reference: ${gid}/${step}`),
    ],
    result: ["Note (optional)", (note) => JSON.stringify({ note })],
    yes: "Send the answer",
    isGrave: false,
    isAlone: true,
    send: (body) => ask(path("complete"), { method: "POST", body }).catch(async ({ code }) => {
      if (code === "not_open") throw new Error(await whyNotOpen(path("address")));
      const hasNote = typeof body === "string";
      if (code === "no_result" && !hasNote) throw new Error("This request needs more than an approval. Add a note, and send the answer again.");
      throw new Error(REFUSALS[code] ?? "Your answer may not have arrived. Please send it again.");
    }),
  });
  showAlone("Thank you", "Your answer has arrived. You can close this page.");
}
