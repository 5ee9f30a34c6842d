// Components shared by all tables.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { t } from "./words.js";

/** Wrap content that may be wider than a phone screen in a region that can also be scrolled with the keyboard. */
export const Scrollable = ({ label, children }) => html`<div class="scroll" tabindex="0" role="region" aria-label=${label}>${children}</div>`;
export const tableHead = (textIds) => html`<thead><tr>${textIds.map((textId) => html`<th scope="col" key=${textId}>${t(textId)}</th>`)}</tr></thead>`;
/** Render a cell of a table of the class "stacked", which on a phone shows the column's title in each cell. */
export const Labelled = ({ textId, children }) => html`<td data-label=${t(textId)}>${children}</td>`;
