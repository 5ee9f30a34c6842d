// The Overview screen: whether a hierarchy is in service and where, its recent history, and the recommended action.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { Advice, Remedy } from "./advice.js";
import { Timeline } from "./bars.js";
import { capitalize, causeText, consequenceTexts, isExplained, leadingCause, otherReasons } from "./causes.js";
import { noBreak, withCode } from "./dialog.js";
import { Events } from "./events.js";
import { freshnessText } from "./freshness.js";
import { causeStartTime, causeTone, headlineProblem, pathState, poolTone, summary } from "./health.js";
import { legViews } from "./mirror-model.js";
import { Switchover, Stop } from "./plan.js";
import { ResourceButton } from "./resource.js";
import { PATH_SHAPES, STATE_SHAPES, TONE_SHAPES, shape } from "./shapes.js";
import { spaceFacts } from "./space.js";
import { Strip, recentHistory } from "./strip.js";
import { clock, duration, moment, t, verdictText } from "./words.js";

const MAX_ERRORS = 2; // The resource table shows all errors.
const STARTING = new Set(["restore", "recover"]);
const LONG_HEADLINE = 130; // In characters. A longer headline is set in smaller type.

/** Return the reasons of a verdict as one sentence, or "". */
function reasons(why) {
  const text = why.map((reason) => verdictText("why", reason)).join(t("semicolon")).replace(/\.$/, ""); // An embedded error may end in a full stop.
  return text && t("sentence", { text: capitalize(text, why[0]) });
}

/** Return the sentences beneath a cause: the state of the hierarchy unless the headline has it, the consequences, and the remaining reasons. */
function consequences(status, hierarchy, entry) {
  const isOwn = entry.services.includes(hierarchy?.name);
  const hasState = !hierarchy || (isOwn && (entry.state === "down" || entry.effect?.values.owner || [entry.effect, entry.cause].some((statement) => statement?.section === "headline")));
  const state = !hasState && t("sentence", { text: summary(status, hierarchy).title });
  return [...new Set([state, ...consequenceTexts(entry), hierarchy && reasons(otherReasons(status, hierarchy))])].filter(Boolean);
}

/** Show the response to the last command. */
export const CommandResult = ({ model }) => model.result && html`<p class="said" role="status">${withCode(model.result)}</p>`;

/** Return the errors of the failed resources, dependencies first, or the error of the problem that causes an outage. An error that repeats a cause is left out. */
function errors(status, hierarchy) {
  const failed = [...hierarchy.resources].reverse().filter(({ tag }) => !isExplained(status, "tags", tag)).flatMap(({ tag, nodes }) => Object.entries(nodes)
    .filter(([, { state, why }]) => state === "OSF" && why).map(([node, { why }]) => `${t("on-node", { tag, node })}${t("colon")}${why}`));
  return [!leadingCause(status, hierarchy) && headlineProblem(status, hierarchy)?.values.error, ...failed].filter(Boolean).slice(0, MAX_ERRORS);
}

/** Return a text for each client path that has a fault, and one for each unverified address and each local port. */
function clientPathTexts(status, { client_paths: paths = [] }) {
  const unverified = paths.filter(({ state, is_local: isLocal }) => state === "unverified" && !isLocal);
  return [
    ...paths.filter(({ tag, state }) => ["failed", "unknown"].includes(state) && !isExplained(status, "tags", tag)).map(({ node, address, why }) => `${node} → ${address}${t("colon")}${why}`),
    ...new Set(unverified.map(({ address }) => t("client-path-unverified", { address, nodes: unverified.filter((path) => path.address === address).map(({ node }) => node) }))),
    ...new Set(paths.filter((path) => path.is_local).map(({ tag, address }) => t("client-path-local", { tag, port: address.split(":").at(-1) }))),
  ];
}

function quorumText({ quorum: mode, health }) {
  if (mode === "none") return t("quorum-none");
  const quorum = health?.quorum;
  return quorum && (quorum.reachable >= quorum.needed ? t("quorum-held", quorum) : html`${shape("osf")} <b>${t("quorum-lost", quorum)}</b>`);
}

