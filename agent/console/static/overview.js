// The Overview screen: whether a hierarchy is in service and where, its recent history, and the recommended action.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { Timeline } from "./bars.js";
import { Command, noBreak } from "./dialog.js";
import { poolTone, problemItems, summary } from "./health.js";
import { Switchover, Stop } from "./plan.js";
import { SEVERITY_SHAPES, STATE_SHAPES, TONE_SHAPES, shape } from "./shapes.js";
import { outages, serviceSpans } from "./story.js";
import { Tasks, pendingTasks } from "./tasks.js";
import { clock, day, eventText, eventSummary, verdictText, duration, t } from "./words.js";

const DAY_S = 86400;
const STARTING = new Set(["restore", "recover"]);

export function reasons({ verdict }) {
  const text = verdict.why.map((reason) => verdictText("why", reason)).join(t("semicolon")).replace(/\.$/, ""); // An embedded error may end in a full stop.
  const startsWithName = Object.values(verdict.why[0]?.values ?? {}).flat().some((name) => text.startsWith(name)); // A leading name must not be capitalized.
  return text && t("sentence", { text: startsWithName ? text : text[0].toUpperCase() + text.slice(1) });
}

/** Return the buttons that carry out `advice`, as [catalogue id, API path, request body]. */
function adviceActions(model, hierarchy, advice) {
  const path = `/v1/hierarchies/${encodeURIComponent(hierarchy.name)}`;
  switch (advice.id) {
    case "answer": return [["yes", `${path}/confirm`, { take: true }], ["no", `${path}/confirm`, { take: false }]];
    case "take": return [["yes", `${path}/confirm`, { take: true }]];
    case "recover": return [["again", `/v1/resources/${encodeURIComponent(advice.values.tags[0])}/recover`, {}]];
    case "start": return [["start", `${path}/in-service`, { node: null, term: hierarchy.term }]];
    default: return [];
  }
}

function Advice({ model, hierarchy, tasks }) {
  const { tone } = hierarchy.verdict;
  const problems = problemItems(model.status, hierarchy, tasks);
  const advice = hierarchy.verdict.advice.filter(({ id }) => id !== "wait" || !problems.length);
  if (!problems.length && !advice.length) return tasks.length ? null : html`<p class="no-action">${t("nothing")}</p>`;
  if (!problems.length && advice.length === 1 && !advice[0].command) return html`<p class="no-action">${verdictText("advice", advice[0])}</p>`;
  return html`<ol>${advice.map((step) => html`<li key=${step.id + JSON.stringify(step.values)}>${verdictText("advice", step)}
    ${step.command && html`<${Command} text=${step.command} node=${step.node} />`}
    ${model.canOperate && adviceActions(model, hierarchy, step).map(([textId, target, body], index) => html`<button type="button" key=${textId} class="btn ${index || tone === "ok" ? "" : "main"}" onClick=${() => model.sendCommand(target, body)}>${t(textId)}</button> `)}</li>`)}${problems}</ol>`;
}

/** Show the response to the last command. */
export const CommandResult = ({ model }) => model.result && html`<p class="said" role="status">${model.result}</p>`;

function Verdict({ model, hierarchy }) {
  const { stale } = model;
  const { tone, title } = summary(model.status, hierarchy);
  const tasks = pendingTasks(model, hierarchy);
  const targets = stale || !model.canOperate ? [] : Object.entries(hierarchy.nodes).filter(([node, onNode]) => node !== hierarchy.owner && onNode.eligible && hierarchy.verdict.id === "in-service");
  const copySummary = () => navigator.clipboard?.writeText(`${title}${t("stop")}${reasons(hierarchy)} (${model.status.cluster}, ${clock(model.status.time)})`);
  return html`<section class="verdict" aria-labelledby="headline">
    <h1 id="headline">${shape(TONE_SHAPES[stale ? "unknown" : tone])}${stale ? t("silent") : noBreak(title)}</h1>
    <p class="why">${stale ? t("was", { ago: duration(model.live.silentMs()), title }) : reasons(hierarchy)}</p>
    <div class="actions">${targets.map(([node]) => html`<button type="button" class="btn" key=${node} onClick=${() => model.set({ dialog: { Box: Switchover, name: hierarchy.name, node } })}>${t("move", { node })}</button>`)}
      ${model.isAdmin && !stale && !hierarchy.held && html`<button type="button" class="btn" key="stop" onClick=${() => model.set({ dialog: { Box: Stop, name: hierarchy.name } })}>${t("stop-it")}</button>`}
      <button type="button" class="plain" onClick=${copySummary}>${t("summary")}</button></div>
    <${CommandResult} model=${model} /></section>
  <section class="todo" aria-labelledby="todo-h"><h2 id="todo-h">${t("todo")}</h2>
    ${stale ? html`<ol><li>${verdictText("advice", { id: "look" })}</li><li>${t("start-agent")}<${Command} text="systemctl status kagemusha" /></li></ol>` : html`<${Advice} model=${model} hierarchy=${hierarchy} tasks=${tasks} />${tasks.length > 0 && html`<${Tasks} model=${model} tasks=${tasks} />`}`}</section>`;
}

