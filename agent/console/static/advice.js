// The active alarms and the recommended actions. The agent computes both, and `kage status` prints the same.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { Command, noBreak } from "./dialog.js";
import { alarms, problems } from "./health.js";
import { TONE_SHAPES, shape } from "./shapes.js";
import { spaceAdvice } from "./space.js";
import { Tasks, pendingTasks } from "./tasks.js";
import { moment, t, verdictText } from "./words.js";

const LAST_RESORTS = new Set(["force-quorum", "owner-off"]); // These steps cause a split-brain if a node is still running.
const BACKEND_ADVICE = new Set(["start-backends", "repair-backends"]);

/** Return the buttons that carry out `advice`, as [label, API path, request body]. */
function adviceActions(hierarchy, advice) {
  const path = `/v1/hierarchies/${encodeURIComponent(hierarchy?.name)}`;
  switch (advice.id) {
    case "answer": return [[t("yes"), `${path}/confirm`, { take: true }], [t("no"), `${path}/confirm`, { take: false }]];
    case "take": return [[t("yes"), `${path}/confirm`, { take: true }]];
    case "shared-cause":
    case "recover": return [[t("again", { tag: advice.values.tags[0] }), `/v1/resources/${encodeURIComponent(advice.values.tags[0])}/recover`, {}]];
    case "start": return [[t("start"), `${path}/in-service`, { node: null, term: hierarchy.term }]];
    default: return [];
  }
}

/** Return the steps, most urgent first and dangerous ones last.
 * Recommendations with the same command form one step, so no button appears twice. */
function steps(status, hierarchy) {
  const ofProblems = (isDown) => problems(status).filter(({ state, advice }) => advice && (state === "down") === isDown).map(({ advice }) => advice);
  const byKey = new Map();
  for (const advice of [...ofProblems(true), ...(hierarchy?.verdict.advice ?? []), ...ofProblems(false), ...spaceAdvice(status)]) {
    const text = verdictText("advice", advice);
    const key = advice.command ? `${advice.node}$ ${advice.command}` : text;
    if (!byKey.has(key)) byKey.set(key, { key, advice, texts: new Set() });
    byKey.get(key).texts.add(text);
  }
  return [...byKey.values()].sort((a, b) => LAST_RESORTS.has(a.advice.id) - LAST_RESORTS.has(b.advice.id));
}

function Step({ model, hierarchy, step: { advice, texts } }) {
  return html`<li>${[...texts].map((text) => html`<p key=${text}>${noBreak(text)}</p>`)}
    ${advice.command && html`<${Command} text=${advice.command} node=${advice.node} />`}
    ${BACKEND_ADVICE.has(advice.id) && html`<button type="button" class="btn main" onClick=${() => { location.hash = "#/pools"; }}>${t("show-backends")}</button>`}
    ${model.canOperate && adviceActions(hierarchy, advice).map(([label, target, body], index) => html`<button type="button" key=${label} class="btn ${index || hierarchy.verdict.tone === "ok" ? "" : "main"}" onClick=${() => model.sendCommand(target, body)}>${label}</button> `)}</li>`;
}

/** Render the alarms. A command is shown only once, and not at all if it is among `stepCommands`. */
function Alarms({ active, stepCommands, now }) {
  const isNew = ({ command }, index) => command && !stepCommands.includes(command) && active.findIndex((alarm) => alarm.command === command) === index;
  return html`<h2>${t("active-alarms")}</h2><ul class="alarms">${active.map((alarm, index) => html`<li key=${alarm.text}>${shape(TONE_SHAPES[alarm.tone])}<div>${noBreak(alarm.since ? alarm.text.replace(/[.。]$/, "") : alarm.text)}
    ${alarm.since && html` <span class="soft nb">(${t("since", { time: moment(alarm.since, now) })})</span>`}${isNew(alarm, index) && html`<${Command} text=${alarm.command} />`}</div></li>`)}</ul>`;
}

/** Render the cluster's active alarms, and the next steps for them and for `hierarchy`, which may be undefined. */
export function Advice({ model, hierarchy }) {
  if (model.stale) return html`<section class="todo"><h2>${t("todo")}</h2><ol><li>${verdictText("advice", { id: "look" })}</li><li>${t("start-agent")}<${Command} text="systemctl status kagemusha" /></li></ol></section>`;
  const tasks = hierarchy ? pendingTasks(model, hierarchy) : model.tasks;
  const active = alarms(model.status, hierarchy, tasks);
  const all = steps(model.status, hierarchy);
  const todo = all.filter(({ advice }) => advice.id !== "wait");
  const hasWork = todo.length + tasks.length > 0;
  return html`<section class="todo">${active.length > 0 && html`<${Alarms} active=${active} stepCommands=${todo.map(({ advice }) => advice.command)} now=${model.live.now()} />`}
    ${(hasWork || !active.length) && html`<h2>${t("todo")}</h2>`}
    ${!hasWork && !active.length && html`<p class="no-action">${all.length ? verdictText("advice", all[0].advice) : t("nothing")}</p>`}
    ${todo.length > 0 && html`<ol>${todo.map((step) => html`<${Step} key=${step.key} model=${model} hierarchy=${hierarchy} step=${step} />`)}</ol>`}
    ${tasks.length > 0 && html`<${Tasks} model=${model} tasks=${tasks} />`}</section>`;
}
