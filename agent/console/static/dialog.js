// The modal confirmation dialog, and components for showing commands and names.
import { html, useEffect, useRef, useState } from "./vendor/htm-preact-3.1.1.js";
import { t } from "./words.js";

/** Prevent line breaks inside short hyphenated names such as "db-01". */
export const noBreak = (text) => text.split(/(\w+(?:-\w+)+)/).map((part, index) => (index % 2 && part.length < 20 ? html`<span class="nb">${part}</span>` : part));

export function Command({ text, node }) {
  const copy = async (event) => {
    const button = event.currentTarget;
    try { await navigator.clipboard.writeText(text); } catch { return; } // The Clipboard API needs a secure context.
    button.firstChild.data = t("copied");
    setTimeout(() => { button.firstChild.data = t("copy"); }, 1400);
  };
  return html`<div class="cmd"><code>${node && html`<span class="at">${node}$</span> `}${text}</code><button type="button" onClick=${copy}>${t("copy")}<span class="vh"> ${text}</span></button></div>`;
}

/** Render a modal dialog. `confirm` is {text, submit, disabled, requiredText}; without it, only the cancel button is shown.
 * If `requiredText` is set, the user must type it to enable the confirm button. */
export function Dialog({ model, heading, confirm, cancelLabel, children }) {
  const box = useRef(null);
  const [typed, setTyped] = useState("");
  useEffect(() => { box.current.showModal(); box.current.querySelector(".actions button:last-child").focus(); }, []);
  const close = () => box.current.close();
  return html`<dialog ref=${box} aria-labelledby="dialog-h" onClose=${() => model.set({ dialog: null })}>
    <h2 id="dialog-h">${noBreak(heading)}</h2>${children}
    ${confirm?.requiredText && html`<label class="required-text">${t("type", { word: confirm.requiredText })}<input autocomplete="off" autocapitalize="none" value=${typed} onInput=${(event) => setTyped(event.currentTarget.value)} /></label>`}
    <div class="actions">${confirm && html`<button type="button" key="confirm" class="btn main" disabled=${confirm.disabled || (confirm.requiredText && typed !== confirm.requiredText)} onClick=${() => { confirm.submit(); close(); }}>${noBreak(confirm.text)}</button>`}
      <button type="button" key="cancel" class="btn" onClick=${close}>${noBreak(cancelLabel)}</button></div></dialog>`;
}
