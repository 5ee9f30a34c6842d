// The active alarms and the recommended actions. The agent computes both, and `kage status` prints the same.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { causes, isExplained, leadingCause } from "./causes.js";
import { Command, noBreak } from "./dialog.js";
import { alarms, detailsCommand, problems } from "./health.js";
import { EndMaintenance } from "./maintenance.js";
import { TONE_SHAPES, shape } from "./shapes.js";
import { sh } from "./shell.js";
import { spaceAdvice } from "./space.js";
import { Tasks, pendingTasks } from "./tasks.js";
import { moment, t, verdictText } from "./words.js";

const LAST_RESORTS = new Set(["force-quorum", "owner-off"]); // These steps cause a split-brain if a node is still running.
const MAINTENANCE_ADVICE = new Set(["end-maintenance", "end-renewed-maintenance"]);
const BACKEND_ADVICE = new Set(["start-backends", "repair-backends"]);

/** Return the buttons that carry out `advice` for `hierarchy`, as [label, API path, request body]. Advice for another hierarchy has none. */
function adviceActions(hierarchy, advice) {
  const failed = hierarchy.resources.find(({ tag }) => advice.command === sh`kage recover ${tag}`); // Each kind of cause has its own advice to retry.
  if (failed && advice.id !== "stop-it") return [[t("again", { tag: failed.tag }), `/v1/resources/${encodeURIComponent(failed.tag)}/recover`, {}]];
  const path = `/v1/hierarchies/${encodeURIComponent(hierarchy.name)}`;
  switch (hierarchy.verdict.advice.find(({ id, command }) => id === advice.id && command === advice.command)?.id) {
    case "answer": return [[t("yes"), `${path}/confirm`, { take: true }], [t("no"), `${path}/confirm`, { take: false }]];
    case "take": return [[t("yes"), `${path}/confirm`, { take: true }]];
    case "start": return [[t("start"), `${path}/in-service`, { node: null, term: hierarchy.term }]];
    default: return [];
  }
}

const stepKey = (advice) => (advice.command ? `${advice.node}$ ${advice.command}` : verdictText("advice", advice));

/** Return the steps for a list of recommendations, in their order but with dangerous ones last.
 * Recommendations with the same command form one step, so no button appears twice. */
function steps(recommendations) {
  const byKey = new Map();
  for (const advice of recommendations) {
    const key = stepKey(advice);
    if (!byKey.has(key)) byKey.set(key, { key, advice, texts: new Set() });
    byKey.get(key).texts.add(verdictText("advice", advice));
  }
  return [...byKey.values()].sort((a, b) => LAST_RESORTS.has(a.advice.id) - LAST_RESORTS.has(b.advice.id));
}

/** Return the advice on the symptoms, which is that of the unexplained problems and of the verdict of `hierarchy`, most urgent first. */
function symptomAdvice(status, hierarchy) {
  const ofProblems = (isDown) => problems(status).filter(({ state, advice }, index) => advice && (state === "down") === isDown && !isExplained(status, "problems", index)).map(({ advice }) => advice);
  return [...ofProblems(true), ...(hierarchy?.verdict.advice ?? []), ...ofProblems(false)];
}

/** Return the buttons that carry out `advice`, as [label, handler]. */
function buttons(model, hierarchy, advice) {
  const actions = hierarchy && model.canOperate ? adviceActions(hierarchy, advice) : [];
  const { name } = advice.values ?? {};
  const endsOutage = model.canOperate && ["down", "unknown"].includes(hierarchy?.verdict.tone) && MAINTENANCE_ADVICE.has(advice.id);
  return [
    ...(endsOutage ? [[`${t("end-maintenance-of", { name })}…`, () => model.set({ dialog: { Box: EndMaintenance, name, isNode: name in hierarchy.nodes } })]] : []),
    ...(BACKEND_ADVICE.has(advice.id) ? [[t("show-backends"), () => { location.hash = "#/pools"; }]] : []),
    ...actions.map(([label, target, body]) => [label, () => model.sendCommand(target, body)]),
  ];
}

const Buttons = ({ actions, isUrgent }) => actions.map(([label, onClick], index) => html`<button type="button" key=${label} class="btn ${isUrgent && !index ? "main" : ""}" onClick=${onClick}>${label}</button> `);

