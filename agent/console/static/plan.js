// Dialogs that preview the predicted effect of a switchover, an upgrade or the loss of a node, and that confirm a stop.
import { html, useEffect, useState } from "./vendor/htm-preact-3.1.1.js";
import { Bars, stepName } from "./bars.js";
import { Command, Dialog, withCode } from "./dialog.js";
import { headline, headlineProblem } from "./health.js";
import { shape } from "./shapes.js";
import { sh } from "./shell.js";
import { duration, t } from "./words.js";

const MOVE_TIMEOUT_MS = 75000; // The agent first checks the target's access to AWS.
const DRILL_TIMEOUT_MS = 600000; // A drill responds only after the services are back in service.

export async function fetchPlan(model, target, body, timeoutMs) {
  try {
    const response = await model.live.request(target, body, timeoutMs);
    const report = await response.json();
    return response.ok ? report : { unknown: report.error };
  } catch {
    return { unknown: t("no-answer") };
  }
}

async function planSwitchover(model, name, node) {
  const report = await fetchPlan(model, "/v1/plan", { event: "in-service", name, node }, MOVE_TIMEOUT_MS);
  return { ...report, ...report.hierarchies?.find((prediction) => prediction.hierarchy === name) };
}

function EstimatedSteps({ steps }) {
  const estimated = steps.filter((step) => step.measured === 0).map(stepName);
  return estimated.length > 0 && html`<p class="soft">${t("guessed", { steps: estimated })}</p>`;
}

function Prediction({ plan }) {
  if (plan.unknown) return html`<p class="lead">${t("plan-unknown")} <span lang="en">${plan.unknown}</span></p>`;
  if (!plan.after) return html`<p class="lead">${t("plan-nowhere")} <span lang="en">${plan.why_not}</span></p>`;
  return html`<p class="lead">${t("plan-length", { length: duration(plan.out_ms), node: plan.after })}</p><h3>${t("steps")}</h3>
    <${Bars} steps=${plan.steps} total=${plan.out_ms} totalLabel="total" expected />
    <${EstimatedSteps} steps=${plan.steps} />`;
}

export function Switchover({ model, name, node }) {
  const [plan, setPlan] = useState(null);
  useEffect(() => { planSwitchover(model, name, node).then(setPlan); }, []);
  const hierarchy = model.status.hierarchies.find((candidate) => candidate.name === name);
  const onNode = hierarchy?.nodes[node];
  const eligible = onNode?.eligible && hierarchy.owner && hierarchy.owner !== node && !model.stale;
  // The prediction is void once another move has begun or ended.
  const [term] = useState(hierarchy?.term);
  const [isSending, setSending] = useState(false); // The status may show this dialog's own move before the response arrives.
  const isOvertaken = hierarchy && !isSending && (hierarchy.move || !hierarchy.owner || hierarchy.owner === node || hierarchy.term !== term);
  const overtaken = isOvertaken && t("plan-overtaken", { name, state: headline(hierarchy) });
  if (!eligible || overtaken || plan?.refused || plan?.obstacles) {
    return html`<${Dialog} model=${model} heading=${t("no-plan", { name, node })} cancelLabel=${t("close")}>${overtaken ? html`<p class="lead">${overtaken}</p>` : html`<p class="lead" lang="en">${plan?.refused || plan?.obstacles || onNode?.why_not}</p>`}<//>`;
  }
  const outage = headlineProblem(model.status, hierarchy);
  // The switchover is over once the hierarchy is in service in a newer term, on the target or back on the original node.
  const done = (status) => status.hierarchies.some((current) => current.name === name && current.term > hierarchy.term && current.verdict.id === "in-service");
  const submit = async () => {
    setSending(true);
    const result = await model.sendCommand(`/v1/hierarchies/${encodeURIComponent(name)}/in-service`, { node, term }, { done, timeoutMs: MOVE_TIMEOUT_MS });
    setSending(Boolean(result?.accepted));
    return result;
  };
  return html`<${Dialog} model=${model} heading=${t("plan", { name, node })} confirm=${{ text: t("go", { node }), submit, disabled: !plan }} cancelLabel=${t("leave", { owner: hierarchy.owner })}>
    ${outage?.id === "no-backends" && html`<p class="lead">${shape("isu")} <b>${t("plan-no-backends", { pool: outage.values.pool, node, owner: hierarchy.owner })}</b></p>`}
    ${plan ? html`<${Prediction} plan=${plan} />` : html`<p class="lead">${t("asking")}</p>`}
    <p class="soft">${t("back", { owner: hierarchy.owner, node })}</p><h3>${t("as-command")}</h3><${Command} text=${sh`kage switchover ${name} --node ${node}`} /><//>`;
}

