// The first screen: is it up, where, what happened, what now.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { Move } from "./bars.js";
import { Command, whole } from "./dialog.js";
import { tone as poolTone } from "./instances.js";
import { Plan, Stop } from "./plan.js";
import { OF_SEVERITY, OF_STATE, OF_TONE, shape } from "./shapes.js";
import { gaps, whereItRan } from "./story.js";
import { Tasks, open } from "./tasks.js";
import { clock, day, eventText, happened, say, span, t } from "./words.js";

const DAY_S = 86400;
const STARTING = new Set(["restore", "recover"]);

export const title = (hierarchy) => t("is", { name: hierarchy.name, what: say("headline", hierarchy.verdict) });
export function reasons({ verdict }) {
  const text = verdict.why.map((each) => say("why", each)).join(t("semicolon"));
  const begins = Object.values(verdict.why[0]?.values ?? {}).flat().some((name) => text.startsWith(name)); // a name stays as it is
  return text && t("sentence", { text: begins ? text : text[0].toUpperCase() + text.slice(1) });
}

/** What an operator can do with a click, of what is advised. */
function act(model, hierarchy, advice) {
  const path = `/v1/hierarchies/${encodeURIComponent(hierarchy.name)}`;
  switch (advice.id) {
    case "answer": return [["yes", `${path}/confirm`, { take: true }], ["no", `${path}/confirm`, { take: false }]];
    case "take": return [["yes", `${path}/confirm`, { take: true }]];
    case "recover": return [["again", `/v1/resources/${encodeURIComponent(advice.values.tags[0])}/recover`, {}]];
    case "start": return [["start", `${path}/in-service`, { node: null, term: hierarchy.term }]];
    default: return [];
  }
}

function Advice({ model, hierarchy, others }) {
  const { advice, tone } = hierarchy.verdict;
  if (!advice.length) return others.length ? null : html`<p class="calm">${t("nothing")}</p>`;
  if (advice.length === 1 && !advice[0].command) return html`<p class="calm">${say("advice", advice[0])}</p>`;
  return html`<ol>${advice.map((each) => html`<li key=${each.id + JSON.stringify(each.values)}>${say("advice", each)}
    ${each.command && html`<${Command} text=${each.command} node=${each.node} />`}
    ${model.mayAct && act(model, hierarchy, each).map(([word, target, body], at) => html`<button type="button" key=${word} class="btn ${at || tone === "ok" ? "" : "main"}" onClick=${() => model.order(target, body)}>${t(word)}</button> `)}</li>`)}</ol>`;
}

/** What became of what was asked. */
export const Said = ({ model }) => model.said && html`<p class="said" role="status">${model.said}</p>`;

function Verdict({ model, hierarchy }) {
  const { stale } = model;
  const tone = stale ? "unknown" : hierarchy.verdict.tone;
  const tasks = open(model, hierarchy);
  const targets = stale || !model.mayAct ? [] : Object.entries(hierarchy.nodes).filter(([node, on]) => node !== hierarchy.owner && on.eligible && hierarchy.verdict.id === "in-service");
  const summary = () => navigator.clipboard?.writeText(`${title(hierarchy)}${t("stop")}${reasons(hierarchy)} (${model.status.cluster}, ${clock(model.status.time)})`);
  return html`<section class="verdict" aria-labelledby="headline">
    <h1 id="headline">${shape(OF_TONE[tone])}${stale ? t("silent") : whole(title(hierarchy))}</h1>
    <p class="why">${stale ? t("was", { ago: span(model.live.silentMs()), title: title(hierarchy) }) : reasons(hierarchy)}</p>
    <div class="acts">${targets.map(([node]) => html`<button type="button" class="btn" key=${node} onClick=${() => model.set({ dialog: { Box: Plan, name: hierarchy.name, node } })}>${t("move", { node })}</button>`)}
      ${model.mayStop && !stale && !hierarchy.held && html`<button type="button" class="btn" key="stop" onClick=${() => model.set({ dialog: { Box: Stop, name: hierarchy.name } })}>${t("stop-it")}</button>`}
      <button type="button" class="plain" onClick=${summary}>${t("summary")}</button></div>
    <${Said} model=${model} /></section>
  <section class="todo" aria-labelledby="todo-h"><h2 id="todo-h">${t("todo")}</h2>
    ${stale ? html`<ol><li>${say("advice", { id: "look" })}</li><li>${t("start-agent")}<${Command} text="systemctl status kagemusha" /></li></ol>` : html`<${Advice} model=${model} hierarchy=${hierarchy} others=${tasks} />${tasks.length > 0 && html`<${Tasks} model=${model} tasks=${tasks} />`}`}</section>`;
}