function Step({ model, hierarchy, isUrgent, step: { advice, texts } }) {
  return html`<li>${[...texts].map((text) => html`<p key=${text}>${noBreak(text)}</p>`)}
    ${advice.command && html`<${Command} text=${advice.command} node=${advice.node} />`}
    <${Buttons} actions=${buttons(model, hierarchy, advice)} isUrgent=${isUrgent} /></li>`;
}

/** Render the one thing to do about the fault in the headline. Without a button that carries it out, copying its command is the main action. */
export function Remedy({ model, hierarchy, entry }) {
  const { advice } = entry;
  const command = advice?.command || detailsCommand(model.status, entry);
  const actions = advice ? buttons(model, hierarchy, advice) : [];
  const isUrgent = !LAST_RESORTS.has(advice?.id);
  return (advice || command) && html`<div id="remedy" class=${isUrgent && !actions.length ? "by-command" : ""}>${advice && html`<p>${noBreak(verdictText("advice", advice))}</p>`}
    ${command && html`<${Command} text=${command} node=${advice?.node} />`}<${Buttons} actions=${actions} isUrgent=${isUrgent} /></div>`;
}

/** Render the alarms. A command is shown only once, and not at all if it is among `stepCommands`. */
function Alarms({ active, stepCommands, now }) {
  const isNew = ({ command }, index) => command && !stepCommands.includes(command) && active.findIndex((alarm) => alarm.command === command) === index;
  return html`<h2>${t("active-alarms")}</h2><ul class="alarms">${active.map((alarm, index) => html`<li key=${alarm.text}>${shape(TONE_SHAPES[alarm.tone])}<div>${noBreak(alarm.since ? alarm.text.replace(/[.。]$/, "") : alarm.text)}
    ${alarm.since && html` <span class="soft nb">(${t("since", { time: moment(alarm.since, now) })})</span>`}${alarm.output && html`<pre class="evidence" lang="en">${alarm.output}</pre>`}${alarm.consequences?.map((text) => html`<p class="soft" key=${text}>${noBreak(text)}</p>`)}${isNew(alarm, index) && html`<${Command} text=${alarm.command} />`}</div></li>`)}</ul>`;
}

/** Render the cluster's active alarms, and the next steps for them and for `hierarchy`, which may be undefined.
 * The fault in the headline has its own remedy. Once there are causes, the advice on their symptoms is folded. */
export function Advice({ model, hierarchy }) {
  if (model.stale) return html`<section class="todo"><h2>${t("todo")}</h2><ol><li>${verdictText("advice", { id: "look" })}</li><li>${t("start-agent")}<${Command} text="systemctl status kagemusha" /></li></ol></section>`;
  const { status } = model;
  const lead = leadingCause(status, hierarchy);
  const tasks = hierarchy ? pendingTasks(model, hierarchy) : model.tasks;
  const active = alarms(status, hierarchy, tasks);
  const remedies = causes(status).map(({ advice }) => advice).filter(Boolean);
  const symptoms = symptomAdvice(status, hierarchy);
  const isFolded = Boolean(lead?.advice);
  const all = steps([...remedies, ...(isFolded ? [] : symptoms), ...spaceAdvice(status, ({ text }) => !isExplained(status, "warnings", text))]);
  const todo = all.filter(({ key, advice }) => advice.id !== "wait" && !(isFolded && key === stepKey(lead.advice)));
  const folded = steps(isFolded ? [...spaceAdvice(status), ...symptoms] : []).filter(({ key, advice }) => advice.id !== "wait" && !all.some((step) => step.key === key));
  const hasWork = todo.length + tasks.length > 0;
  const isIdle = !hasWork && !active.length && !lead;
  const list = (items) => html`<ol>${items.map((step) => html`<${Step} key=${step.key} model=${model} hierarchy=${hierarchy} step=${step} isUrgent=${!isFolded && hierarchy?.verdict.tone !== "ok"} />`)}</ol>`;
  return html`<section class="todo">${folded.length > 0 && html`<details><summary>${t("other-steps")}</summary>${list(folded)}</details>`}
    ${active.length > 0 && html`<${Alarms} active=${active} stepCommands=${[...all.map(({ advice }) => advice.command), lead && detailsCommand(status, lead)]} now=${model.live.now()} />`}
    ${(hasWork || isIdle) && html`<h2>${t("todo")}</h2>`}
    ${isIdle && html`<p class="no-action">${all.length ? verdictText("advice", all[0].advice) : t("nothing")}</p>`}
    ${todo.length > 0 && list(todo)}
    ${tasks.length > 0 && html`<${Tasks} model=${model} tasks=${tasks} />`}</section>`;
}
