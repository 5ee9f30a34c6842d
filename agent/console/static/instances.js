// Managed pools: the state and placement of their instances, and the commands that operators can run on them.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { Command, Dialog, noBreak } from "./dialog.js";
import { poolTone } from "./health.js";
import { TONE_SHAPES, shape } from "./shapes.js";
import { sh } from "./shell.js";
import { Labelled, Scrollable, tableHead } from "./table.js";
import { t } from "./words.js";

const STATES = { up: "isp", starting: "busy", stopping: "busy", down: "osu", failed: "osf", lost: "unknown" };
const MODES = ["automatic", "supervised", "manual"];
const percent = (fraction) => (fraction === null ? "–" : `${Math.round(fraction * 100)} %`);
const cpuText = ({ cpu }) => percent(cpu);
const memoryText = ({ memory_free_mib: free }) => (free === null ? "–" : `${free} MiB`);
const up = (pool) => pool.instances.filter(({ state }) => state === "up");

function sentence(pool) {
  const nodes = up(pool).map(({ node }) => node);
  if (pool.stopped) return t("pool-stopped");
  return nodes.length ? t("pool-up", { nodes, least: pool.least, most: pool.most }) : t("pool-nowhere", { least: pool.least });
}

/** Ask the operator to confirm a pool command. `textId` is the prefix of its catalogue ids, and `body` is the request body. */
export function ConfirmCommand({ model, pool, textId, command, body, values }) {
  const submit = () => model.sendCommand(`/v1/instances/${encodeURIComponent(pool)}`, body);
  return html`<${Dialog} model=${model} heading=${t(`${textId}-it`, { pool, ...values })} confirm=${{ text: t(textId, values), submit }} cancelLabel=${t("close")}>
    <p class="lead">${t(`${textId}-means`, { pool, ...values })}</p><h3>${t("as-command")}</h3><${Command} text=${command} /><//>`;
}

function Button({ model, pool, textId, command, body, values = {}, disabled, target = "" }) {
  const openDialog = () => model.set({ dialog: { Box: ConfirmCommand, pool: pool.name, textId, command, body, values } });
  return html`<button type="button" class="btn" disabled=${disabled} onClick=${openDialog}>${t(textId, values)}…<span class="vh"> ${pool.name} ${target}</span></button>`;
}

/** Return the properties of the dialog that starts or stops the instance of the pool named `pool` on `node`. `verb` is "start" or "stop". */
export const instanceCommand = (verb, pool, node) => ({ textId: `${verb}-there`, command: sh`kage pool ${verb} ${pool} --node ${node}`, body: { do: verb, node }, values: { node } });

function Instance({ model, pool, instance }) {
  const { node, belongs, state } = instance;
  const nodeProps = { model, pool, target: node };
  const isUnassigned = !belongs && state === "down";
  return html`<tr><th scope="row">${noBreak(node)}</th><td>${shape(STATES[state] ?? "unknown")} ${t(isUnassigned ? (instance.stopped ? "instance-stopped-by-operator" : "instance-none") : `instance-${state}`)}${instance.why && html`<br /><span lang="en">${instance.why}</span>`}</td>
    <${Labelled} textId="cpu">${cpuText(instance)}<//><${Labelled} textId="memory-free">${memoryText(instance)}<//>
    ${model.canOperate && html`<td><div class="row"><${Button} ...${nodeProps} ...${instanceCommand("start", pool.name, node)} disabled=${belongs} />
      <${Button} ...${nodeProps} ...${instanceCommand("stop", pool.name, node)} disabled=${isUnassigned} /></div></td>`}</tr>`;
}

function PoolActions({ model, pool }) {
  const poolProps = { model, pool };
  const { name } = pool;
  return html`<div class="leg">${MODES.map((mode) => html`<${Button} key=${mode} ...${poolProps} textId=${`mode-${mode}`} command=${sh`kage pool mode ${name} ${mode}`} body=${{ do: "mode", mode }} disabled=${pool.mode === mode} />`)}</div>
    <div class="leg"><${Button} key="roll" ...${poolProps} textId="roll" command=${sh`kage pool roll ${name}`} body=${{ do: "roll" }} disabled=${pool.stopped || pool.rolling !== ""} />
    <${Button} key="end-roll" ...${poolProps} textId="end-roll" command=${sh`kage pool end-roll ${name}`} body=${{ do: "end-roll" }} disabled=${pool.rolling === ""} />
    <${Button} key="start" ...${poolProps} textId="start-pool" command=${sh`kage pool start ${name}`} body=${{ do: "start" }} disabled=${!pool.stopped} />
    ${model.isAdmin && html`<${Button} key="stop" ...${poolProps} textId="stop-pool" command=${sh`kage pool stop ${name}`} body=${{ do: "stop" }} disabled=${pool.stopped} />`}</div>`;
}

export const ManagedPool = ({ model, pool }) => html`<section><h2>${pool.name}</h2><p>${shape(TONE_SHAPES[poolTone(model.status, pool)])} ${sentence(pool)}</p>
  <p class="soft">${t(`is-${pool.mode}`)} ${pool.planned_by ? t("planned-by", { node: pool.planned_by }) : t("planned-by-nobody")} ${pool.load !== null && t("pool-load", { load: percent(pool.load) })}</p>
  ${pool.rolling && html`<p>${shape(pool.halted ? "isu" : "busy")} ${t(pool.halted ? "roll-halted" : "rolls")}${t("colon")}<span lang="en">${pool.rolling}</span></p>`}
  <${Scrollable} label=${`${pool.name}${t("colon")}${t("instances")}`}><table class="facts stacked">${tableHead(["node", "instance", "cpu", "memory-free", ...(model.canOperate ? ["start-stop"] : [])])}<tbody>
  ${pool.instances.map((instance) => html`<${Instance} key=${instance.node} model=${model} pool=${pool} instance=${instance} />`)}</tbody></table><//>
  ${model.canOperate && html`<${PoolActions} model=${model} pool=${pool} />`}</section>`;

/** Render one row per worker, with its instances from all pools. */
export function Workers({ pools }) {
  const nodes = new Map();
  for (const pool of pools) for (const instance of pool.instances) nodes.set(instance.node, [...(nodes.get(instance.node) ?? []), { ...instance, pool: pool.name }]);
  if (!nodes.size) return null;
  return html`<h2>${t("workers")}</h2><${Scrollable} label=${t("workers")}><table class="facts">${tableHead(["node", "state", "instances", "cpu", "memory-free"])}<tbody>
    ${[...nodes].map(([node, instances]) => html`<tr key=${node}><th scope="row">${noBreak(node)}</th><td>${instances[0].state === "lost" ? html`${shape("unknown")} ${t("instance-lost")}` : html`${shape("isp")} ${t("standing-alive")}`}</td>
      <td>${instances.filter(({ state }) => !["down", "lost"].includes(state)).map(({ pool, state }) => html`<div key=${pool}>${shape(STATES[state] ?? "unknown")} ${pool}</div>`)}</td><td>${cpuText(instances[0])}</td><td>${memoryText(instances[0])}</td></tr>`)}</tbody></table><//>`;
}
