// The Backends screen: managed pools, and each load balancer's backends, rules and request classes.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { backendView } from "./backend-model.js";
import { Charts } from "./charts.js";
import { Command, Dialog, noBreak } from "./dialog.js";
import { ManagedPool } from "./instances.js";
import { Events } from "./events.js";
import { CommandResult } from "./overview.js";
import { useReport } from "./report.js";
import { shape } from "./shapes.js";
import { sh } from "./shell.js";
import { Labelled, Scrollable, tableHead } from "./table.js";
import { duration, t } from "./words.js";

const BALANCERS = new Set(["haproxy"]);
const SHAPES = { ok: "isp", failed: "osf", busy: "isu", idle: "osu", unknown: "unknown" };
const FORWARD_MODES = new Set(["proxy", "nat", "direct"]);
const POLL_INTERVAL_MS = 2000;

export const hasPools = ({ status, instances }) => instances?.length > 0 || status.hierarchies.some((hierarchy) => hierarchy.resources.some(({ kit }) => BALANCERS.has(kit)));

export function Drain({ model, member }) {
  const { report, error } = useReport(model, "/v1/pools", POLL_INTERVAL_MS);
  const emptied = (report ?? []).filter((pool) => pool.last_backend === member).map(({ nodes, owner }) => nodes[owner].pool);
  const submit = () => model.sendCommand("/v1/pools/drain", { member });
  return html`<${Dialog} model=${model} heading=${t("drain-it", { member })} confirm=${{ text: t("drain"), submit, disabled: !report && !error }} cancelLabel=${t("go-on")}>
    ${emptied.length > 0 && html`<p class="lead" role="alert">${shape("isu")} <b>${t("drain-last", { pools: emptied })}</b></p>`}
    ${error && html`<p class="lead">${shape("unknown")} ${t("drain-last-unknown")}</p>`}
    <p class="lead">${t("drain-means")}</p><h3>${t("as-command")}</h3><${Command} text=${sh`kage drain ${member}`} /><//>`;
}

function Member({ model, member, others }) {
  const { name } = member;
  const { tone, text, isDrained } = backendView(member);
  const end = () => model.sendCommand("/v1/pools/drain", { member: name, end: true });
  return html`<tr><th scope="row">${noBreak(name)}</th><td>${shape(SHAPES[tone])} ${text}${member.why && html`<br /><span lang="en">${member.why}</span>`}${others.map((other) => html`<br />${other.node}${t("colon")}${t(`member-${other.state}`)}`)}</td>
    <${Labelled} textId="weight">${member.weight_percent < 100 ? `${member.weight} × ${member.weight_percent} %` : member.weight}<//><${Labelled} textId="under-way">${member.under_way}${member.at_once > 0 && ` / ${member.at_once}`}<//><${Labelled} textId="answers-in">${member.total ? duration(member.answer_ms) : "–"}<//>
    ${model.canOperate && html`<td><div class="row"><button type="button" class="btn" key="drain" disabled=${isDrained} onClick=${() => model.set({ dialog: { Box: Drain, member: name } })}>${t("drain")}…<span class="vh"> ${name}</span></button>
      <button type="button" class="btn" key="end" disabled=${!isDrained} onClick=${end}>${t("end-drain")}<span class="vh"> ${name}</span></button></div></td>`}</tr>`;
}

function Rule({ model, name, on }) {
  const setRule = (enable) => () => model.sendCommand(`/v1/rules/${encodeURIComponent(name)}`, { on: enable });
  return html`<div class="leg"><span>${shape(on ? "isp" : "osu")} ${name}${t("colon")}${t(on ? "rule-on" : "rule-off")}</span>
    ${model.canOperate && [[true, "switch-on"], [false, "switch-off"]].map(([enable, textId]) => html`<button type="button" class="btn" key=${textId} disabled=${on === enable} onClick=${setRule(enable)}>${t(textId)}<span class="vh"> ${name}</span></button>`)}</div>`;
}

const optionalDuration = (ms) => (Number.isFinite(ms) ? duration(ms) : "–");
// The text of each column of the request classes, by the catalogue id of its title.
const CLASS_COLUMNS = {
  importance: (view) => view.importance ?? "–",
  goal: (view) => optionalDuration(view.goal_ms),
  requests: (view) => view.requests,
  refused: (view) => view.refused,
  "class-wait": (view) => optionalDuration(view.wait_ms),
  "class-service": (view) => optionalDuration(view.service_ms),
  "in-time": (view) => (view.lately_percent === null ? "–" : `${view.lately_percent} %`),
};
const RequestClass = ({ requestClass }) => html`<tr><th scope="row">${requestClass.name || t("no-class")}</th>
  ${Object.entries(CLASS_COLUMNS).map(([textId, text]) => html`<${Labelled} key=${textId} textId=${textId}>${text(requestClass)}<//>`)}</tr>`;