function Ran({ model, hierarchy }) {
  const end = model.stale ? model.status.time : model.live.now();
  const begin = end - DAY_S;
  const x = (at) => Math.max(0, Math.min(100, ((at - begin) / DAY_S) * 100));
  const spans = whereItRan(model.events, hierarchy, begin, end);
  const without = gaps(spans, hierarchy, end);
  const lost = without.reduce((sum, each) => sum + (each.to - each.from) * 1000, 0);
  const hours = [0, 6, 12, 18, 24].map((h) => html`<span key=${h} style=${{ left: `${(h / 24) * 100}%` }}>${h === 24 ? t("now") : clock(begin + h * 3600, false)}</span>`);
  return html`<section class="ran" aria-labelledby="ran-h">
    <div class="head"><h2 id="ran-h">${t("ran")}</h2><p class="soft">${lost ? t("without", { length: span(lost) }) : spans.length < 2 && t("unbroken")}</p></div>
    <p class="vh">${spans.map((each) => t("ran-on", { node: each.node, from: clock(each.from), to: clock(each.to) })).join(" ")}</p>
    ${Object.keys(hierarchy.nodes).map((node) => html`<span class="soft name" key=${`name ${node}`}>${node}</span><div class="lane" aria-hidden="true" key=${node}>
      ${spans.filter((each) => each.node === node).map((each) => html`<i class="on" style=${{ left: `min(${x(each.from)}%, 100% - 3px)`, width: `${x(each.to) - x(each.from)}%` }}></i>`)}
      ${without.filter((each) => each.node === node).map((each) => html`<i class="off" title=${span((each.to - each.from) * 1000)} style=${{ left: `min(${x(each.from)}%, 100% - 4px)`, width: `${x(each.to) - x(each.from)}%` }}></i>`)}</div>`)}
    <div class="axis" aria-hidden="true">${hours}</div></section>`;
}

function Cell({ on, stale }) {
  const state = on?.state ?? "unknown";
  const changing = on?.action && on.action !== "quick-check";
  const word = t(changing ? (STARTING.has(on.action) ? "starting" : "stopping") : state);
  return html`<span class="st">${shape(changing ? "busy" : OF_STATE[state])}<span>${stale && state !== "unknown" ? t("was-state", { word }) : word}</span>${state !== "unknown" && html`<i>${state}</i>`}</span>`;
}

function role(status, hierarchy, node) {
  const standing = status.nodes.find((each) => each.name === node)?.standing ?? "never-heard";
  const on = hierarchy.nodes[node];
  if (["lost", "left", "never-heard"].includes(standing)) return ["unknown", standing];
  if (node === hierarchy.owner) return { running: ["isp", "runs"], starting: ["busy", "starts"], stopping: ["busy", "stops"] }[on.phase] ?? ["unknown", "owns"];
  return on.eligible ? ["osu", "fit"] : ["isu", "unfit"];
}

/** How deep each resource stands in the tree. */
function depths(resources) {
  const deep = new Map();
  for (const each of resources) {
    const own = deep.get(each.tag) ?? 0;
    deep.set(each.tag, own);
    for (const child of each.depends_on) deep.set(child, Math.max(deep.get(child) ?? 0, own + 1));
  }
  return deep;
}