function ServiceHistory({ model, hierarchy }) {
  const end = model.stale ? model.status.time : model.live.now();
  const begin = end - DAY_S;
  const x = (time) => Math.max(0, Math.min(100, ((time - begin) / DAY_S) * 100));
  const spans = serviceSpans(model.events, hierarchy, begin, end);
  const downtimes = outages(spans, hierarchy, end);
  const downtimeMs = downtimes.reduce((sum, outage) => sum + (outage.to - outage.from) * 1000, 0);
  // The lanes show where the resources ran, and a load balancer keeps running without backends.
  const hadNoBackends = summary(model.status, hierarchy).tone === "down" || model.events.some(({ kind, time, tag }) => kind === "pool-down" && time > begin && hierarchy.resources.some((resource) => resource.tag === tag));
  const hours = [0, 6, 12, 18, 24].map((h) => html`<span key=${h} style=${{ left: `${(h / 24) * 100}%` }}>${h === 24 ? t("now") : clock(begin + h * 3600, false)}</span>`);
  return html`<section class="ran" aria-labelledby="ran-h">
    <div class="head"><h2 id="ran-h">${t("ran")}</h2><p class="soft">${downtimeMs ? t("without", { length: duration(downtimeMs) }) : spans.length < 2 && !hadNoBackends && t("unbroken")}</p></div>
    <p class="vh">${spans.map((span) => t("ran-on", { node: span.node, from: clock(span.from), to: clock(span.to) })).join(" ")}</p>
    ${Object.keys(hierarchy.nodes).map((node) => html`<span class="soft name" key=${`name ${node}`}>${node}</span><div class="lane" aria-hidden="true" key=${node}>
      ${spans.filter((span) => span.node === node).map((span) => html`<i class="on" style=${{ left: `min(${x(span.from)}%, 100% - 3px)`, width: `${x(span.to) - x(span.from)}%` }}></i>`)}
      ${downtimes.filter((outage) => outage.node === node).map((outage) => html`<i class="off" title=${duration((outage.to - outage.from) * 1000)} style=${{ left: `min(${x(outage.from)}%, 100% - 4px)`, width: `${x(outage.to) - x(outage.from)}%` }}></i>`)}</div>`)}
    <div class="axis" aria-hidden="true">${hours}</div></section>`;
}

function Cell({ onNode, stale }) {
  const state = onNode?.state ?? "unknown";
  const changing = onNode?.action && onNode.action !== "quick-check";
  const label = t(changing ? (STARTING.has(onNode.action) ? "starting" : "stopping") : state);
  return html`<span class="st">${shape(changing ? "busy" : STATE_SHAPES[state])}<span>${stale && state !== "unknown" ? t("was-state", { label }) : label}</span>${state !== "unknown" && html`<i>${state}</i>`}</span>`;
}

function role(status, hierarchy, node) {
  const standing = status.nodes.find((peer) => peer.name === node)?.standing ?? "never-heard";
  const onNode = hierarchy.nodes[node];
  if (["lost", "left", "never-heard"].includes(standing)) return ["unknown", standing];
  if (node === hierarchy.owner) return { running: ["isp", "runs"], starting: ["busy", "starts"], stopping: ["busy", "stops"] }[onNode.phase] ?? ["unknown", "owns"];
  return onNode.eligible ? ["osu", "fit"] : ["isu", "unfit"];
}

/** Return the depth of each resource in the dependency tree, by tag. */
function depths(resources) {
  const depthByTag = new Map();
  for (const resource of resources) {
    const own = depthByTag.get(resource.tag) ?? 0;
    depthByTag.set(resource.tag, own);
    for (const child of resource.depends_on) depthByTag.set(child, Math.max(depthByTag.get(child) ?? 0, own + 1));
  }
  return depthByTag;
}

