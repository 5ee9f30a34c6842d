// The strip that shows where a hierarchy ran and when it was down, over the last 24 hours or around one outage.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { summary } from "./health.js";
import { incidents } from "./story.js";
import { clock, duration, t } from "./words.js";

export const DAY_S = 86400;
const MIN_MARGIN_S = 5; // The time that is shown before and after an incident, at least.
const MAX_ZOOM_BUTTONS = 4;

/** Return the last 24 hours of `hierarchy`: its periods of service, its outages, and the period that the user zoomed to. */
export function recentHistory(model, hierarchy) {
  const end = model.stale ? model.status.time : model.live.now();
  const report = model.availability?.hierarchies.find(({ hierarchy: name }) => name === hierarchy.name);
  const interval = ({ node, since_time: from, until_time: to }) => ({ node: node || Object.keys(hierarchy.nodes)[0], from, to: to ?? end, open: to === null });
  const spans = (report?.periods ?? []).map(interval);
  const gaps = (report?.spans ?? []).filter(({ kind }) => kind !== "unknown").map(interval);
  // The time before the first known state is not a gap in the record.
  const knownFrom = Math.min(...[...spans, ...gaps].map(({ from }) => from));
  const unknown = (report?.spans ?? []).filter(({ kind, since_time: from, until_time: to }) => kind === "unknown" && from > knownFrom && to !== null).map(interval);
  const isServing = ["ok", "warning"].includes(summary(model.status, hierarchy).tone);
  // If the service works again, the report predates the end of its last outage, whose length is therefore unknown.
  const downtimes = gaps.filter(({ open }) => !open || !isServing);
  const isUnbroken = isServing && spans.length === 1 && spans[0].open && spans[0].node === hierarchy.owner && !gaps.length;
  const found = incidents(downtimes);
  const zoomed = model.zoom?.name === hierarchy.name ? found.find(({ from, to }) => from <= model.zoom.at && model.zoom.at <= to) : undefined;
  const margin = zoomed && Math.max(MIN_MARGIN_S, (zoomed.to - zoomed.from) / 4);
  const period = zoomed && { from: zoomed.from - margin, to: Math.min(end, zoomed.to + margin) };
  return { end, spans, downtimes, unknown, isUnbroken, incidents: found, zoomed, period };
}

function ZoomButtons({ history, zoomTo }) {
  const listed = history.incidents.filter((incident, index, all) => incident === history.zoomed || index >= all.length - MAX_ZOOM_BUTTONS);
  return listed.length > 0 && html`<p class="zoom"><span class="soft">${t("zoom-in")}</span>
    ${listed.map((incident) => html`<button type="button" class="plain" key=${incident.from} aria-pressed=${incident === history.zoomed} onClick=${() => zoomTo(incident === history.zoomed ? null : incident)}>${t("zoom-to", { time: clock(incident.from), length: duration(incident.downS * 1000) })}</button>`)}
    ${history.zoomed && html`<button type="button" class="plain" key="out" onClick=${() => zoomTo(null)}>${t("zoom-out")}</button>`}</p>`;
}

export function Strip({ model, hierarchy, history }) {
  const { end, period } = history;
  const { from, to } = period ?? { from: end - DAY_S, to: end };
  const clip = (intervals) => intervals.filter((interval) => interval.to > from && interval.from <= to)
    .map((interval) => ({ ...interval, from: Math.max(from, interval.from), to: Math.min(to, interval.to) }));
  const [spans, downtimes, unknown] = [history.spans, history.downtimes, history.unknown].map(clip);
  const percent = (seconds) => `${(100 * seconds) / (to - from)}%`;
  const place = (interval) => ({ left: `min(${percent(interval.from - from)}, 100% - 4px)`, width: percent(interval.to - interval.from) });
  const zoomTo = (outage) => model.set({ zoom: outage && { name: hierarchy.name, at: (outage.from + outage.to) / 2 } });
  const total = (textId, intervals) => {
    const ms = intervals.reduce((sum, interval) => sum + (interval.to - interval.from) * 1000, 0);
    return ms > 0 && t(textId, { length: duration(ms) });
  };
  const totals = [total("without", downtimes), total("unobserved", unknown)].filter(Boolean).join(t("comma"));
  const ticks = (period ? [0, 0.5, 1] : [0, 0.25, 0.5, 0.75, 1]).map((share) => html`<span key=${share} style=${{ left: `${share * 100}%` }}>${share === 1 && to === end ? t("now") : clock(from + share * (to - from), Boolean(period))}</span>`);
  return html`<section class="ran" aria-labelledby="ran-h">
    <div class="head"><h2 id="ran-h">${period ? t("ran-between", { from: clock(from), to: clock(to) }) : t("ran")}</h2><p class="soft">${totals || (history.isUnbroken && t("unbroken"))}</p></div>
    <p class="vh">${spans.map((span) => t("ran-on", { node: span.node, from: clock(span.from), to: clock(span.to) })).join(" ")}</p>
    ${Object.keys(hierarchy.nodes).map((node) => html`<span class="soft name" key=${`name ${node}`}>${node}</span><div class="lane" aria-hidden="true" key=${node}>
      ${spans.filter((span) => span.node === node).map((span) => html`<i class="on" style=${place(span)}></i>`)}
      ${unknown.map((gap) => html`<i class="unseen" title=${total("unobserved", [gap])} style=${place(gap)}></i>`)}
      ${downtimes.filter((outage) => outage.node === node).map((outage) => html`<i class="off" title=${duration((outage.to - outage.from) * 1000)} style=${place(outage)} onClick=${() => zoomTo(outage)}></i>`)}</div>`)}
    <div class="axis" aria-hidden="true">${ticks}</div><${ZoomButtons} history=${history} zoomTo=${zoomTo} /></section>`;
}
