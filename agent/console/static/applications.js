// The Applications screen, which has a node run `kage protect` or `kage unprotect`. The node stores the plan and the run.
import { html, useEffect } from "./vendor/htm-preact-3.1.1.js";
import { suggestions } from "./build.js";
import { fetchReport } from "./configuration.js";
import { Command } from "./dialog.js";
import { Form } from "./form.js";
import { toRejection } from "./mistakes.js";
import { Overview, Run } from "./run.js";
import { shape } from "./shapes.js";
import { moment, t } from "./words.js";

const POLL_INTERVAL_MS = 1000;
const PLAN_SHOWN_S = 3600;
const IDLE_POLLS = 5; // While nothing runs, only every fifth poll is sent.

let latestRequest = 0;
/** Reload the runs. A node that does not respond keeps its last known runs, and gets an error. */
async function refresh(model) {
  const request = ++latestRequest;
  const reports = await fetchReport(model, "/v1/protection");
  if (request !== latestRequest || !model.status) return;
  const merge = ({ name }) => [name, reports[name]?.error === "" ? reports[name] : { runs: model.runs?.[name]?.runs ?? [], error: reports[name]?.error ?? reports.error }];
  model.set({ runs: Object.fromEntries(model.status.nodes.map(merge)) });
}
const allRuns = (model) => Object.entries(model.runs ?? {}).flatMap(([node, { runs }]) => runs.map((run) => ({ ...run, node })));

/** Start a plan or a run, and show it. Resolve to a rejection for a form with these `fields`, or to null. */
async function start(model, action, body, fields) {
  const { error, runs, mistakes } = await fetchReport(model, `/v1/protection/${action}`, body);
  if (error) {
    return mistakes?.length ? toRejection(mistakes, fields) : { error };
  }
  latestRequest++; // The response to an earlier poll would lack the new run.
  const plan = runs.find((run) => run.is_plan);
  model.set({ runs: { ...model.runs, [body.node]: { runs } }, planId: plan?.id, ownPlan: plan && { ...plan, node: body.node } });
  return null;
}
const focusRun = () => setTimeout(() => document.querySelector(".run h2")?.focus());

/** Request a plan, and keep the form open until the node has judged its entries. Resolve like `start`. */
async function requestPlan(model, body, fields) {
  const { dialog } = model;
  const rejection = await start(model, "plan", body, fields);
  if (rejection) return rejection;
  const plan = () => allRuns(model).find(({ id }) => id === model.planId);
  while (model.dialog === dialog && plan()?.state === "running" && !model.runs[body.node].error) await new Promise((resolve) => { setTimeout(resolve, 200); });
  if (model.dialog !== dialog) return null;
  const failure = plan()?.record?.failure;
  const mistake = failure && toRejection([failure], fields);
  if (mistake && !mistake.error) return mistake; // The page shows a failure that no field has caused.
  focusRun();
  return null;
}
const planButton = (model) => ({ text: t(allRuns(model).some(({ id, state }) => id === model.planId && state === "running") ? "plan-running" : "show-plan") });

/** Return the suggestions for units: first the applications that run, then the others. */
function offerUnits(hosts) {
  const running = new Map();
  for (const [node, { running_units: units = [] }] of Object.entries(hosts)) {
    for (const unit of units) running.set(unit, [...running.get(unit) ?? [], node]);
  }
  return [...[...running].map(([unit, nodes]) => [unit, t("unit-running", { nodes })]), ...suggestions(hosts, { suggest: "unit" }).filter(([unit]) => !running.has(unit))];
}

function protectFields(model, node, command) {
  const nodes = model.status.nodes.filter(({ witness }) => !witness).map(({ name }) => name);
  const hosts = model.hosts ?? {};
  const field = (key, empty, more) => ({ key, value: command[key] ?? empty, label: t(`protect-${key}`), help: t(`protect-${key}-help`), ...more });
  const group = t("section-options");
  return [
    field("node", node ?? (nodes.includes(model.status.node) ? model.status.node : nodes[0]), { required: true, choices: nodes }),
    field("units", [], { required: true, suggestions: offerUnits(hosts) }),
    field("data", []),
    ...nodes.map((name) => ({ key: `disk-${name}`, value: command.disks?.[name] ?? "", label: t("protect-disk", { node: name }), help: t("protect-disk-help"), suggestions: suggestions(hosts, { suggest: "disk", node: name }) })),
    field("erase_unrecognised", false, { value: command.erase_unrecognised?.length > 0 }),
    field("vip", ""), field("no_vip", false), field("check", ""), field("follow", false),
    field("backup_every", "", { suggestions: [["24h", ""], ["6h", ""], ["1h", ""]] }), field("copy_backups_to", "", { group }),
    field("name", "", { group }), field("accept", [], { group }), field("export", [], { group }), field("mirror_path", "", { group }), field("use_local_data", false, { group }),
  ];
}

