// The modal confirmation dialog, and components for showing commands and names.
import { html, useEffect, useLayoutEffect, useRef, useState } from "./vendor/htm-preact-3.1.1.js";
import { Freshness } from "./freshness.js";
import { shape } from "./shapes.js";
import { t } from "./words.js";

/** Render the parts of a text that are in backticks as code, and the others with `plain`. */
export const withCode = (text, plain = (part) => part) => text.split(/`([^`\n]+)`/).map((part, index) => (index % 2 ? html`<code>${part}</code>` : plain(part)));
/** Render a text like `withCode`, and prevent line breaks inside short hyphenated names such as "db-01". */
export const noBreak = (text) => withCode(text, (prose) => prose.split(/(\w+(?:-\w+)+)/).map((part, index) => (index % 2 && part.length < 20 ? html`<span class="nb">${part}</span>` : part)));

export function Command({ text, node }) {
  const copy = async (event) => {
    const button = event.currentTarget;
    try { await navigator.clipboard.writeText(text); } catch { return; } // The Clipboard API needs a secure context.
    button.firstChild.data = t("copied");
    setTimeout(() => { button.firstChild.data = t("copy"); }, 1400);
  };
  return html`<div class="cmd"><code>${node && html`<span class="at">${node}$</span> `}${text}</code><button type="button" onClick=${copy}>${t("copy")}<span class="vh"> ${text}</span></button></div>`;
}

/** Keep the browser's navigation from changing the screen behind a dialog, and from discarding its edits unasked. */
function useNavigationGuard({ hasEdits, ask, close }) {
  const [openedAt] = useState(location.href);
  useLayoutEffect(() => {
    // This event precedes "hashchange", whose listener therefore finds the restored address.
    const onPopState = () => {
      if (location.href === openedAt || location.hash.startsWith("#token=")) return;
      if (!hasEdits) return close();
      history.pushState(null, "", openedAt);
      ask();
    };
    const onUnload = (event) => { if (hasEdits) event.preventDefault(); };
    addEventListener("popstate", onPopState);
    addEventListener("beforeunload", onUnload);
    return () => { removeEventListener("popstate", onPopState); removeEventListener("beforeunload", onUnload); };
  }, [hasEdits]);
}

const hasFailed = (response) => response === null || response?.accepted === false || Boolean(response?.error);

/** Render a modal dialog. `confirm` is {text, submit, disabled, requiredText}; without it, only the cancel button is shown.
 * `submit` resolves to the response of `model.sendCommand`, or to undefined if it needs none. The dialog stays open until then. If the
 * command has failed, it stays open afterwards too, and shows the result.
 * If `requiredText` is set, the user must type it to enable the confirm button.
 * With `form` in place of `submit`, the button submits the form with that id, which has to close the dialog.
 * If `hasEdits` is set, the dialog asks before Escape, the cancel button or the browser's Back closes it. */
export function Dialog({ model, heading, confirm, cancelLabel, hasEdits, children }) {
  const box = useRef(null);
  const isSent = useRef(false); // The state would change too late for a double click.
  const [typed, setTyped] = useState("");
  const [isAsking, setAsking] = useState(false);
  const [{ isBusy, failure }, setRequest] = useState({});
  const focusLastButton = () => box.current.querySelector(".actions button:last-child").focus();
  useEffect(() => { box.current.showModal(); (box.current.querySelector(".field :is(input, select)") ?? box.current.querySelector(".actions button:last-child")).focus(); }, []);
  useEffect(() => { if (isAsking) focusLastButton(); }, [isAsking]);
  useEffect(() => { box.current?.querySelector(".outcome:not(:empty)")?.scrollIntoView({ block: "center" }); }, [isBusy, failure]);
  const close = () => box.current.close();
  useNavigationGuard({ hasEdits, ask: () => setAsking(true), close });
  const submit = async () => {
    if (isSent.current) return;
    isSent.current = true;
    setRequest({ isBusy: true });
    const response = await confirm.submit();
    isSent.current = false;
    if (!box.current) return; // The user has closed the dialog, so the page shows the result.
    if (!hasFailed(response)) return close();
    setRequest({ failure: model.result });
    model.set({ result: "" });
  };
  const onClose = () => {
    model.set({ dialog: null });
    // The browser returns the focus to the button that opened the dialog, unless that is gone or disabled.
    if (document.activeElement === document.body) (document.querySelector("main [tabindex='-1']") ?? document.querySelector("main")).focus({ preventScroll: true });
  };
  const askFirst = (event) => { if (hasEdits) { event.preventDefault(); setAsking(!isAsking); } };
  // A browser ignores the prevention of a second cancel event, so the key itself is intercepted. An input method uses Escape too.
  const onKeyDown = (event) => { if (event.key === "Escape" && !event.isComposing) askFirst(event); };
  return html`<dialog ref=${box} aria-labelledby="dialog-h" onClose=${onClose} onCancel=${askFirst} onKeyDown=${onKeyDown}>
    <h2 id="dialog-h">${noBreak(heading)}</h2><${Freshness} model=${model} />${children}
    ${confirm?.requiredText && html`<label class="required-text">${t("type", { word: confirm.requiredText })}<input autocomplete="off" autocapitalize="none" value=${typed} onInput=${(event) => setTyped(event.currentTarget.value)} /></label>`}
    <div class="outcome" aria-live="polite">${isBusy && html`<p>${t("awaiting-response")}</p>`}${failure && html`<p class="error">${shape("osf")} ${withCode(failure)}</p>`}</div>
    <div class="actions">${isAsking && html`<p role="alert">${t("discard-edits")}</p><button type="button" key="discard" class="btn" onClick=${close}>${t("discard")}</button>`}
      ${confirm && !isAsking && html`<button type=${confirm.form ? "submit" : "button"} form=${confirm.form} key="confirm" class="btn main" aria-disabled=${isBusy} disabled=${confirm.disabled || (confirm.requiredText && typed !== confirm.requiredText)} onClick=${confirm.submit && submit}>${noBreak(confirm.text)}</button>`}
      <button type="button" key="cancel" class="btn" onClick=${hasEdits ? askFirst : close}>${isAsking ? t("keep-editing") : isBusy ? t("close") : noBreak(cancelLabel)}</button></div></dialog>`;
}