function Stands({ model, hierarchy }) {
  const { status, stale } = model;
  const nodes = Object.keys(hierarchy.nodes);
  const here = (node) => (node === hierarchy.owner && hierarchy.nodes[node].phase === "running" && !stale ? "here" : "");
  const deep = depths(hierarchy.resources);
  const paths = status.nodes.flatMap((node) => node.paths.map((path) => ({ ...path, node: node.name })));
  const several = status.nodes.filter((node) => node.paths.length).length > 1;
  return html`<section aria-labelledby="map-h"><div class="bar-head"><h2 id="map-h">${t("stands")}</h2><p class="soft">${t("term", { n: hierarchy.term })}</p></div>
  <div class="scroll"><table class="map"><thead><tr><td>${hierarchy.name}</td>${nodes.map((node) => {
    const [icon, word] = role(status, hierarchy, node);
    return html`<th scope="col" key=${node} class=${here(node)}><b>${node}</b><span class="soft">${shape(icon)} ${t(`role-${word}`)}</span></th>`;
  })}</tr></thead><tbody>
  ${hierarchy.resources.map((each) => html`<tr key=${each.tag}><th scope="row" class="tagcell" title=${each.tag}>${deep.get(each.tag) > 0 && html`<span aria-hidden="true" class="deep-${Math.min(9, deep.get(each.tag))}">└ </span>`}${each.tag}</th>
    ${nodes.map((node) => html`<td key=${node} class=${here(node)}><${Cell} on=${each.nodes[node]} stale=${stale} /></td>`)}</tr>
    ${Object.entries(each.nodes).filter(([, on]) => on.why).map(([node, on]) => html`<tr class="err" key=${`${each.tag} ${node}`}><td></td><td colspan=${nodes.length}><p lang="en">${node}: ${on.why}</p></td></tr>`)}`)}
  </tbody><tbody><tr class="group"><th scope="rowgroup" colspan=${nodes.length + 1}>${t("paths")}</th></tr>
  ${paths.map((path) => html`<tr key=${path.node + path.name}><th scope="row">${several ? `${path.node} ` : ""}${path.name}</th><td colspan=${nodes.length}><span class="link ${path.state}"><b>${path.state === "up" ? t("path-up", { rtt: path.rtt_ms === null ? "–" : path.rtt_ms.toFixed(1), loss: Math.round(path.loss_percent ?? 0) }) : html`${shape("osf")} ${t("path-down")}`}</b></span></td></tr>`)}
  </tbody></table></div></section>`;
}

const subject = (each) => [each.hierarchy, each.tag, each.peer].filter(Boolean).join(" ");

export function Events({ model, events, limit }) {
  const shown = events.filter((each) => (each.severity !== "info" || !model.onlyTrouble) && (model.screen === "history" || each.kind !== "action-finished")).slice(-limit).reverse();
  const now = model.live.now();
  return html`<section aria-labelledby="events-h"><div class="bar-head"><h2 id="events-h">${t("events")}</h2><button type="button" class="toggle" aria-pressed=${model.onlyTrouble} onClick=${() => model.set({ onlyTrouble: !model.onlyTrouble })}>${t("trouble")}</button></div>
    ${shown.length ? html`<ol class="events">${shown.map((each) => html`<li key=${`${each.node} ${each.id}`} class=${now - each.time < 2 ? "new" : ""}><time datetime=${new Date(each.time * 1000).toISOString()}>${now - each.time < DAY_S ? clock(each.time) : day(each.time)}</time>
      <span>${OF_SEVERITY[each.severity] && html`${shape(OF_SEVERITY[each.severity])}<span class="vh">${t(each.severity)}</span>`}</span>
      <span><b>${happened(each.kind)}</b> <span class="text" lang=${eventText(each).lang}>${each.node}: ${subject(each) && `${subject(each)}: `}${eventText(each).text}</span></span></li>`)}</ol>` : html`<p class="soft">${t("no-events")}</p>`}</section>`;
}

export function Overview({ model }) {
  const { hierarchies } = model.status;
  const hierarchy = hierarchies.find((each) => each.name === model.service) ?? hierarchies[0];
  if (!hierarchy) return html`<h1>${t("no-hierarchies")}</h1>`;
  const last = model.timelines.find((each) => each.hierarchy === hierarchy.name);
  const pools = model.instances ?? [];
  return html`${hierarchies.length + pools.length > 1 && html`<div class="rail" role="group" aria-label=${t("services")}>${hierarchies.map((each) => html`<button type="button" key=${each.name} aria-pressed=${each === hierarchy} onClick=${() => model.set({ service: each.name })}>${shape(model.stale ? "unknown" : OF_TONE[each.verdict.tone])}<b>${each.name}</b><span class="soft">${each.owner ?? ""}</span></button>`)}
    ${pools.map((each) => html`<a key=${`pool ${each.name}`} href="#/pools">${shape(model.stale ? "unknown" : OF_TONE[poolTone(each)])}<b>${each.name}</b><span class="soft">${each.instances.filter(({ state }) => state === "up").length}</span></a>`)}</div>`}
    <div class="pair"><${Verdict} model=${model} hierarchy=${hierarchy} /></div>
    <${Ran} model=${model} hierarchy=${hierarchy} />
    <div class="pair body"><div><${Stands} model=${model} hierarchy=${hierarchy} /></div>
    <div class="right">${last && html`<${Move} timeline=${last} />`}<${Events} model=${model} events=${model.events} limit=${9} /></div></div>`;
}
