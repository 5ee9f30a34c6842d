// The configuration's history, with each version's difference and the rollback to it. The agent makes every check.
import { html, useEffect, useState } from "./vendor/htm-preact-3.1.1.js";
import { APPLY_TIMEOUT_MS, ChangePlan, Diff, fetchReport, isApplicable, sendChange } from "./configuration.js";
import { Command, Dialog } from "./dialog.js";
import { fetchPlan } from "./plan.js";
import { sh } from "./shell.js";
import { Labelled, Scrollable, tableHead } from "./table.js";
import { clock, day, t } from "./words.js";

const SHOWN_AT_FIRST = 5;

/** Return the target of a request about a version. Another node may use the same number for another version, hence the digest. */
const targetOf = ({ number, digest }, action = "") => `/v1/config/versions/${number}${action}?digest=${digest}`;

/** Render the diff `which` of a version's `report`, whose secrets stay masked until the user reveals them. */
function MaskedDiff({ model, version, report, which }) {
  const [revealed, setRevealed] = useState(null);
  if (!report || report.error) return html`<p class="lead">${report?.error ?? t("asking")}</p>`;
  const toggle = async () => setRevealed(revealed ? null : await fetchReport(model, `${targetOf(version)}&reveal=1`));
  const { [which]: lines, is_masked: isMasked } = revealed && !revealed.error ? revealed : report;
  return html`${lines.length > 0 ? html`<${Diff} lines=${lines} />` : html`<p class="lead">${t(isMasked ? "diff-only-hidden" : "diff-empty")}</p>`}
    ${report.is_masked && html`<p class="soft">${isMasked && t("diff-masked")} <button type="button" class="plain" onClick=${toggle}>${t(isMasked ? "show-values" : "hide-values")}</button> ${revealed?.error}</p>`}`;
}

function Changes({ model, version }) {
  const [report, setReport] = useState(null);
  useEffect(() => { fetchReport(model, targetOf(version)).then(setReport); }, []);
  return html`<${Dialog} model=${model} heading=${t("version-changes-of", version)} cancelLabel=${t("close")}>
    ${report?.previous && html`<p class="lead">${t("version-compared", report)}</p>`}<${MaskedDiff} model=${model} version=${version} report=${report} which="changes" /><//>`;
}

function Rollback({ model, version }) {
  const [report, setReport] = useState(null);
  const [plan, setPlan] = useState(null);
  // The report comes first, so that the rollback is refused if the configuration changes at any time during the preview.
  const preview = async () => {
    const compared = await fetchReport(model, targetOf(version));
    setReport(compared);
    if (!compared.error) setPlan(await fetchPlan(model, targetOf(version, "/plan"), {}, APPLY_TIMEOUT_MS));
  };
  useEffect(() => { preview(); }, []);
  const submit = async () => {
    const result = await sendChange(model, targetOf(version, "/rollback"), { instead_of: report.active_digest });
    if (result?.accepted) setTimeout(() => document.getElementById("draft")?.focus()); // The result is shown there.
    else { setPlan(null); preview(); }
    return result;
  };
  return html`<${Dialog} model=${model} heading=${t("roll-back-to", version)} confirm=${{ text: t("roll-back"), submit, disabled: !isApplicable(plan, false) }} cancelLabel=${t("go-on")}>
    ${!report?.error && html`<${ChangePlan} plan=${plan} />`}
    ${report && html`<h3>${t("changed-lines")}</h3><${MaskedDiff} key=${report.active_digest} model=${model} version=${version} report=${report} which="rollback" />`}
    <h3>${t("as-command")}</h3><${Command} node=${model.status.node} text=${sh`kage config rollback ${version.number}`} /><//>`;
}

const Opener = ({ model, kind = "plain", label, name, ...dialog }) => html`<button type="button" class=${kind} aria-haspopup="dialog" onClick=${() => model.set({ dialog })}>${label}…${name && html`<span class="vh"> ${name}</span>`}</button>`;

/** Render the button that rolls back to the version before the active one. */
export const Undo = ({ model, versions = [] }) => versions.length > 1 && html`<${Opener} model=${model} kind="btn" label=${t("undo-last-change")} Box=${Rollback} version=${versions.at(-2)} />`;

/** Render the versions, newest first. */
export function Versions({ model, versions = [], error }) {
  const [showsAll, setShowsAll] = useState(false);
  const row = (version, index) => html`<tr key=${`${version.number} ${version.time}`}><th scope="row">${t("version-number", version)}${index === 0 && html` <span class="soft">${t("version-active")}</span>`}</th>
    <${Labelled} textId="version-time">${day(version.time)} ${clock(version.time)}<//><${Labelled} textId="version-origin">${t(version.applied ? "version-applied-from" : "version-file-of", version)}<//>
    <td><div class="row links">${version !== versions[0] && html`<${Opener} model=${model} label=${t("version-changes")} name=${t("version-number", version)} Box=${Changes} version=${version} />`}
      ${index > 0 && html`<${Opener} model=${model} label=${t("roll-back")} name=${t("version-number", version)} Box=${Rollback} version=${version} />`}</div></td></tr>`;
  const shown = versions.toReversed().slice(0, showsAll ? undefined : SHOWN_AT_FIRST);
  return html`<div class="body versions"><h2>${t("versions")}</h2><p class="soft">${t("versions-of", { node: model.status.node })}</p>
    ${error && html`<p class="said" role="status">${t("versions-unavailable", { error })}</p>`}
    ${shown.length > 0 && html`<${Scrollable} label=${t("versions")}><table class="facts stacked">${tableHead(["version", "version-time", "version-origin", "drains"])}<tbody>${shown.map(row)}</tbody></table><//>`}
    ${versions.length > SHOWN_AT_FIRST && html`<p class="row"><button type="button" class="plain" aria-expanded=${showsAll} onClick=${() => setShowsAll(!showsAll)}>${t(showsAll ? "versions-fewer" : "versions-all", { n: versions.length })}</button></p>`}</div>`;
}