/** Describe when a standby last served clients, and what has changed on it since. */
function servedText(node, { served_time: served, since_time: since, changes, changed_files: files }, now) {
  if (!served) return since ? t("served-not-since", { node, time: moment(since, now) }) : t("served-never", { node });
  const names = { kernel: t("changed-kernel"), packages: t("changed-packages"), configuration: t("changed-configuration"), files: t("changed-files", { files: [...new Set(files)] }) };
  const values = { node, time: moment(served, now, false), changes: changes.map((change) => names[change] ?? change) };
  return changes.length ? t("served-changed", values) : t("served-last", values);
}

/** Return the rows about one hierarchy, as [catalogue id, value]. */
function serviceFacts(model, hierarchy, history) {
  const isDown = model.status.health?.services[hierarchy.name] === "down" || !["ok", "warning"].includes(hierarchy.verdict.tone);
  const since = isDown && history.downtimes.find(({ open }) => open)?.from;
  // A replica in the in-sync set often waits for a moment, which needs no attention.
  const needsAttention = ({ leg, state }) => state === "warning" || state === "unknown" || (state !== "ok" && !hierarchy.in_sync.includes(leg.node));
  const legs = (model.mirrors ?? []).filter((mirror) => mirror.hierarchy === hierarchy.name)
    .flatMap((mirror) => legViews(model, mirror).filter(needsAttention).map(({ leg, text }) => `${t("on-node", { tag: mirror.tag, node: leg.node })}${t("colon")}${text}`));
  return [
    ["fact-down", since && t("fact-down-for", { time: moment(since, history.end), length: duration((history.end - since) * 1000) })],
    ...(isDown || (hierarchy.verdict.headline ?? hierarchy.verdict).id === "damaged" ? errors(model.status, hierarchy) : []).map((error) => ["fact-error", error]),
    ...legs.map((leg) => ["fact-resync", leg]),
    ["fact-address", hierarchy.addresses?.join(t("comma"))],
    ...clientPathTexts(model.status, hierarchy).map((text) => ["fact-client-path", text]),
    ...Object.entries(hierarchy.nodes).map(([node, { service }]) => ["fact-standby", service && servedText(node, service, history.end)]),
    ...spaceFacts(model.status, hierarchy),
  ];
}

/** Render those of `rows` that have a value, and the quorum. */
const Facts = ({ status, rows = [] }) => html`<dl>${[...rows, ["fact-quorum", quorumText(status)]].filter(([, value]) => value).map(([textId, value]) => html`<dt>${t(textId)}</dt><dd>${typeof value === "string" ? withCode(value) : value}</dd>`)}</dl>`;

/** Render a fault as the headline, with its remedy and its consequences beneath it. `hierarchy` may be undefined. */
function Fault({ model, hierarchy, entry }) {
  const { status } = model;
  const text = causeText(entry);
  const since = causeStartTime(status, entry);
  const sentences = consequences(status, hierarchy, entry);
  return html`<div class="fault"><h1 id="headline" class=${text.length > LONG_HEADLINE ? "long" : ""}>${shape(TONE_SHAPES[causeTone(status, entry)])}${noBreak(text)}</h1>
    <${Remedy} model=${model} hierarchy=${hierarchy} entry=${entry} /><${CommandResult} model=${model} />
    ${entry.output && html`<pre class="evidence" lang="en">${entry.output}</pre>`}
    <ul class="why">${sentences.map((sentence) => html`<li key=${sentence}>${noBreak(sentence)}</li>`)}${since && html`<li>${t("sentence", { text: capitalize(t("since", { time: moment(since, model.live.now()) })) })}</li>`}</ul></div>`;
}