const GATEWAY_SHAPES = { serving: "isp", draining: "isu", excluded: "isu", down: "osf" };
const Gateways = ({ gateways }) => html`<${Scrollable} label=${t("gateways")}><table class="facts servers stacked">${tableHead(["gateway", "state", "connections"])}<tbody>
  ${Object.entries(gateways).map(([node, { state, why, connections }]) => html`<tr key=${node}><th scope="row">${noBreak(node)}</th>
    <td>${shape(GATEWAY_SHAPES[state] ?? "unknown")} ${t(state in GATEWAY_SHAPES ? `gateway-${state}` : "unknown")}${why && html`<br /><span lang="en">${why}</span>`}</td><${Labelled} textId="connections">${connections ?? "–"}<//></tr>`)}</tbody></table><//>`;

function Purge({ model, pool }) {
  const submit = () => model.sendCommand("/v1/pools/purge", { pool });
  return html`<${Dialog} model=${model} heading=${t("purge-it", { pool })} confirm=${{ text: t("purge"), submit }} cancelLabel=${t("go-on")}>
    <p class="lead">${t("purge-means")}</p><h3>${t("as-command")}</h3><${Command} text=${sh`kage cache purge ${pool}`} /><//>`;
}

const Cache = ({ model, view: { pool, cache_mib: size, cache_hits: hits, cache_lookups: lookups } }) => html`<div class="leg"><span>${t("cache-state", { size, hits, lookups })}</span>
  ${model.canOperate && html`<button type="button" class="btn" onClick=${() => model.set({ dialog: { Box: Purge, pool } })}>${t("purge")}…<span class="vh"> ${pool}</span></button>`}</div>`;

/** Render a pool as the owner's load balancer reports it. A node that reports another state for a backend is listed next to that backend. */
function Pool({ model, pool }) {
  const viewNode = pool.owner in pool.nodes ? pool.owner : Object.keys(pool.nodes)[0];
  const primaryView = pool.nodes[viewNode];
  const errors = Object.entries(pool.troubles).map(([node, why]) => html`<p class="remark" lang="en" key=${node}>${why.startsWith(`${node} `) ? why : `${node}: ${why}`}</p>`);
  if (!primaryView) return html`<section><h2>${pool.tag}</h2>${errors}</section>`;
  const others = (name) => Object.entries(pool.nodes).flatMap(([node, view]) => view.members.filter((member) => node !== viewNode && member.name === name && member.state !== primaryView.members.find((own) => own.name === name).state).map(({ state }) => ({ node, state })));
  const healthy = primaryView.members.filter(({ state }) => state === "up").length;
  return html`<section><h2>${primaryView.pool}</h2><p>${pool.owner ? t("served-by", { node: pool.owner }) : t("served-by-nobody")} ${t("servers-work", { n: healthy, all: primaryView.members.length, waiting: primaryView.waiting })} ${FORWARD_MODES.has(primaryView.forward) && t(`forward-${primaryView.forward}`)}</p>
    <${Scrollable} label=${primaryView.pool}><table class="facts servers stacked">${tableHead(["server", "state", "weight", "under-way", "answers-in", ...(model.canOperate ? ["drains"] : [])])}<tbody>
    ${primaryView.members.map((member) => html`<${Member} key=${member.name} model=${model} member=${member} others=${others(member.name)} />`)}</tbody></table><//>
    ${Object.keys(primaryView.gateways).length > 0 && html`<${Gateways} gateways=${primaryView.gateways} />`}
    ${primaryView.cache_mib > 0 && html`<${Cache} model=${model} view=${primaryView} />`}
    ${Object.entries(primaryView.rules).map(([name, on]) => html`<${Rule} key=${name} model=${model} name=${name} on=${on} />`)}
    ${primaryView.classes.length > 0 && html`<${Scrollable} label=${t("classes")}><table class="facts servers stacked">${tableHead(["class", ...Object.keys(CLASS_COLUMNS)])}<tbody>${primaryView.classes.map((requestClass) => html`<${RequestClass} key=${requestClass.name} requestClass=${requestClass} />`)}</tbody></table><//>`}
    ${errors}</section>`;
}

const POOL_EVENT_KINDS = new Set(["pool-changed", "pool-short", "worker-lost", "worker-back", "unwell", "member-down", "member-up", "pool-down", "pool-up", "class-late", "class-in-time", "members-excluded", "gateway-excluded", "conntrack-filling", "forwarding-unanswered", "certificate-rejected", "certificate-expiring"]);

export function Pools({ model }) {
  const managed = model.instances ?? [];
  const none = model.pools?.length === 0 && !managed.length;
  return html`<h1 class="screen">${t("pools")}</h1><div class="body"><${CommandResult} model=${model} />
    ${managed.map((pool) => html`<${ManagedPool} key=${pool.name} model=${model} pool=${pool} />`)}
    ${model.pools === null ? html`<p class="soft">${t("asking")}</p>` : model.pools.map((pool, index) => html`<${Pool} key=${`${pool.tag} ${index}`} model=${model} pool=${pool} />`)}
    <${Charts} model=${model} metrics=${["requests", "errors", "latency"]} />
    ${none ? html`<p>${t("no-pools")}</p>` : html`<${Events} model=${model} events=${model.events.filter(({ kind }) => POOL_EVENT_KINDS.has(kind))} limit=${20} />`}</div>`;
}
