// Status icons that are distinguishable without colour: a solid circle is active, a ring is standby,
// and a half-filled circle is in transition.
import { html } from "./vendor/htm-preact-3.1.1.js";

const SHAPES = {
  isp: html`<circle cx="8" cy="8" r="7" fill="currentColor" />`,
  osu: html`<circle cx="8" cy="8" r="5.9" fill="none" stroke="currentColor" stroke-width="2.1" />`,
  busy: html`<g><circle cx="8" cy="8" r="5.9" fill="none" stroke="currentColor" stroke-width="2.1" /><path class="half" d="M8 1a7 7 0 0 1 0 14z" fill="currentColor" /></g>`,
  isu: html`<g><path d="M8 .8 15.8 15H.2z" fill="currentColor" /><path class="cut" d="M8 5.6v4.6M8 11.6v1.7" stroke-width="1.7" /></g>`,
  osf: html`<g><rect x=".8" y=".8" width="14.4" height="14.4" rx="1.6" fill="currentColor" /><path class="cut" d="m4.7 4.7 6.6 6.6m0-6.6-6.6 6.6" stroke-width="2" /></g>`,
  unknown: html`<circle cx="8" cy="8" r="6.2" fill="none" stroke="currentColor" stroke-width="1.8" stroke-dasharray="2.6 2.27" />`,
};
export const STATE_SHAPES = { ISP: "isp", ISU: "isu", OSU: "osu", OSF: "osf", unknown: "unknown" };
export const TONE_SHAPES = { ok: "isp", warning: "isu", asks: "isu", moving: "busy", down: "osf", unknown: "unknown", off: "osu" };
export const PATH_SHAPES = { up: "isp", down: "osf", unknown: "unknown" };
export const SEVERITY_SHAPES = { alarm: "osf", warning: "isu" };
const SIGNS = { ok: "●", warning: "▲", asks: "▲", moving: "◐", down: "✖", unknown: "?", off: "○" };
const COLOURS = { ok: "1b7a43", warning: "d99a00", asks: "d99a00", moving: "d99a00", down: "b92525", unknown: "666d75", off: "2a62ad" };

export const shape = (name) => html`<svg class="g ${name}" viewBox="0 0 16 16" aria-hidden="true">${SHAPES[name]}</svg>`;

/** Remove the status from the title and icon of the browser tab. */
export function resetTab() {
  document.title = "Kagemusha";
  document.getElementById("icon").href = "data:,";
}

/** Show the status in the title and icon of the browser tab. */
export function updateTab(tone, title) {
  document.title = `${SIGNS[tone]} ${title}`;
  const icon = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16"><circle cx="8" cy="8" r="7" fill="#${COLOURS[tone]}"/></svg>`;
  document.getElementById("icon").href = `data:image/svg+xml,${encodeURIComponent(icon)}`;
}
