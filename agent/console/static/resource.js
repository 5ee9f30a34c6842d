// The dialog with the details of one resource: its last results and recent output on each node, and its parameters.
// The server decides what a role may see. The page only avoids the requests that would be refused.
import { html, useEffect, useRef, useState } from "./vendor/htm-preact-3.1.1.js";
import { Backups } from "./backups.js";
import { Charts } from "./charts.js";
import { Command, Dialog, noBreak } from "./dialog.js";
import { Maintenance } from "./maintenance.js";
import { useReport } from "./report.js";
import { STATE_SHAPES, shape } from "./shapes.js";
import { sh } from "./shell.js";
import { duration, moment, t } from "./words.js";

const POLL_INTERVAL_MS = 3000;
const HIDDEN = "(hidden)";
const OUTCOME_SHAPES = { ok: "isp", failed: "osf", "timed-out": "osf", "not-running": "osu" };

function Result({ model, result, named }) {
  const ago = duration(Math.max(1000, (model.live.now() - result.time) * 1000));
  return html`${shape(OUTCOME_SHAPES[result.outcome] ?? "unknown")} ${named && `${result.action}${t("colon")}`}${t(`outcome-${result.outcome}`)}${t("comma")}<span class="soft">${t("result-time", { time: moment(result.time, model.live.now()), ago, length: duration(result.took_ms) })}</span>
    ${result.why && html`<p lang="en">${result.why}</p>`}`;
}

/** Render script output, and keep its end in view unless the user has scrolled up. */
function Output({ model, node, lines }) {
  const box = useRef(null);
  const following = useRef(true);
  useEffect(() => { if (following.current) box.current.scrollTop = box.current.scrollHeight; }, [lines]);
  const onScroll = ({ currentTarget: pre }) => { following.current = pre.scrollHeight - pre.scrollTop - pre.clientHeight < 8; };
  return html`<pre ref=${box} tabindex="0" role="region" aria-label=${`${t("output")} ${node}`} onScroll=${onScroll}>${lines.map((line) =>
    html`<span class="soft">${moment(line.time, model.live.now())} </span>${line.text}${line.count > 1 && html`<span class="soft"> ×${line.count}</span>`}${"\n"}`)}</pre>`;
}

function OnNode({ model, resource, node, activity }) {
  const { state = "unknown", why } = resource.nodes[node] ?? {};
  const { last_check: check, last_action: action, output, trouble } = activity;
  return html`<h3>${noBreak(node)} <span class="state">${shape(model.stale ? "unknown" : STATE_SHAPES[state])} ${t(model.stale ? "unknown" : state)}</span></h3>
    ${why && why !== check?.why && why !== action?.why && html`<p lang="en">${why}</p>`}
    ${trouble ? html`<p class="soft">${t("no-details")} <span lang="en">${trouble}</span></p>` : html`<dl>
      <dt>${t("last-check")}</dt><dd class=${check?.time < action?.time ? "superseded" : ""}>${check ? html`<${Result} model=${model} result=${check} />` : t(resource.checked ? "none-yet" : "not-checked")}</dd>
      <dt>${t("last-action")}</dt><dd>${action ? html`<${Result} model=${model} result=${action} named />` : t("none-yet")}</dd>
      <dt>${t("output")}</dt><dd class=${output.length ? "full" : ""}>${!model.canOperate ? t("output-needs-role") : output.length ? html`<${Output} model=${model} node=${node} lines=${output} />` : t("none-yet")}</dd></dl>`}`;
}