function ProtectForm({ model, node, command = {} }) {
  const fields = protectFields(model, node, command);
  const submit = ({ node: chosen, erase_unrecognised: erases, ...values }) => {
    const isFilled = (value) => value !== false && value.trim?.() !== ""; // An empty entry leaves the option unset.
    const entries = Object.entries(values).filter(([, value]) => isFilled(value)).map(([key, value]) => [key, value.filter?.(isFilled) ?? value]);
    const isDisk = ([key]) => key.startsWith("disk-");
    const disks = Object.fromEntries(entries.filter(isDisk).map(([key, disk]) => [key.slice("disk-".length), disk]));
    const options = Object.fromEntries(entries.filter((entry) => !isDisk(entry)));
    return requestPlan(model, { node: chosen, command: { verb: "protect", ...options, disks, erase_unrecognised: erases ? fields[0].choices : [] } }, fields);
  };
  return html`<${Form} model=${model} heading=${t("protect")} fields=${fields} submit=${submit} confirm=${planButton(model)} />`;
}

function UnprotectForm({ model, node, command: { name, keep_address: keeps = false } }) {
  const fields = [{ key: "keep_address", value: keeps, label: t("keep-address"), help: t("keep-address-help") }];
  // The command belongs on the owner. Once the hierarchy has stopped, only the node of the first attempt can resume it.
  const owner = model.status.hierarchies.find((hierarchy) => hierarchy.name === name)?.owner;
  const submit = (values) => requestPlan(model, { node: owner ?? node ?? model.status.node, command: { verb: "unprotect", name, ...values } }, fields);
  return html`<${Form} model=${model} heading=${t("unprotect-it", { name })} fields=${fields} submit=${submit} confirm=${planButton(model)}><p class="lead">${t("unprotect-means")}</p><//>`;
}

function Confirm({ model, run }) {
  const disks = Object.entries(run.disks);
  const fields = disks.map(([node, disk]) => ({ key: `disk-${node}`, value: "", required: true, label: t("type-disk", { node, disk }) }));
  const submit = async (values) => {
    const typed = Object.fromEntries(disks.map(([node]) => [node, values[`disk-${node}`]]));
    const rejection = await start(model, "confirm", { node: run.node, id: run.id, disks: typed }, fields);
    if (!rejection) focusRun();
    return rejection;
  };
  return html`<${Form} model=${model} heading=${t("apply-plan-on", run)} fields=${fields} submit=${submit} confirm=${{ text: t(run.is_test ? "start-test" : "apply-plan") }}>
    <p class="lead">${t("apply-plan-means")}</p>${run.record ? html`<${Overview} record=${run.record} />` : html`<${Command} node=${run.node} text=${run.command_line} />`}<//>`;
}

function TestForm({ model, node, command }) {
  const submit = () => requestPlan(model, { node, command, test: true }, []);
  return html`<${Form} model=${model} heading=${t("test-takeover")} fields=${[]} submit=${submit} confirm=${planButton(model)}><p class="lead">${t("test-offer")}</p><//>`;
}

/** Return whether a run has protected a hierarchy with a standby that has never served it, or is a test that has not passed. */
function needsTest({ status }, { state, record, is_plan: isPlan, is_test: isTest }) {
  if (isTest) return state !== "running" && state !== "done";
  const hierarchy = status.hierarchies.find(({ name }) => name === record?.protected_hierarchy);
  return !isPlan && state === "done" && Object.entries(hierarchy?.nodes ?? {}).some(([node, { service }]) => node !== hierarchy.owner && !service?.served_time);
}

const Opener = ({ model, kind = "btn", disabled, label, name, ...dialog }) => html`<button type="button" class=${kind} disabled=${disabled} aria-haspopup="dialog" onClick=${() => model.set({ dialog })}>${label}…${name && html`<span class="vh"> ${name}</span>`}</button>`;

/** Return the properties of a button that opens the form of a run with its entries. */
function reopener(model, run, isBusy) {
  const command = { ...run.command, ...run.later_fields }; // Release 0.7.0 has stored some options in `later_fields`.
  return { model, node: run.node, command, disabled: isBusy, Box: run.is_test ? TestForm : command.verb === "protect" ? ProtectForm : UnprotectForm };
}

