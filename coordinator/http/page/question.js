// The dialog that confirms irreversible actions, and asks for the token.

import { byId, make } from "./dom.js";

/** Ends the latest question. The browser sends the `close` event later, possibly after the dialog has opened again. */
let finish = () => {};

/**
 * Show the dialog, and call `act` with the form's fields when the user confirms. If `act` fails, the dialog stays open
 * and shows the error. Resolves to the result of `act`, or to undefined if the user cancels. `isAlone` means that there
 * is no page behind the dialog to return to.
 */
export function question({ title, text, yes, fields = [], act, isGrave = true, isAlone = false }) {
  const dialog = byId("question");
  if (dialog.open) return Promise.resolve(undefined);
  finish();
  const form = dialog.querySelector("form");
  const trouble = byId("question-trouble");
  const button = byId("question-yes");
  byId("question-title").textContent = title;
  byId("question-text").replaceChildren(...text.map((each) => make("p", {}, each)), ...fields);
  button.textContent = yes;
  button.className = isGrave ? "danger" : "main";
  trouble.hidden = true;
  byId("question-no").hidden = isAlone;
  return new Promise((resolve) => {
    let answer;
    const submit = async (event) => {
      event.preventDefault();
      if (button.disabled) return;
      button.disabled = true;
      trouble.hidden = true;
      try {
        answer = (await act(Object.fromEntries(new FormData(form)))) ?? true;
        dialog.close();
      } catch (error) {
        trouble.textContent = error.message;
        trouble.hidden = false;
      } finally {
        button.disabled = false;
      }
    };
    const listening = new AbortController();
    const { signal } = listening;
    finish = () => {
      listening.abort();
      resolve(answer);
    };
    form.addEventListener("submit", submit, { signal });
    byId("question-no").addEventListener("click", () => dialog.close(), { signal });
    dialog.addEventListener("close", () => dialog.open || finish(), { signal });
    dialog[isAlone ? "show" : "showModal"]();
    (dialog.querySelector("input, select") ?? byId("question-no")).focus();
  });
}

/** A field with its label. */
export function field(name, caption, element) {
  element.setAttribute("name", name);
  return make("label", { class: "field" }, caption, element);
}
