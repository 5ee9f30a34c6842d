// Small line charts of the last hour. The console's server holds the samples; see agent/console/charts.py.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { useReport } from "./report.js";
import { bytes, clock, duration, t } from "./words.js";

const POLL_INTERVAL_MS = 5000;
const HEIGHT = 100;
const HEADROOM = 12; // Keeps a constant line from looking like the upper border.
const DASHES = ["", "6 3", "1.5 3", "8 3 1.5 3"]; // Colour is reserved for states, so lines differ in their dashes.

const round = (value) => String(value >= 100 ? Math.round(value) : Number(value.toPrecision(2)));
const perSecond = (value) => t("per-second", { n: round(value) });
const milliseconds = (value) => (value < 1000 ? t("ms", { n: round(value) }) : duration(value));
const size = (value) => (value < 1024 ? `${Math.round(value)} B` : value < 2 ** 20 ? `${Math.round(value / 1024)} KiB` : bytes(value));
const FORMATS = { requests: perSecond, errors: perSecond, latency: milliseconds, lag: size, rtt: milliseconds };

/** Return the runs of consecutive slots for which `holds` is true, as [first, last]. */
function runs(slots, holds) {
  const found = [];
  for (let index = 0; index < slots; index++) {
    if (!holds(index)) continue;
    if (found.at(-1)?.[1] === index - 1) found.at(-1)[1] = index;
    else found.push([index, index]);
  }
  return found;
}

/** Return the SVG path of a line. Each run of values is a separate subpath, and a single value is a dot. */
const linePath = (values, top) => runs(values.length, (index) => values[index] !== null).map(([first, last]) =>
  `M${values.slice(first, last + 1).map((value, offset) => `${first + offset} ${(HEIGHT * (1 - value / top)).toFixed(1)}`).join("L")}h0`).join("");

/** Describe a line in words: its current value, its range and its gaps. */
function describe(name, values, format, report) {
  const known = values.filter((value) => value !== null);
  const peak = Math.max(...known);
  const timeOf = (index) => report.end_time - (values.length - 1 - index) * report.interval_s;
  const first = values.findIndex((value) => value !== null);
  const missing = values.length - first - known.length;
  return [
    name && `${name}${t("colon")}`,
    t("chart-text", { from: clock(timeOf(first), false), low: format(Math.min(...known)), peak: format(peak), time: clock(timeOf(values.lastIndexOf(peak)), false) }),
    missing ? t("chart-gaps", { length: duration(missing * report.interval_s * 1000) }) : "",
  ].filter(Boolean).join(" ");
}

function Chart({ chart, report, stale }) {
  const format = FORMATS[chart.metric];
  const lines = Object.entries(chart.lines).sort(([a], [b]) => a.localeCompare(b));
  const slots = lines[0][1].length;
  const peak = Math.max(...lines.map(([, values]) => Math.max(...values)));
  const gaps = runs(slots, (index) => lines.every(([, values]) => values[index] === null)).filter(([first]) => first > 0);
  const dash = (index) => DASHES[index % DASHES.length] || undefined;
  return html`<figure class="chart"><figcaption><b>${t(`chart-${chart.metric}`, { name: chart.subject })}</b></figcaption>
    <p class="scale soft" aria-hidden="true">${(peak ? [peak, peak / 2, 0] : [0]).map((value) => html`<span>${format(value)}</span>`)}</p>
    <svg viewBox="0 ${-HEADROOM} ${slots - 1} ${HEIGHT + HEADROOM}" preserveAspectRatio="none" role="img" aria-label=${lines.map(([name, values]) => describe(name, values, format, report)).join(" ")}>
      ${gaps.map(([first, last]) => html`<rect class="gap" x=${first - 1} width=${Math.min(last + 1, slots - 1) - first + 1} height=${HEIGHT} />`)}
      ${[0, HEIGHT / 2].map((y) => html`<line x2=${slots - 1} y1=${y} y2=${y} />`)}
      ${lines.map(([name, values], index) => html`<path key=${name} d=${linePath(values, peak || 1)} stroke-dasharray=${dash(index)} />`)}</svg>
    <p class="ticks soft" aria-hidden="true">${[slots - 1, (slots - 1) / 2, 0].map((back) => html`<span>${clock(report.end_time - back * report.interval_s, false)}</span>`)}</p>
    <ul>${lines.map(([name, values], index) => html`<li key=${name}>${name && html`<svg viewBox="0 0 22 6" aria-hidden="true"><path d="M1 3h20" stroke-dasharray=${dash(index)} /></svg>`}${name || t("now")}${t("colon")}<b>${stale || values.at(-1) === null ? t("no-data") : format(values.at(-1))}</b></li>`)}
      <li class="peak soft">${t("chart-peak", { peak: format(peak) })}</li></ul></figure>`;
}

/** Render the charts of the given `metrics`, or those of the resource `tag`. `level` is that of the heading. */
export function Charts({ model, metrics = Object.keys(FORMATS), tag, level = 2 }) {
  const { report, error } = useReport(model, "/v1/charts", POLL_INTERVAL_MS);
  const charts = (report?.charts ?? []).filter((chart) => metrics.includes(chart.metric) && (!tag || chart.tag === tag))
    .sort((a, b) => a.tag.localeCompare(b.tag) || a.subject.localeCompare(b.subject) || metrics.indexOf(a.metric) - metrics.indexOf(b.metric));
  if (!charts.length) return null;
  return html`<section class="charts"><div class="bar-head"><${`h${level}`}>${t("last-hour")}<//><p class="soft">${t("sampled", { node: model.status.node, n: report.interval_s })}</p></div>
    <div class="grid">${charts.map((chart) => html`<${Chart} key=${`${chart.metric} ${chart.tag} ${chart.subject}`} chart=${chart} report=${report} stale=${model.stale || Boolean(error)} />`)}</div></section>`;
}
