// The button and the dialogs that start and end maintenance mode for a hierarchy or a node.
import { html, useState } from "./vendor/htm-preact-3.1.1.js";
import { Command, Dialog } from "./dialog.js";
import { sh } from "./shell.js";
import { t } from "./words.js";

const HOURS = [1, 2, 4, 8, 24];
const DEFAULT_HOURS = 4;
const MAX_REASON_LENGTH = 200;

function StartMaintenance({ model, name, isNode }) {
  const [hours, setHours] = useState(DEFAULT_HOURS);
  const [reason, setReason] = useState("");
  const [move, setMove] = useState(false);
  const why = reason.trim();
  // Without the equals sign, a reason that starts with a hyphen would be parsed as an option.
  const command = sh`kage maintenance on ${name} --for ${hours}h` + (move ? " --move" : "") + (why && (why.startsWith("-") ? sh` --why=${why}` : sh` --why ${why}`));
  const submit = () => model.sendCommand("/v1/maintenance", { name, for_ms: hours * 3600000, why, move });
  return html`<${Dialog} model=${model} heading=${t("maintain-it", { name })} hasEdits=${why !== ""} confirm=${{ text: t("maintain"), submit }} cancelLabel=${t("go-on")}>
    <p class="lead">${t(move ? "maintain-move-means" : isNode ? "maintain-node-means" : "maintain-means", { name })}</p>
    ${isNode && model.isAdmin && html`<label class="toggle"><input type="checkbox" checked=${move} onChange=${() => setMove(!move)} />${t("maintain-move")}</label>`}
    <label>${t("maintain-for")}<select value=${hours} onChange=${(event) => setHours(Number(event.currentTarget.value))}>${HOURS.map((n) => html`<option key=${n} value=${n}>${t("hours", { n })}</option>`)}</select></label>
    <label>${t("maintain-why")}<input autocomplete="off" maxlength=${MAX_REASON_LENGTH} value=${reason} onInput=${(event) => setReason(event.currentTarget.value)} /></label>
    <h3>${t("as-command")}</h3><${Command} text=${command} /><//>`;
}

export function EndMaintenance({ model, name, isNode, stops }) {
  const submit = () => model.sendCommand("/v1/maintenance", { name, for_ms: 0 });
  return html`<${Dialog} model=${model} heading=${t("end-maintenance-it", { name })} confirm=${{ text: t("end-maintenance"), submit }} cancelLabel=${t("go-on")}>
    <p class="lead">${t(isNode ? "end-node-maintenance-means" : stops ? "end-stopped-maintenance-means" : "end-maintenance-means", { name })}</p>
    <h3>${t("as-command")}</h3><${Command} text=${sh`kage maintenance off ${name}`} /><//>`;
}

/** Show whether a hierarchy or a node of the status is in maintenance, and let an operator change that. */
export function Maintenance({ model, of: { name, maintenance, standing } }) {
  const dialog = { Box: maintenance ? EndMaintenance : StartMaintenance, name, isNode: standing !== undefined, stops: maintenance?.stops };
  return html`<p class="row maintenance"><span>${maintenance ? t("in-maintenance", { name, until: maintenance.until_time }) : t("not-in-maintenance", { name })} ${maintenance?.why && html`<q>${maintenance.why}</q>`}</span>
    ${model.canOperate && html`<button type="button" class="btn" disabled=${model.stale} onClick=${() => model.set({ dialog })}>${t(maintenance ? "end-maintenance-of" : "maintain-of", { name })}…</button>`}</p>`;
}

export const NodeMaintenance = ({ model }) => html`<h2>${t("maintenance")}</h2>
  ${model.status.nodes.filter((node) => !node.witness).map((node) => html`<${Maintenance} key=${node.name} model=${model} of=${node} />`)}`;
