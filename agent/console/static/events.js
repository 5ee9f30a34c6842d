// The event list. Each entry leads with what happened to which object, and repeated events share one entry.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { noBreak, withCode } from "./dialog.js";
import { SEVERITY_SHAPES, shape } from "./shapes.js";
import { catalogue, clock, eventFact, eventText, moment, t } from "./words.js";

const REPEAT_GAP_S = 900; // Events that are further apart belong to different incidents.
// The text of these kinds only repeats their fact.
const SELF_EXPLANATORY = new Set(["in-service", "out-of-service", "peer-alive"]);
const LONG_TEXT = 200; // In characters.
const DURATIONS = /\d+(\.\d+)? ?m?s\b/g;

/** Return an entry for each event. A start counts as a takeover if another node was the last to run the hierarchy. */
function describe(events) {
  const lastNodes = new Map();
  return events.map((event) => {
    const tookOver = event.kind === "in-service" && (lastNodes.get(event.hierarchy) ?? event.node) !== event.node;
    if (["in-service", "adopted"].includes(event.kind)) lastNodes.set(event.hierarchy, event.node);
    return { event, kind: tookOver ? "took-over" : event.kind, count: 1, firstTime: event.time, nodes: [event.node] };
  });
}

/** Merge each entry into its next repetition. With `adjacentOnly`, the order of all events stays visible.
 * A folded entry also merges with one of another node or wording, because every retry quotes other process IDs and times. */
function collapse(entries, adjacentOnly) {
  const merged = new Set();
  const latest = new Map();
  let last;
  for (const entry of entries) {
    const { node, hierarchy, tag, peer, severity, text, time } = entry.event;
    const key = JSON.stringify([entry.kind, hierarchy, tag, peer, severity, ...(entry.isFolded ? [] : [node, text.replace(DURATIONS, "")])]);
    const previous = latest.get(key);
    if (previous && time - previous.event.time < REPEAT_GAP_S && (!adjacentOnly || previous === last)) {
      Object.assign(entry, { count: previous.count + 1, firstTime: previous.firstTime, nodes: [...new Set([...previous.nodes, node])].sort() });
      merged.delete(previous);
    }
    latest.set(key, entry);
    merged.add(entry);
    last = entry;
  }
  return [...merged];
}

function Entry({ entry: { event, kind, count, firstTime, nodes, isFolded }, now }) {
  const fact = eventFact(kind, { ...event, node: nodes });
  const { lang, text } = eventText(event);
  const subjects = [event.node, event.tag ?? event.hierarchy, event.peer].filter((name, index) => name && (!index || !text.includes(name)));
  const isRedundant = SELF_EXPLANATORY.has(event.kind) && event.severity === "info";
  const repeats = count > 1 && html` <span class="repeats">${t("repeated", { n: count, time: moment(firstTime, now) })}</span>`;
  return html`<li class=${now - event.time < 2 ? "new" : ""}><time datetime=${new Date(event.time * 1000).toISOString()}>${moment(event.time, now)}</time>
    <span>${SEVERITY_SHAPES[event.severity] && html`${shape(SEVERITY_SHAPES[event.severity])}<span class="vh">${t(event.severity)}</span>`}</span>
    ${isFolded ? html`<details class="what"><summary>${noBreak(fact ? t("sentence", { text: fact }) : `${nodes.join(t("comma"))}${t("colon")}${catalogue.texts.notice[event.kind]?.happened ?? event.kind}`)}${repeats}</summary><span class="text" lang=${lang}>${withCode(text)}</span></details>`
    : html`<span class="what">${fact ? html`<b>${noBreak(t("sentence", { text: fact }))}</b> ${!isRedundant && html`<span class="text" lang=${lang}>${withCode(text)}</span>`}` : html`<b>${noBreak(subjects.join(t("comma")))}${t("colon")}</b><span lang=${lang}>${withCode(text)}</span>`}${repeats}</span>`}</li>`;
}

/** Render the newest `limit` entries, only from `period` ({from, to}) if it is given.
 * With `isBrief`, the warnings, the alarms and long texts are folded, because the headline has the cause. */
export function Events({ model, events, limit, period, isBrief = false }) {
  const isHistory = model.screen === "history";
  const isShown = ({ event }) => (event.severity !== "info" || !model.onlyProblems) && (isHistory || event.kind !== "action-finished")
    && (!period || (period.from <= event.time && event.time <= period.to));
  const fold = (entry) => ({ ...entry, isFolded: isBrief && (entry.event.severity !== "info" || entry.event.text.length > LONG_TEXT) });
  const shown = collapse(describe(events).filter(isShown).map(fold), isHistory).slice(-limit).reverse();
  const now = model.live.now();
  return html`<section aria-labelledby="events-h"><div class="bar-head"><h2 id="events-h">${period ? t("events-between", { from: clock(period.from), to: clock(period.to) }) : t("events")}</h2><label class="toggle"><input type="checkbox" checked=${model.onlyProblems} onChange=${() => model.set({ onlyProblems: !model.onlyProblems })} />${t("trouble")}</label></div>
    ${shown.length ? html`<ol class="events">${shown.map((entry) => html`<${Entry} key=${`${entry.event.node} ${entry.event.id}`} entry=${entry} now=${now} />`)}</ol>` : html`<p class="soft">${t("no-events")}</p>`}</section>`;
}
