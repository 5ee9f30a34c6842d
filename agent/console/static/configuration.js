// Dialog for editing the cluster configuration. A change can be applied only after a successful preview.
import { html, useEffect, useState } from "./vendor/htm-preact-3.1.1.js";
import { Bars } from "./bars.js";
import { Dialog, noBreak, withCode } from "./dialog.js";
import { Predictions, fetchPlan } from "./plan.js";
import { shape } from "./shapes.js";
import { eventText, sentence, t } from "./words.js";

/** Return the report that a request responds with, or {error} with the text of its failure. */
export async function fetchReport(model, target, body) {
  try {
    const report = await (await model.live.request(target, body, 40000)).json();
    return report.error ? { ...report, error: [report.error, report.hint].filter(Boolean).join(". ") } : report;
  } catch {
    return { error: t("no-answer") };
  }
}

const APPLY_TIMEOUT_MS = 70000;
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

export const planChange = (model, text) => fetchPlan(model, "/v1/config/plan", { text }, APPLY_TIMEOUT_MS);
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
  const names = new Set([...plan.interruptions.map(({ name }) => name), ...plan.hierarchies.map(({ hierarchy }) => hierarchy)]);
  return html`${[...names].map((name) => html`<${ClientEffect} key=${name} name=${name} interruptions=${plan.interruptions.filter((item) => item.name === name)}
    prediction=${plan.hierarchies.find(({ hierarchy }) => hierarchy === name)} />`)}<${Predictions} plan=${{ ...plan, hierarchies: [] }} />`;
}

/** Render the addresses in use that a change adds, and the confirmation without which it cannot be applied. */
function TakenAddresses({ taken, takesAddress, setTakesAddress }) {
  return html`${taken.map(sentence).map(({ lang, text }) => html`<p key=${text} class="lead" lang=${lang}>${shape("osf")} <b>${withCode(text)}</b></p>`)}
    <label class="toggle"><input type="checkbox" checked=${takesAddress} onChange=${() => setTakesAddress(!takesAddress)} />${t("take-addresses")}</label>`;
}

/** Render the plan of a change. `advice` follows the heading of a refusal. */
export function ChangePlan({ plan, advice, ...override }) {
  const refusal = plan?.refused || plan?.quorum_loss;
  return html`<div role="status">${plan?.taken_addresses && html`<${TakenAddresses} taken=${plan.taken_addresses} ...${override} />`}${!plan ? t("asking") : refusal ? html`<p class="lead">${shape("osf")} <b>${t("change-refused")}</b> ${advice}</p><pre lang="en">${withCode(refusal)}</pre>` : html`<${ClientEffects} plan=${plan} />`}</div>`;
}

export function Configuration({ model }) {
  const [active, setActive] = useState(null); // The active configuration.
  const [text, setText] = useState("");
  const [preview, setPreview] = useState(null); // The plan that the agents returned for `preview.text`.
  const [takesAddress, setTakesAddress] = useState(false);
  useEffect(() => { fetchReport(model, "/v1/config").then((config) => { setActive(config); if (config.digest) setText(config.text); }); }, []);
  const body = { text, instead_of: active?.text_digest ?? "" };
  const requestPreview = async () => { setTakesAddress(false); setPreview({ text }); setPreview({ text, plan: await planChange(model, text) }); };
  const isPreviewed = preview?.text === text;
  const plan = isPreviewed && preview.plan;
  return html`<${Dialog} model=${model} heading=${t("configure")} confirm=${{ text: t("apply"), submit: () => sendChange(model, withOverride("/v1/config/apply", takesAddress), body), disabled: !isApplicable(plan, takesAddress) }} cancelLabel=${t("close")} hasEdits=${active?.digest && text !== active.text}>
    ${active?.digest ? html`<label>${t("configure-how")}<textarea rows="16" spellcheck="false" lang="en" value=${text} onInput=${(event) => setText(event.currentTarget.value)}></textarea></label>
      <p><button type="button" class="btn" disabled=${text === active.text} onClick=${requestPreview}>${t("look-first")}</button></p>` : html`<p class="lead" lang="en">${active?.error ?? t("asking")}</p>`}
    ${isPreviewed && html`<${ChangePlan} plan=${plan} takesAddress=${takesAddress} setTakesAddress=${setTakesAddress} />`}<//>`;
}