function Verdict({ model, hierarchy, history, lead }) {
  const { stale } = model;
  const { tone, title } = summary(model.status, hierarchy);
  const why = reasons(hierarchy.verdict.why);
  const isDown = tone === "down"; // During an outage, no button may compete with the advised action.
  const targets = stale || !model.canOperate ? [] : Object.entries(hierarchy.nodes).filter(([node, onNode]) => node !== hierarchy.owner && onNode.eligible && hierarchy.verdict.id === "in-service");
  const canStop = model.isAdmin && !stale && !hierarchy.held; // That button must never take the place of the one for a switchover.
  const copySummary = () => navigator.clipboard?.writeText(`${freshnessText(model).replace(/.+/, "$&\n")}${lead ? causeText(lead) : title}${t("stop")}${lead ? consequences(model.status, hierarchy, lead).join(" ") : why} (${model.status.cluster}, ${clock(model.status.time)})`);
  return html`<section class="verdict" aria-labelledby="headline">
    ${lead ? html`<${Fault} model=${model} hierarchy=${hierarchy} entry=${lead} />` : html`<h1 id="headline">${shape(TONE_SHAPES[stale ? "unknown" : tone])}${stale ? t("silent") : noBreak(title)}</h1>
    <p class="why">${stale ? t("was", { ago: duration(model.live.silentMs()), title }) : noBreak(why)}</p>`}
    ${!stale && html`<${Facts} status=${model.status} rows=${serviceFacts(model, hierarchy, history)} />`}
    <div class="actions">${targets.map(([node]) => html`<button type="button" class="btn" key=${node} onClick=${() => model.set({ dialog: { Box: Switchover, name: hierarchy.name, node } })}>${t("move", { node })}</button>`)}
      ${canStop && !isDown && !targets.length && Object.keys(hierarchy.nodes).length > 1 && html`<button type="button" class="btn" key="no-target" disabled>${t("move-nowhere")}</button>`}
      <button type="button" class="plain" key="summary" onClick=${copySummary}>${t("summary")}</button>
      ${canStop && html`<button type="button" class="${isDown ? "plain" : "btn"} last" key="stop" onClick=${() => model.set({ dialog: { Box: Stop, name: hierarchy.name } })}>${t("stop-it")}</button>`}</div>
    ${!lead && html`<${CommandResult} model=${model} />`}</section>`;
}

function Cell({ onNode, stale }) {
  const state = onNode?.state ?? "unknown";
  const changing = onNode?.action && onNode.action !== "quick-check";
  const label = t(changing ? (STARTING.has(onNode.action) ? "starting" : "stopping") : state);
  return html`<span class="st">${shape(changing ? "busy" : STATE_SHAPES[state])}<span>${stale && state !== "unknown" ? t("was-state", { label }) : label}</span>${state !== "unknown" && html`<i>${state}</i>`}</span>`;
}

/** Render the error of a resource on one node. It is folded if a cause has already said what it means. */
function ResourceError({ onNode, isFolded }) {
  const text = html`<p lang="en" class=${onNode.state === "OSF" ? "" : "doubt"}>${onNode.why}</p>`;
  return isFolded ? html`<details><summary>${t("fact-error")}</summary>${text}</details>` : text;
}

function role(status, hierarchy, node) {
  const standing = status.nodes.find((peer) => peer.name === node)?.standing ?? "never-heard";
  const onNode = hierarchy.nodes[node];
  if (["lost", "left", "never-heard"].includes(standing)) return [{ lost: "osf", left: "isu" }[standing] ?? "unknown", standing];
  const hasFailed = onNode.phase === "starting" && hierarchy.resources.some(({ nodes }) => nodes[node]?.state === "OSF"); // The phase outlasts a failed start.
  if (node === hierarchy.owner && hasFailed) return ["osf", "failed"];
  if (node === hierarchy.owner) return { running: ["isp", "runs"], starting: ["busy", "starts"], stopping: ["busy", "stops"] }[onNode.phase] ?? ["unknown", "owns"];
  return onNode.eligible ? ["osu", hierarchy.owner ? "fit" : "idle"] : ["isu", "unfit"];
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
  const paths = status.nodes.flatMap((node) => node.paths.map((path) => ({ ...path, node: node.name, state: pathState(node, path) })));
  const several = status.nodes.filter((node) => node.paths.length).length > 1;
  return html`<section aria-labelledby="map-h"><div class="bar-head"><h2 id="map-h">${t("stands")}</h2><p class="soft">${t("term", { n: hierarchy.term })}</p></div>
  <div class="scroll"><table class="map"><thead><tr><td>${hierarchy.name}</td>${nodes.map((node) => {
    const [icon, roleId] = role(status, hierarchy, node);
    return html`<th scope="col" key=${node} class=${ownerClass(node)}><b>${node}</b><span class="soft">${shape(icon)} ${t(`role-${roleId}`)}</span></th>`;
  })}</tr></thead><tbody>
  ${hierarchy.resources.map((resource) => html`<tr key=${resource.tag}><th scope="row" class="tagcell" title=${resource.tag}>${depthByTag.get(resource.tag) > 0 && html`<span aria-hidden="true" class="deep-${Math.min(9, depthByTag.get(resource.tag))}">└ </span>`}<${ResourceButton} model=${model} tag=${resource.tag} /></th>
    ${nodes.map((node) => html`<td key=${node} class=${ownerClass(node)}><${Cell} onNode=${resource.nodes[node]} stale=${stale} /></td>`)}</tr>
    ${nodes.some((node) => resource.nodes[node]?.why) && html`<tr class="err" key=${`${resource.tag} errors`}><td></td>${nodes.map((node) => html`<td key=${node} class=${ownerClass(node)}>${resource.nodes[node]?.why && html`<${ResourceError} onNode=${resource.nodes[node]} isFolded=${isExplained(status, "tags", resource.tag)} />`}</td>`)}</tr>`}`)}
  </tbody><tbody><tr class="group"><th scope="rowgroup" colspan=${nodes.length + 1}>${t("paths")}</th></tr>
  ${paths.map((path) => html`<tr key=${path.node + path.name}><th scope="row">${several ? `${path.node} ` : ""}${path.name}</th><td colspan=${nodes.length}><span class="link ${path.state}"><b>${path.state === "up" ? t("path-up", { rtt: path.rtt_ms === null ? "–" : path.rtt_ms.toFixed(1), loss: Math.round(path.loss_percent ?? 0) }) : html`${shape(PATH_SHAPES[path.state])} ${t(`path-is-${path.state}`)}`}</b></span></td></tr>`)}
  </tbody></table></div></section>`;
}