function ResourceMatrix({ model, hierarchy }) {
  const { status, stale } = model;
  const nodes = Object.keys(hierarchy.nodes);
  const ownerClass = (node) => (node === hierarchy.owner && hierarchy.nodes[node].phase === "running" && !stale ? "owner" : "");
  const depthByTag = depths(hierarchy.resources);
  const paths = status.nodes.flatMap((node) => node.paths.map((path) => ({ ...path, node: node.name })));
  const several = status.nodes.filter((node) => node.paths.length).length > 1;
  return html`<section aria-labelledby="map-h"><div class="bar-head"><h2 id="map-h">${t("stands")}</h2><p class="soft">${t("term", { n: hierarchy.term })}</p></div>
  <div class="scroll"><table class="map"><thead><tr><td>${hierarchy.name}</td>${nodes.map((node) => {
    const [icon, roleId] = role(status, hierarchy, node);
    return html`<th scope="col" key=${node} class=${ownerClass(node)}><b>${node}</b><span class="soft">${shape(icon)} ${t(`role-${roleId}`)}</span></th>`;
  })}</tr></thead><tbody>
  ${hierarchy.resources.map((resource) => html`<tr key=${resource.tag}><th scope="row" class="tagcell" title=${resource.tag}>${depthByTag.get(resource.tag) > 0 && html`<span aria-hidden="true" class="deep-${Math.min(9, depthByTag.get(resource.tag))}">└ </span>`}${resource.tag}</th>
    ${nodes.map((node) => html`<td key=${node} class=${ownerClass(node)}><${Cell} onNode=${resource.nodes[node]} stale=${stale} /></td>`)}</tr>
    ${Object.entries(resource.nodes).filter(([, onNode]) => onNode.why).map(([node, onNode]) => html`<tr class="err" key=${`${resource.tag} ${node}`}><td></td><td colspan=${nodes.length}><p lang="en">${node}: ${onNode.why}</p></td></tr>`)}`)}
  </tbody><tbody><tr class="group"><th scope="rowgroup" colspan=${nodes.length + 1}>${t("paths")}</th></tr>
  ${paths.map((path) => html`<tr key=${path.node + path.name}><th scope="row">${several ? `${path.node} ` : ""}${path.name}</th><td colspan=${nodes.length}><span class="link ${path.state}"><b>${path.state === "up" ? t("path-up", { rtt: path.rtt_ms === null ? "–" : path.rtt_ms.toFixed(1), loss: Math.round(path.loss_percent ?? 0) }) : html`${shape("osf")} ${t("path-down")}`}</b></span></td></tr>`)}
  </tbody></table></div></section>`;
}

const subject = (event) => [event.hierarchy, event.tag, event.peer].filter(Boolean).join(" ");

export function Events({ model, events, limit }) {
  const shown = events.filter((event) => (event.severity !== "info" || !model.onlyProblems) && (model.screen === "history" || event.kind !== "action-finished")).slice(-limit).reverse();
  const now = model.live.now();
  return html`<section aria-labelledby="events-h"><div class="bar-head"><h2 id="events-h">${t("events")}</h2><button type="button" class="toggle" aria-pressed=${model.onlyProblems} onClick=${() => model.set({ onlyProblems: !model.onlyProblems })}>${t("trouble")}</button></div>
    ${shown.length ? html`<ol class="events">${shown.map((event) => html`<li key=${`${event.node} ${event.id}`} class=${now - event.time < 2 ? "new" : ""}><time datetime=${new Date(event.time * 1000).toISOString()}>${now - event.time < DAY_S ? clock(event.time) : day(event.time)}</time>
      <span>${SEVERITY_SHAPES[event.severity] && html`${shape(SEVERITY_SHAPES[event.severity])}<span class="vh">${t(event.severity)}</span>`}</span>
      <span><b>${eventSummary(event.kind)}</b> <span class="text" lang=${eventText(event).lang}>${event.node}: ${subject(event) && `${subject(event)}: `}${eventText(event).text}</span></span></li>`)}</ol>` : html`<p class="soft">${t("no-events")}</p>`}</section>`;
}

export function Overview({ model }) {
  const { hierarchies } = model.status;
  const hierarchy = hierarchies.find((candidate) => candidate.name === model.service) ?? hierarchies[0];
  if (!hierarchy) return html`<h1>${t("no-hierarchies")}</h1><section class="todo"><ol>${problemItems(model.status, null, [])}</ol></section>`;
  const last = model.timelines.find((timeline) => timeline.hierarchy === hierarchy.name);
  const pools = model.instances ?? [];
  return html`${hierarchies.length + pools.length > 1 && html`<div class="rail" role="group" aria-label=${t("services")}>${hierarchies.map((item) => html`<button type="button" key=${item.name} aria-pressed=${item === hierarchy} onClick=${() => model.set({ service: item.name })}>${shape(model.stale ? "unknown" : TONE_SHAPES[summary(model.status, item).tone])}<b>${item.name}</b><span class="soft">${item.owner ?? ""}</span></button>`)}
    ${pools.map((pool) => html`<a key=${`pool ${pool.name}`} href="#/pools">${shape(model.stale ? "unknown" : TONE_SHAPES[poolTone(model.status, pool)])}<b>${pool.name}</b><span class="soft">${pool.instances.filter(({ state }) => state === "up").length}</span></a>`)}</div>`}
    <div class="pair"><${Verdict} model=${model} hierarchy=${hierarchy} /></div>
    <${ServiceHistory} model=${model} hierarchy=${hierarchy} />
    <div class="pair body"><div><${ResourceMatrix} model=${model} hierarchy=${hierarchy} /></div>
    <div class="right">${last && html`<${Timeline} timeline=${last} />`}<${Events} model=${model} events=${model.events} limit=${9} /></div></div>`;
}
