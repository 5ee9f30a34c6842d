// Pools that the cluster runs, and the servers behind each load balancer, its rules, and who asks it.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { Command, Dialog, whole } from "./dialog.js";
import { RunPool } from "./instances.js";
import { Events, Said } from "./overview.js";
import { shape } from "./shapes.js";
import { Wide, head } from "./table.js";
import { span, t } from "./words.js";

const BALANCERS = new Set(["haproxy"]);
const STATES = { up: "isp", down: "osf", closing: "isu", draining: "isu", drained: "osu" };
const DRAINED = new Set(["draining", "drained"]);

export const hasPools = ({ status, instances }) => instances?.length > 0 || status.hierarchies.some((each) => each.resources.some(({ kit }) => BALANCERS.has(kit)));

function Drain({ model, member }) {
  const act = () => model.order("/v1/pools/drain", { member });
  return html`<${Dialog} model=${model} heading=${t("drain-it", { member })} go=${{ text: t("drain"), act }} leave=${t("go-on")}>
    <p class="lead">${t("drain-means")}</p><h3>${t("as-command")}</h3><${Command} text=${`kage drain ${member}`} /><//>`;
}

function Member({ model, member, others }) {
  const { name, state } = member;
  const end = () => model.order("/v1/pools/drain", { member: name, end: true });
  return html`<tr><th scope="row">${whole(name)}</th><td>${shape(STATES[state] ?? "unknown")} ${t(`member-${state}`)}${member.why && html`<br /><span lang="en">${member.why}</span>`}${others.map((each) => html`<br />${each.node}${t("colon")}${t(`member-${each.state}`)}`)}</td>
    <td>${member.weight_percent < 100 ? `${member.weight} × ${member.weight_percent} %` : member.weight}</td><td>${member.under_way}${member.at_once > 0 && ` / ${member.at_once}`}</td><td>${member.total ? span(member.answer_ms) : "–"}</td>
    ${model.mayAct && html`<td><div class="row"><button type="button" class="btn" key="drain" disabled=${DRAINED.has(state)} onClick=${() => model.set({ dialog: { Box: Drain, member: name } })}>${t("drain")}…<span class="vh"> ${name}</span></button>
      <button type="button" class="btn" key="end" disabled=${!DRAINED.has(state)} onClick=${end}>${t("end-drain")}<span class="vh"> ${name}</span></button></div></td>`}</tr>`;
}

function Rule({ model, name, on }) {
  const turn = (wanted) => () => model.order(`/v1/rules/${encodeURIComponent(name)}`, { on: wanted });
  return html`<div class="leg"><span>${shape(on ? "isp" : "osu")} ${name}${t("colon")}${t(on ? "rule-on" : "rule-off")}</span>
    ${model.mayAct && [[true, "switch-on"], [false, "switch-off"]].map(([wanted, word]) => html`<button type="button" class="btn" key=${word} disabled=${on === wanted} onClick=${turn(wanted)}>${t(word)}<span class="vh"> ${name}</span></button>`)}</div>`;
}

const Class = ({ each }) => html`<tr><th scope="row">${each.name || t("no-class")}</th><td>${each.importance ?? "–"}</td><td>${each.goal_ms === null ? "–" : span(each.goal_ms)}</td>
  <td>${each.requests}</td><td>${each.refused}</td><td>${each.lately_percent === null ? "–" : `${each.lately_percent} %`}</td></tr>`;

/** What the owner's balancer sees counts; who sees a server otherwise is named beside it. */
function Pool({ model, pool }) {
  const by = pool.owner in pool.nodes ? pool.owner : Object.keys(pool.nodes)[0];
  const seen = pool.nodes[by];
  const troubles = Object.entries(pool.troubles).map(([node, why]) => html`<p class="remark" lang="en" key=${node}>${node}: ${why}</p>`);
  if (!seen) return html`<section><h2>${pool.tag}</h2>${troubles}</section>`;
  const others = (name) => Object.entries(pool.nodes).flatMap(([node, view]) => view.members.filter((each) => node !== by && each.name === name && each.state !== seen.members.find((own) => own.name === name).state).map(({ state }) => ({ node, state })));
  const works = seen.members.filter(({ state }) => state === "up").length;
  return html`<section><h2>${seen.pool}</h2><p>${pool.owner ? t("served-by", { node: pool.owner }) : t("served-by-nobody")} ${t("servers-work", { n: works, all: seen.members.length, waiting: seen.waiting })}</p>
    <${Wide} label=${seen.pool}><table class="facts servers">${head(["server", "state", "weight", "under-way", "answers-in", ...(model.mayAct ? ["drains"] : [])])}<tbody>
    ${seen.members.map((each) => html`<${Member} key=${each.name} model=${model} member=${each} others=${others(each.name)} />`)}</tbody></table><//>
    ${Object.entries(seen.rules).map(([name, on]) => html`<${Rule} key=${name} model=${model} name=${name} on=${on} />`)}
    ${seen.classes.length > 0 && html`<${Wide} label=${t("classes")}><table class="facts servers">${head(["class", "importance", "goal", "requests", "refused", "in-time"])}<tbody>${seen.classes.map((each) => html`<${Class} key=${each.name} each=${each} />`)}</tbody></table><//>`}
    ${troubles}</section>`;
}

const TOLD = new Set(["pool-changed", "pool-short", "worker-lost", "worker-back", "unwell", "member-down", "member-up", "pool-down", "pool-up", "class-late", "class-in-time"]);

export function Pools({ model }) {
  const run = model.instances ?? [];
  const none = model.pools?.length === 0 && !run.length;
  return html`<h1 class="screen">${t("pools")}</h1><div class="body"><${Said} model=${model} />
    ${run.map((each) => html`<${RunPool} key=${each.name} model=${model} pool=${each} />`)}
    ${model.pools === null ? html`<p class="soft">${t("asking")}</p>` : model.pools.map((each, at) => html`<${Pool} key=${`${each.tag} ${at}`} model=${model} pool=${each} />`)}
    ${none ? html`<p>${t("no-pools")}</p>` : html`<${Events} model=${model} events=${model.events.filter(({ kind }) => TOLD.has(kind))} limit=${20} />`}</div>`;
}
