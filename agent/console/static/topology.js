// The Topology screen. topology-model.js decides the states; this file lays them out.
//
// Nodes are rows, grouped by zone, and each comm path is a bus with one tap per node, so the drawing grows linearly with the
// number of nodes. Wires run only in the gutters beside the nodes. Every wire is also stated in its element's text.
import { html, useEffect, useLayoutEffect, useRef, useState } from "./vendor/htm-preact-3.1.1.js";
import { Command, Dialog, noBreak } from "./dialog.js";
import { ConfirmCommand, instanceCommand } from "./instances.js";
import { Maintenance } from "./maintenance.js";
import { CommandResult } from "./overview.js";
import { NodeLoss, Switchover } from "./plan.js";
import { Drain } from "./pools.js";
import { Pause } from "./screens.js";
import { shape } from "./shapes.js";
import { buildTopology } from "./topology-model.js";
import { duration, t } from "./words.js";

const SHAPES = { ok: "isp", idle: "osu", busy: "busy", warning: "isu", failed: "osf", unknown: "unknown" };
const POLL_INTERVAL_MS = 3000;
const MAX_REPORT_AGE_MS = 15000;
const MAX_FAULTS = 4; // Beyond this number, only the services that are down or unknown are listed.
const MAX_CHILDREN = 8; // Beyond this number, only the children that are not healthy are drawn until the user expands the list.
const DENSE_FROM_NODES = 7;

/** Poll the reports that the status lacks, and poll at once after a command, or when a node or an owner changes. */
function usePolling(model) {
  const { status } = model;
  const resources = status.hierarchies.flatMap((hierarchy) => hierarchy.resources);
  const needed = { topology: true, pools: resources.some(({ kit }) => kit === "haproxy"), instances: status.pools?.length };
  const names = Object.keys(needed).filter((name) => needed[name]);
  const changes = JSON.stringify([names, model.commandsEnded, status.node, status.nodes.map(({ standing, comm }) => [standing, comm]), status.hierarchies.map(({ owner, verdict }) => [owner, verdict.id])]);
  useEffect(() => {
    let isActive = true;
    names.forEach(async (name) => {
      while (isActive) {
        if (!model.stale && !document.hidden) {
          const { report } = await model.live.poll(`/v1/${name}`, POLL_INTERVAL_MS);
          if (!isActive) return;
          if (report) model.topologyReports[name] = { report, at: performance.now() };
          model.set({});
        }
        await new Promise((done) => setTimeout(done, POLL_INTERVAL_MS));
      }
    });
    return () => { isActive = false; };
  }, [changes]);
}

/** Build the topology from the current reports. A report that has not been refreshed is no longer evidence. */
function currentTopology({ status, stale, mirrors, mirrorsOutdated, topologyReports }) {
  const recent = Object.entries(topologyReports).filter(([, { at }]) => stale || performance.now() - at < MAX_REPORT_AGE_MS);
  return buildTopology({ status, stale, mirrors, mirrorsOutdated, ...Object.fromEntries(recent.map(([name, { report }]) => [name, report])) });
}

/** Return the label of an action's button, and the function that runs the action. */
function actionButton(model, { type, ...target }) {
  const open = (Box) => () => model.set({ dialog: { Box, ...target } });
  switch (type) {
    case "switchover": return [t("topo-switch", target), open(Switchover)];
    case "node-loss": return [`${t("lose", target)}…`, open(NodeLoss)];
    case "pause": return [`${t("pause")}…`, open(Pause)];
    case "drain": return [`${t("drain")}…`, open(Drain)];
    case "stop-instance": return [`${t("stop-there", target)}…`, () => model.set({ dialog: { Box: ConfirmCommand, pool: target.pool, ...instanceCommand("stop", target.pool, target.node) } })];
    case "resume": return [t("resume"), () => model.sendCommand(`/v1/mirrors/${encodeURIComponent(target.tag)}/resume`, { node: target.node })];
    default: return [t("end-drain"), () => model.sendCommand("/v1/pools/drain", { member: target.member, end: true })];
  }
}