/** Render the parameters of a resource. A value that differs between nodes is listed for each node. */
function Parameters({ model, path, masked }) {
  const [reveal, setReveal] = useState(false);
  const { report, error } = useReport(model, reveal ? `${path}/parameters` : null, POLL_INTERVAL_MS);
  const nodes = Object.entries(report ?? masked);
  const keys = [...new Set(nodes.flatMap(([, values]) => Object.keys(values)))];
  const hasHidden = JSON.stringify(masked).includes(HIDDEN);
  const value = (key) => (nodes.every(([, values]) => values[key] === nodes[0][1][key])
    ? html`<code>${nodes[0][1][key]}</code>` : nodes.map(([node, values]) => html`<p key=${node}><span class="soft">${node}${t("colon")}</span><code>${values[key] ?? "–"}</code></p>`));
  return keys.length > 0 && html`<h3>${t("parameters")}</h3><dl class="parameters">${keys.map((key) => html`<dt><code>${key}</code></dt><dd>${value(key)}</dd>`)}</dl>
    ${hasHidden && (model.isAdmin ? html`<button type="button" class="plain" onClick=${() => setReveal(!reveal)}>${t(reveal ? "hide-values" : "show-values")}</button>` : html`<p class="soft">${t("values-need-role")}</p>`)}
    ${error && html`<p role="status" lang="en">${error}</p>`}`;
}

/** Return the tags of the resources that depend on `tag`, directly or indirectly. */
function dependents({ resources }, tag) {
  const found = new Set([tag]);
  for (const dependency of found) for (const resource of resources) if (resource.depends_on.includes(dependency)) found.add(resource.tag);
  return [...found].slice(1);
}

function Restart({ model, hierarchy, tag }) {
  const tags = dependents(hierarchy, tag);
  const submit = () => model.sendCommand(`/v1/hierarchies/${encodeURIComponent(hierarchy.name)}/restart`, { tag });
  return html`<${Dialog} model=${model} heading=${t("restart-it", { tag, node: hierarchy.owner })} confirm=${{ text: t("restart"), submit }} cancelLabel=${t("go-on-running")}>
    <p class="lead">${t("restart-means", { tag })} ${tags.length > 0 && t("restart-dependents", { tags })}</p><h3>${t("as-command")}</h3><${Command} text=${sh`kage restart ${tag}`} /><//>`;
}

/** The dialog. Open it with `model.set({ dialog: { Box: ResourceDetails, tag } })`. */
export function ResourceDetails({ model, tag }) {
  const path = `/v1/resources/${encodeURIComponent(tag)}`;
  const { report, error } = useReport(model, `${path}/${model.canOperate ? "output" : "details"}`, POLL_INTERVAL_MS);
  const hierarchy = model.status.hierarchies.find(({ resources }) => resources.some((resource) => resource.tag === tag));
  const resource = hierarchy?.resources.find((candidate) => candidate.tag === tag);
  if (!resource) return html`<${Dialog} model=${model} heading=${tag} cancelLabel=${t("close")}><p class="lead">${t("resource-gone")}</p><//>`;
  const nodes = Object.entries(report?.nodes ?? {}).sort(([a], [b]) => (b === hierarchy.owner) - (a === hierarchy.owner));
  return html`<${Dialog} model=${model} heading=${tag} cancelLabel=${t("close")}><div class="resource">
    <p class="soft">${t("resource-of", { kit: resource.kit, name: hierarchy.name })} ${resource.depends_on.length > 0 && t("depends-on", { tags: resource.depends_on })}</p>
    <${Maintenance} model=${model} of=${hierarchy} />
    ${model.isAdmin && hierarchy.owner && html`<p><button type="button" class="btn" disabled=${model.stale} onClick=${() => model.set({ dialog: { Box: Restart, hierarchy, tag } })}>${t("restart")}…</button></p>`}
    ${error ? html`<p class="said" role="status">${t(report ? "details-stale" : "no-details")} ${error}</p>` : !report && html`<p class="lead">${t("asking")}</p>`}
    ${nodes.map(([node, activity]) => html`<${OnNode} key=${node} model=${model} resource=${resource} node=${node} activity=${activity} />`)}
    <${Backups} model=${model} hierarchy=${hierarchy} resource=${resource} />
    <${Charts} model=${model} tag=${tag} level=${3} />
    ${report && html`<${Parameters} model=${model} path=${path} masked=${report.parameters} />`}</div><//>`;
}

/** Render a resource's tag as a button that opens its details. */
export const ResourceButton = ({ model, tag }) => html`<button type="button" class="plain" aria-haspopup="dialog" onClick=${() => model.set({ dialog: { Box: ResourceDetails, tag } })}>${tag}</button>`;
