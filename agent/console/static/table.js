// Components shared by all tables.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { t } from "./words.js";

/** Wrap content that may be wider than a phone screen in a region that can also be scrolled with the keyboard. */
export const Scrollable = ({ label, children }) => html`<div class="scroll" tabindex="0" role="region" aria-label=${label}>${children}</div>`;
export const tableHead = (textIds) => html`<thead><tr>${textIds.map((textId) => html`<th scope="col" key=${textId}>${t(textId)}</th>`)}</tr></thead>`;