function Details({ model, id, label }) {
  const item = currentTopology(model).elements.find((candidate) => candidate.id === id);
  if (!item) return html`<${Dialog} model=${model} heading=${label} cancelLabel=${t("close")}><p class="lead">${t("topo-gone")}</p><//>`;
  const commands = item.actions.filter(({ type }) => type === "command");
  const maintenance = item.actions.find(({ type }) => type === "maintenance");
  const buttons = model.canOperate ? item.actions.filter(({ type }) => !["command", "maintenance"].includes(type)).map((action) => actionButton(model, action)) : [];
  // Closing this dialog first returns the focus to the element, where the next dialog leaves it too.
  const closeThen = (run) => (event) => { const box = event.currentTarget.closest("dialog"); box.addEventListener("close", run, { once: true }); box.close(); };
  return html`<${Dialog} model=${model} heading=${item.label} cancelLabel=${t("close")}><p class="soft">${t(`topo-kind-${item.kind}`)}${item.kind === "mirror" && `${t("comma")}${item.note}`}</p>
    <p class="lead">${shape(SHAPES[item.state])} ${item.text}</p>
    ${item.facts.length > 0 && html`<dl class="topo-facts">${item.facts.map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`}
    ${buttons.length > 0 && html`<div class="row topo-buttons">${buttons.map(([text, run]) => html`<button type="button" class="btn" key=${text} onClick=${closeThen(run)}>${text}</button>`)}</div>`}
    ${maintenance && html`<${Maintenance} model=${model} of=${maintenance.of} />`}
    ${commands.length > 0 && html`<h3>${t("topo-commands")}</h3>${commands.map(({ text, node }) => html`<${Command} key=${text} text=${text} node=${node} />`)}`}<//>`;
}

const openDetails = (model, { id, label }) => () => model.set({ dialog: { Box: Details, id, label } });

const Item = ({ model, item, text = item.text }) => html`<button type="button" class="topo-item is-${item.state}" data-id=${item.id} aria-haspopup="dialog" onClick=${openDetails(model, item)}>
  <span class="name">${shape(SHAPES[item.state])}<b>${noBreak(item.label)}</b></span> <span class="text">${noBreak(text)}</span> ${item.note && html`<span class="note">${noBreak(item.note)}</span>`}
  ${item.load !== undefined && html`<span class="load" aria-hidden="true"><i style=${{ width: `${item.load * 100}%` }}></i></span>`}</button>`;

function Branch({ model, item }) {
  const [expanded, setExpanded] = useState(false);
  const shown = item.children.filter(({ state }, index) => expanded || index < MAX_CHILDREN || state !== "ok");
  return html`<li><${Item} model=${model} item=${item} />${shown.length > 0 && html`<ul>${shown.map((child) => html`<${Branch} key=${child.id} model=${model} item=${child} />`)}</ul>`}
    ${shown.length < item.children.length && html`<button type="button" class="plain" onClick=${() => setExpanded(true)}>${t("topo-more", { n: item.children.length - shown.length })}</button>`}</li>`;
}

const Group = ({ model, name, heading, items }) => items.length > 0 && html`<section class="topo-group ${name}"><h2>${heading}</h2>
  <ul>${items.map((item) => html`<${Branch} key=${item.id} model=${model} item=${item} />`)}</ul></section>`;

const Tap = ({ path, node }) => html`<span class="topo-tap is-${path.taps[node] ?? "absent"} bus-${path.state}">${path.taps[node] && html`${shape(SHAPES[path.taps[node]])}<span class="vh">${path.label}${t("colon")}${t(`topo-tap-${path.taps[node]}`)}</span>`}</span>`;

const Nodes = ({ model, topology: { zones, paths } }) => html`<section class="topo-nodes" style=${{ "--paths": String(paths.length) }}><div class="topo-row head"><h2>${t("topo-nodes")}</h2>
    ${paths.map((path) => html`<${Item} key=${path.id} model=${model} item=${path} text=${path.brief} />`)}</div>
  ${zones.map(({ name, nodes }) => html`<div class="topo-zone ${name ? "" : "is-unknown"}" key=${name}><div class="topo-row"><h3>${name || t("topo-zone-unknown")}</h3>${paths.map((path) => html`<span class="topo-tap is-absent bus-${path.state}" key=${path.id}></span>`)}</div>
    ${nodes.map((node) => html`<div class="topo-row" key=${node.id}><${Item} model=${model} item=${node} />${paths.map((path) => html`<${Tap} key=${path.id} path=${path} node=${node.label} />`)}</div>`)}</div>`)}</section>`;

/** Return the SVG paths of all wires, from the positions of the rendered elements. A stacked layout has no wires. */
function measureWires(root, elements) {
  const origin = root.getBoundingClientRect();
  const buttons = new Map([...root.querySelectorAll("[data-id]")].map((button) => [button.dataset.id, button]));
  return elements.flatMap((item) => item.wires.flatMap(({ node, inbound }) => {
    const [from, to] = [buttons.get(item.id), buttons.get(`node:${node}`)];
    if (!from || !to) return [];
    const [box, card, row] = [from, to, to.closest(".topo-zone")].map((part) => part.getBoundingClientRect());
    const isLeft = box.right <= row.left;
    if (!isLeft && box.left < row.right) return [];
    const offset = item.wires.length > 1 && item.kind === "mirror" ? (inbound ? -8 : 8) : 0;
    const ends = [[isLeft ? box.right : box.left, box.top + box.height / 2 + offset], [isLeft ? card.left : row.right, card.top + card.height / 2 + (item.kind === "arbiter" ? card.height / 4 : 0)]];
    const [[x1, y1], [x2, y2]] = (inbound ? ends.reverse() : ends).map(([x, y]) => [Math.round(x - origin.left), Math.round(y - origin.top)]);
    const back = x2 > x1 ? -7 : 7;
    const middle = (x1 + x2 + back) / 2;
    return [{ state: item.state, line: `M${x1} ${y1}C${middle} ${y1} ${middle} ${y2} ${x2 + back} ${y2}`, head: `M${x2} ${y2}l${back} -4v8z` }];
  }));
}

function Wires({ elements }) {
  const svg = useRef(null);
  const [wires, setWires] = useState("[]"); // Serialized, so that an unchanged measurement causes no further render.
  useLayoutEffect(() => {
    const root = svg.current.parentNode;
    const observer = new ResizeObserver(() => setWires(JSON.stringify(measureWires(root, elements))));
    observer.observe(root);
    return () => observer.disconnect();
  }, [elements]);
  return html`<svg class="topo-wires" ref=${svg} aria-hidden="true">${JSON.parse(wires).map(({ state, line, head }) => html`<g class="is-${state}"><path class="line" d=${line} /><path d=${head} /></g>`)}</svg>`;
}

function Faults({ model, topology: { faults, elements, isComplete } }) {
  const unknown = elements.filter(({ state }) => state === "unknown").length;
  if (model.stale) return html`<p class="topo-summary">${shape("unknown")} ${t("topo-stale", { ago: duration(model.live.silentMs()) })}</p>`;
  if (!faults.length && !isComplete) return html`<p class="topo-summary">${shape("unknown")} ${t("topo-incomplete")}</p>`;
  if (!faults.length) return html`<p class="topo-summary">${shape(unknown ? "unknown" : "isp")} ${unknown ? t("topo-some-unknown", { n: unknown }) : t("topo-no-faults")}</p>`;
  const shown = faults.filter(({ kind, state }, index) => index < MAX_FAULTS || (kind === "service" && ["failed", "unknown"].includes(state)));
  return html`<ul class="topo-faults" aria-label=${t("topo-faults")}>${shown.map((item) => html`<li key=${item.id}><button type="button" aria-haspopup="dialog" onClick=${openDetails(model, item)}>
      ${shape(SHAPES[item.state])}<span><b>${["arbiter", "quorum"].includes(item.kind) ? "" : `${t(`topo-kind-${item.kind}`)} `}${noBreak(item.label)}${item.kind === "mirror" && ` (${item.note})`}</b>${t("colon")}${item.text}</span></button></li>`)}
    ${faults.length > shown.length && html`<li class="soft">${t("topo-more-faults", { n: faults.length - shown.length })}</li>`}</ul>`;
}

export function Topology({ model }) {
  usePolling(model);
  const topology = currentTopology(model);
  const group = (name, heading) => html`<${Group} model=${model} name=${name} heading=${heading} items=${topology[name]} />`;
  const hasRight = topology.mirrors.length + topology.balancers.length > 0;
  return html`<h1 class="screen">${t("topology")}</h1><${Faults} model=${model} topology=${topology} /><${CommandResult} model=${model} />
    <div class="topo ${topology.nodes.length >= DENSE_FROM_NODES ? "dense" : ""} ${hasRight ? "" : "two-columns"}">
      <div class="topo-side">${group("services", t("services"))}${group("voting", t("votes"))}</div><${Nodes} model=${model} topology=${topology} />
      ${hasRight && html`<div class="topo-side">${group("mirrors", t("data"))}${group("balancers", t("pools"))}</div>`}<${Wires} elements=${topology.elements} /></div>
    <p class="topo-legend soft">${Object.entries(SHAPES).map(([state, name]) => html`<span key=${state}>${shape(name)} ${t(`topo-state-${state}`)}</span>`)}<span>${t("topo-seen-from", { node: model.status.node })}</span></p>`;
}