/** Tell the user that a node, which keeps only one plan, has dropped theirs for another. The entries are still in this page. */
function ReplacedPlan({ model, runs, isBusy }) {
  const own = model.ownPlan;
  const later = own && !runs.some(({ id }) => id === own.id) && runs.find(({ node, time }) => node === own.node && time > own.time);
  return later && html`<section class="run"><p role="alert">${shape("isu")} <b>${t("plan-replaced", { node: own.node, user: later.user, time: moment(later.time, model.live.now()) })}</b></p>
    <div class="row"><${Opener} ...${reopener(model, own, isBusy)} label=${t("plan-again")} /></div></section>`;
}

function RunWithActions({ model, run, isBusy }) {
  const { node, state, is_plan: isPlan } = run;
  const reopen = reopener(model, run, isBusy);
  const labelOf = (key) => protectFields(model, node, {}).find((field) => field.key === key)?.label;
  return html`<${Run} model=${model} run=${run} labelOf=${labelOf}>
    ${isPlan && state === "done" && html`<${Opener} model=${model} kind="btn main" disabled=${isBusy} label=${t(run.is_test ? "start-test" : "apply-plan")} Box=${Confirm} run=${run} />`}
    ${needsTest(model, run) && html`<p>${t("test-offer")}</p><${Opener} ...${reopen} kind="btn main" Box=${TestForm} label=${t("test-takeover")} />`}
    ${!run.is_test && state !== "running" && (isPlan || state !== "done") && html`<${Opener} ...${reopen} label=${t(isPlan ? "change-entries" : "repeat-run")} />`}<//>`;
}

export function Applications({ model }) {
  useEffect(() => {
    if (!model.isAdmin) return undefined;
    let [polls, isPolling] = [0, false];
    const poll = async () => {
      if (isPolling || (polls++ % IDLE_POLLS && !allRuns(model).some(({ state }) => state === "running"))) return;
      isPolling = true;
      await refresh(model);
      isPolling = false;
    };
    poll();
    fetchReport(model, "/v1/config/hosts").then((hosts) => { if (!hosts.error) model.set({ hosts }); });
    const timer = setInterval(poll, POLL_INTERVAL_MS);
    return () => clearInterval(timer);
  }, []);
  const heading = html`<h1 class="screen">${t("applications")}</h1>`;
  if (!model.isAdmin) return html`${heading}<p class="body soft">${t("configuration-needs-role")}</p>`;
  const runs = allRuns(model).sort((first, second) => second.time - first.time);
  const isBusy = runs.some(({ node, state }) => state === "running" && !model.runs[node].error);
  // Others see a plan only while it keeps them waiting. Its user also finds it after a reload.
  const isOwn = (plan) => plan.id === model.planId || (plan === runs[0] && plan.user === model.live.session.user && model.live.now() - plan.time < PLAN_SHOWN_S);
  const shown = [runs.find((run) => run.is_plan && (isOwn(run) || run.state === "running")), runs.find((run) => !run.is_plan)].filter(Boolean);
  // The page also remembers a plan that it has found after a reload, and forgets one that has been applied.
  if (runs.some(({ id, is_plan: isPlan }) => id === model.ownPlan?.id && !isPlan)) model.ownPlan = null;
  if (shown[0]?.is_plan && isOwn(shown[0])) model.ownPlan ??= shown[0];
  return html`${heading}<div class="body applications"><p>${t("protect-means")}</p>
    <div class="row"><${Opener} model=${model} disabled=${isBusy} label=${t("protect")} Box=${ProtectForm} /></div>
    <ul>${model.status.hierarchies.map(({ name }) => html`<li key=${name} class="row"><b>${name}</b>
      <${Opener} model=${model} kind="plain" disabled=${isBusy} label=${t("unprotect")} name=${name} Box=${UnprotectForm} command=${{ name }} /></li>`)}</ul>
    ${Object.entries(model.runs ?? {}).map(([node, { error }]) => error && html`<p key=${node}>${shape("isu")} ${t("runs-unknown", { node })} <span lang="en">${error}</span></p>`)}
    <${ReplacedPlan} model=${model} runs=${runs} isBusy=${isBusy} />
    ${shown.map((run) => html`<${RunWithActions} key=${run.id + run.is_plan} model=${model} run=${run} isBusy=${isBusy} />`)}</div>`;
}
