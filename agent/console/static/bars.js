// Gantt charts of the steps of a failover or switchover. Measured steps are solid, and predicted steps are hollow.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { shape } from "./shapes.js";
import { clock, day, duration, t } from "./words.js";

const kindOf = (step) => step.name.split(" ")[0];
export const stepName = (step) => t(`step-${kindOf(step)}`, { what: step.name.split(" ").slice(1).at(-1) ?? "" });

/** Render one bar per step. The full width represents `minScaleMs`, or the total duration if that is longer. */
export function Bars({ steps, total, totalLabel, expected, minScaleMs = 1, outageMs = 0 }) {
  const scaleMs = Math.max(minScaleMs, total, ...steps.map((step) => step.start_ms + step.length_ms));
  const x = (ms) => `${(100 * ms) / scaleMs}%`;
  return html`<ol class="gantt ${expected ? "expected" : ""}">${steps.map((step) => {
    const failed = !["ok", "under way"].includes(step.outcome);
    return html`<li key=${step.name + step.start_ms}><span class="n">${stepName(step)}</span><span class="v" aria-hidden="true"><i class="${failed ? "failed" : kindOf(step)}" style=${{ left: `min(${x(step.start_ms)}, 100% - 3px)`, width: x(step.length_ms) }}></i></span><span class="ms">${failed && html`${shape("osf")} `}${duration(step.length_ms)}</span></li>`;
  })}<li class="all"><span class="n">${t(totalLabel)}</span><span class="v"></span><span class="ms">${duration(total)}</span></li>
    ${outageMs > total && html`<li class="all"><span class="n">${t("whole-outage")}</span><span class="v"></span><span class="ms">${duration(outageMs)}</span></li>`}</ol>`;
}

export function Timeline({ timeline, level = 2 }) {
  const heading = t(`cause-${timeline.rollback ? "rollback" : timeline.cause}`, { node: timeline.node, name: timeline.hierarchy });
  return html`<section class="move"><div class="bar-head">${level === 2 ? html`<h2>${heading}</h2>` : html`<h3>${heading}</h3>`}<p class="soft">${day(timeline.start_time)} ${clock(timeline.start_time)}</p></div>
    <${Bars} steps=${timeline.steps} total=${timeline.total_ms} totalLabel=${timeline.complete ? "total" : "so-far"} outageMs=${timeline.outage_ms} /></section>`;
}
