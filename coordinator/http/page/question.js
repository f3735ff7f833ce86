// The dialog that confirms irreversible actions, and asks for the token.

import { byId, make } from "./dom.js";

/** Ends the latest question. The browser sends the `close` event later, possibly after the dialog has opened again. */
let finish = () => {};

/**
 * Show the dialog, and call `act` with the form's fields when the user confirms. If `act` fails, the dialog stays open
 * and shows the error. Resolves to the result of `act`, or to undefined if the user cancels. `isAlone` means that there
 * is no page behind the dialog to return to. `subject` names the transaction that the dialog is about, and makes the
 * dialog close when the user navigates away.
 *
 * A request that has been sent cannot be taken back, so the dialog stays open until `act` has finished.
 */
export function question({ title, text, yes, fields = [], act, isGrave = true, isAlone = false, subject }) {
  const dialog = byId("question");
  if (dialog.open) return Promise.resolve(undefined);
  finish();
  const form = dialog.querySelector("form");
  const trouble = byId("question-trouble");
  const button = byId("question-yes");
  const cancel = byId("question-no");
  const open = () => dialog[isAlone ? "show" : "showModal"]();
  const about = subject ? [make("p", { class: "gid" }, subject)] : [];
  byId("question-title").textContent = title;
  byId("question-text").replaceChildren(...about, ...text.map((each) => make("p", {}, each)), ...fields);
  button.textContent = yes;
  button.className = isGrave ? "danger" : "main";
  trouble.hidden = true;
  cancel.hidden = isAlone;
  return new Promise((resolve) => {
    let answer;
    const submit = async (event) => {
      event.preventDefault();
      if (button.disabled) return;
      button.disabled = cancel.disabled = true;
      button.textContent = "Sending …";
      trouble.hidden = true;
      try {
        answer = (await act(Object.fromEntries(new FormData(form)))) ?? true;
        dialog.close();
      } catch (error) {
        trouble.textContent = error.message;
        trouble.hidden = false;
      } finally {
        button.disabled = cancel.disabled = false;
        button.textContent = yes;
      }
    };
    const listening = new AbortController();
    const { signal } = listening;
    finish = () => {
      listening.abort();
      resolve(answer);
    };
    form.addEventListener("submit", submit, { signal });
    cancel.addEventListener("click", () => dialog.close(), { signal });
    if (subject) addEventListener("hashchange", () => button.disabled || dialog.close(), { signal });
    // A page cannot always stop the Escape key from closing a dialog, but it can open the dialog again.
    dialog.addEventListener("close", () => dialog.open || (button.disabled ? open() : finish()), { signal });
    open();
    (dialog.querySelector("input, select") ?? cancel).focus();
  });
}

/** A field with its label. */
export function field(name, caption, element) {
  element.setAttribute("name", name);
  return make("label", { class: "field" }, caption, element);
}