/** Render the predicted outcome for each hierarchy, followed by the plan's remarks. */
export function Predictions({ plan }) {
  if (plan.unknown) return html`<${Prediction} plan=${plan} />`;
  return html`${plan.hierarchies.map((prediction) => html`<section key=${prediction.hierarchy}><h3>${prediction.hierarchy}</h3>
    ${prediction.out_ms || (prediction.before && !prediction.after) ? html`<${Prediction} plan=${prediction} />` : html`<p class="lead">${t("plan-no-outage")}</p>${prediction.steps.length > 0 && html`<${Bars} steps=${prediction.steps} total=${Math.max(...prediction.steps.map((step) => step.start_ms + step.length_ms))} totalLabel="in-all" expected /><${EstimatedSteps} steps=${prediction.steps} />`}`}</section>`)}
    ${plan.unready_target && html`<p class="remark" lang="en">${plan.unready_target}</p>`}
    ${plan.remarks.length > 0 && html`<ul class="remarks" lang="en">${plan.remarks.map((remark) => html`<li key=${remark}>${withCode(remark)}</li>`)}</ul>`}`;
}

export function Upgrade({ model }) {
  const [plan, setPlan] = useState(null);
  useEffect(() => { fetchPlan(model, "/v1/plan", { event: "upgrade", name: "" }).then(setPlan); }, []);
  return html`<${Dialog} model=${model} heading=${t("upgrade")} cancelLabel=${t("close")}>
    ${plan ? html`<${Predictions} plan=${plan} />` : html`<p class="lead">${t("asking")}</p>`}
    <h3>${t("as-command")}</h3><${Command} text="kage upgrade --plan" /><//>`;
}

/** Preview the sudden loss of a node. An administrator can also reset the node, as `kage drill` does. */
export function NodeLoss({ model, node }) {
  const [plan, setPlan] = useState(null);
  const [ready, setReady] = useState(null);
  const drill = { event: "node-lost", name: node };
  useEffect(() => {
    fetchPlan(model, "/v1/plan", drill, MOVE_TIMEOUT_MS).then(setPlan);
    if (model.isAdmin) model.live.request("/v1/ready?search=0", undefined, MOVE_TIMEOUT_MS).then((response) => response.json()).then(setReady, () => setReady([]));
  }, []);
  const moving = plan?.hierarchies?.filter((prediction) => prediction.before && (prediction.out_ms || prediction.before !== prediction.after)) ?? [];
  const unready = (ready ? moving : []).filter(({ hierarchy, after }) => !ready.some?.((readiness) => readiness.hierarchy === hierarchy && readiness.standbys.some((standby) => standby.node === after && standby.ready)));
  const submit = () => model.sendCommand("/v1/drills", drill, { timeoutMs: DRILL_TIMEOUT_MS, avoidNode: node });
  return html`<${Dialog} model=${model} heading=${t("lose", { node })} confirm=${model.isAdmin && { text: t("reset"), submit, requiredText: node, disabled: !moving.length || moving.some((prediction) => !prediction.after) }} cancelLabel=${t("close")}>
    ${plan ? html`<${Predictions} plan=${plan} />` : html`<p class="lead">${t("asking")}</p>`}
    ${model.isAdmin && html`<p class="lead">${t("reset-means", { node })}</p>${unready.map((prediction) => html`<p key=${prediction.hierarchy}>${shape("isu")} ${t("unready", { node: prediction.after, name: prediction.hierarchy })}</p>`)}`}
    <h3>${t("as-command")}</h3><${Command} text=${sh`kage ${model.isAdmin ? "drill" : "plan"} node-lost ${node}`} /><//>`;
}

export function Stop({ model, name }) {
  const isTag = model.status.hierarchies.some(({ resources }) => resources.some(({ tag }) => tag === name));
  const submit = () => model.sendCommand(`/v1/hierarchies/${encodeURIComponent(name)}/out-of-service`, {});
  return html`<${Dialog} model=${model} heading=${t("stop-all", { name })} confirm=${{ text: t("stop-now"), submit }} cancelLabel=${t("go-on-running")}>
    <p class="lead">${t("stop-means")}</p><h3>${t("as-command")}</h3><${Command} text=${sh`kage stop ${name}` + (isTag ? " --hierarchy" : "")} /><//>`;
}