export function Overview({ model }) {
  const { hierarchies } = model.status;
  const hierarchy = hierarchies.find((candidate) => candidate.name === model.service) ?? hierarchies[0];
  const lead = model.stale ? undefined : leadingCause(model.status, hierarchy);
  const layout = lead ? "explained" : "pair";
  if (!hierarchy) return html`<div class=${layout}><section class="verdict">${lead ? html`<${Fault} model=${model} entry=${lead} />` : html`<h1 id="headline">${t(model.stale ? "silent" : "no-hierarchies")}</h1>`}${!model.stale && html`<${Facts} status=${model.status} rows=${spaceFacts(model.status)} />`}
    ${model.isAdmin && html`<p class="actions"><a href="#/applications">${t("protect")}</a> <a href="#/configuration">${t("start-building")}</a></p>`}</section><${Advice} model=${model} /></div>`;
  const history = recentHistory(model, hierarchy);
  const { period } = history;
  const last = model.timelines.find((timeline) => timeline.hierarchy === hierarchy.name && (!period || (period.from <= timeline.start_time && timeline.start_time <= period.to)));
  const pools = model.instances ?? [];
  return html`${hierarchies.length + pools.length > 1 && html`<div class="rail" role="group" aria-label=${t("services")}>${hierarchies.map((item) => html`<button type="button" key=${item.name} aria-pressed=${item === hierarchy} onClick=${() => model.showService(item.name)}>${shape(model.stale ? "unknown" : TONE_SHAPES[summary(model.status, item).tone])}<b>${item.name}</b><span class="soft">${item.owner ?? ""}</span></button>`)}
    ${pools.map((pool) => html`<a key=${`pool ${pool.name}`} href="#/pools">${shape(model.stale ? "unknown" : TONE_SHAPES[poolTone(model.status, pool)])}<b>${pool.name}</b><span class="soft">${pool.instances.filter(({ state }) => state === "up").length}</span></a>`)}</div>`}
    <div class=${layout}><${Verdict} model=${model} hierarchy=${hierarchy} history=${history} lead=${lead} /><${Advice} model=${model} hierarchy=${hierarchy} /></div>
    <${Strip} model=${model} hierarchy=${hierarchy} history=${history} />
    <div class="pair body"><div><${ResourceMatrix} model=${model} hierarchy=${hierarchy} /></div>
    <div class="right">${last && html`<${Timeline} timeline=${last} />`}<${Events} model=${model} events=${model.events} limit=${period ? 30 : 9} period=${period} isBrief=${Boolean(lead) && !period} /></div></div>`;
}
