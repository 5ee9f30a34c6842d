// The text editor for the cluster configuration, and the parts that all changes share. A change can be applied only after a successful preview.
import { html, useEffect, useState } from "./vendor/htm-preact-3.1.1.js";
import { Bars } from "./bars.js";
import { Dialog, noBreak, withCode } from "./dialog.js";
import { Predictions, fetchPlan } from "./plan.js";
import { shape } from "./shapes.js";
import { eventText, responseText, sentence, t } from "./words.js";

/** Return the report that a request responds with, or {error} with the text of its failure. */
export async function fetchReport(model, target, body) {
  try {
    const report = await (await model.live.request(target, body, 40000)).json();
    return report.error ? { ...report, error: responseText(report) } : report;
  } catch {
    return { error: t("no-answer") };
  }
}

export const APPLY_TIMEOUT_MS = 70000;
const POLL_INTERVAL_MS = 1000;

export const withOverride = (target, takesAddress) => (takesAddress ? `${target}?allow=take-address` : target);

/** Keep showing the state of a change while it is pending. The change may restart the agent. */
async function followChange(model, first) {
  let report = first;
  const deadline = Date.now() + (report?.timeout_ms ?? 0);
  while (report?.outcome === "pending" && report.timeout_ms && Date.now() < deadline) {
    await new Promise((resolve) => { setTimeout(resolve, POLL_INTERVAL_MS); });
    const latest = await fetchReport(model, `/v1/config/changes/${report.change}`);
    if (latest.outcome) report = latest;
    model.showResult(report.text);
  }
}

/** Send a change of the configuration, and resolve to the first response. A pending change is followed in the background. */
export async function sendChange(model, target, body) {
  const report = await model.sendCommand(target, body, { timeoutMs: APPLY_TIMEOUT_MS });
  followChange(model, report);
  return report;
}

export const planChange = (model, { text, base }) => fetchPlan(model, `/v1/config/plan?instead_of=${base.text_digest}`, { text }, APPLY_TIMEOUT_MS);
export const isApplicable = (plan, takesAddress) => plan && !plan.refused && !plan.unknown && !plan.quorum_loss && (takesAddress || !plan.taken_addresses);

/** Render what the clients of one hierarchy or pool would notice. A pool has no `prediction`. */
function ClientEffect({ name, interruptions, prediction = {} }) {
  const { before, after, why_not: whyNot, steps = [] } = prediction;
  const warning = ({ lang, text }) => html`<p key=${text} class="lead" lang=${lang}>${shape("osf")} <b>${noBreak(text)}</b></p>`;
  const idle = html`${t("plan-no-clients")} ${after ? noBreak(t("plan-starts", { node: after })) : html`${t("plan-stays-stopped")} <span lang="en">${whyNot}</span>`}`;
  // The total of the steps would look like the length of a loss that does not end.
  const showsSteps = before && steps.length > 0 && !interruptions.some(({ kind }) => kind === "lost");
  return html`<section class="effect"><h3>${name}</h3>
    ${interruptions.length > 0 ? interruptions.map(eventText).map(warning) : html`<p class="lead">${before ? t("plan-no-outage") : idle}</p>`}
    ${showsSteps && html`<${Bars} steps=${steps} total=${Math.max(...steps.map((step) => step.start_ms + step.length_ms))} totalLabel="in-all" expected />`}</section>`;
}

function ClientEffects({ plan }) {
  if (plan.unknown) return html`<${Predictions} plan=${plan} />`;
  const names = new Set([...plan.interruptions.map(({ name }) => name), ...plan.hierarchies.map(({ hierarchy }) => hierarchy)]);
  return html`${[...names].map((name) => html`<${ClientEffect} key=${name} name=${name} interruptions=${plan.interruptions.filter((item) => item.name === name)}
    prediction=${plan.hierarchies.find(({ hierarchy }) => hierarchy === name)} />`)}<${Predictions} plan=${{ ...plan, hierarchies: [] }} />`;
}

/** Render the addresses in use that a change adds, and any confirmation with which it can be applied nevertheless. */
function TakenAddresses({ taken, takesAddress, setTakesAddress }) {
  return html`${taken.map(sentence).map(({ lang, text }) => html`<p key=${text} class="lead" lang=${lang}>${shape("osf")} <b>${withCode(text)}</b></p>`)}
    ${setTakesAddress && html`<label class="toggle"><input type="checkbox" checked=${takesAddress} onChange=${() => setTakesAddress(!takesAddress)} />${t("take-addresses")}</label>`}`;
}

function Refusal({ plan, advice }) {
  const { lang, text } = eventText({ phrase: plan.phrase, text: plan.refused || plan.quorum_loss });
  return html`<p class="lead">${shape("osf")} <b>${t("change-refused")}</b> ${advice}</p><pre lang=${lang}>${withCode(text)}</pre>`;
}

/** Render the plan of a change. `advice` follows the heading of a refusal. */
export function ChangePlan({ plan, advice, ...override }) {
  const isRefused = plan?.refused || plan?.quorum_loss;
  return html`<div role="status">${plan?.taken_addresses && html`<${TakenAddresses} taken=${plan.taken_addresses} ...${override} />`}${!plan ? t("asking") : isRefused ? html`<${Refusal} plan=${plan} advice=${advice} />` : html`<${ClientEffects} plan=${plan} />`}</div>`;
}

/** Render the lines of a unified diff. */
export const Diff = ({ lines }) => html`<pre class="diff" tabindex="0" role="region" aria-label=${t("changed-lines")} lang="en">${lines.map((line) => html`<${{ "+": "ins", "-": "del" }[line[0]] ?? "span"}>${line.startsWith("@@") ? "⋯" : line}${"\n"}<//>`)}</pre>`;

/** Resolve to {text, base, has_conflict}: the edits that led from `base` to `text`, on top of the active configuration. */
export const mergeEdits = (model, { base, text }) => fetchReport(model, "/v1/config/merge", { base: base.text, text });

/** The text editor. It starts from `start`, which is a result of `mergeEdits`, or else from the active configuration. */
export function Configuration({ model, start, onApplied }) {
  const [{ base, text, error }, setEdit] = useState(start ?? {});
  const [preview, setPreview] = useState(null); // The plan that the agents returned for `preview.text` on `preview.base`.
  const [takesAddress, setTakesAddress] = useState(false);
  const [isBusy, setBusy] = useState(false);
  useEffect(() => { if (!start) fetchReport(model, "/v1/config").then((config) => setEdit(config.error ? config : { base: config, text: config.text })); }, []);
  const whileBusy = (action) => async () => { setBusy(true); return action().finally(() => setBusy(false)); };
  const submit = whileBusy(async () => {
    const report = await sendChange(model, withOverride("/v1/config/apply", takesAddress), { text, instead_of: base.text_digest });
    if (report?.accepted) onApplied?.();
    return report;
  });
  const merge = whileBusy(async () => { setEdit({ base, text, ...await mergeEdits(model, { base, text }) }); document.querySelector("dialog textarea")?.focus(); });
  const requestPreview = async () => {
    setTakesAddress(false);
    setPreview({ text, base });
    const plan = await planChange(model, { text, base });
    setPreview((latest) => (latest.text === text && latest.base === base ? { ...latest, plan } : latest));
  };
  const isPreviewed = preview !== null && preview.text === text && preview.base === base;
  const plan = isPreviewed && preview.plan;
  const activeDigest = model.status.config_text_digest;
  const isOutdated = base && !isBusy && Boolean(activeDigest) && activeDigest !== base.text_digest;
  return html`<${Dialog} model=${model} heading=${t("configure")} confirm=${{ text: t("apply"), submit, disabled: isOutdated || !isApplicable(plan, takesAddress) }} cancelLabel=${t("close")} hasEdits=${base && text !== base.text}>
    ${base ? html`<label>${t("configure-how")}<textarea rows="16" spellcheck="false" lang="en" readonly=${isBusy} value=${text} onInput=${(event) => setEdit({ base, text: event.currentTarget.value })}></textarea></label>
      <div role="status">${isOutdated && html`<p class="lead">${shape("isu")} ${t("draft-outdated")}</p>`}${/^<{7} /m.test(text) && html`<p class="lead">${shape("isu")} ${withCode(t("merge-conflict"))}</p>`}</div>
      <p class="row">${isOutdated && html`<button type="button" key="merge" class="btn" onClick=${merge}>${t("merge-edits")}</button>`}
        <button type="button" key="preview" class="btn" disabled=${text === base.text} onClick=${requestPreview}>${t("look-first")}</button></p>` : !error && html`<p class="lead">${t("asking")}</p>`}
    ${error && html`<p class="lead" role="alert">${error}</p>`}
    ${isPreviewed && html`<${ChangePlan} plan=${plan} takesAddress=${takesAddress} setTakesAddress=${setTakesAddress} />`}<//>`;
}
