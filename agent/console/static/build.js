// The Configuration screen. Its forms edit a draft of the configuration's text, which is then previewed and applied as a whole.
// The agent describes each form, makes each edit and validates it. The draft may hold secrets, so it is never stored.
import { html, useEffect, useRef, useState } from "./vendor/htm-preact-3.1.1.js";
import { ChangePlan, Configuration, Diff, fetchReport, isApplicable, mergeEdits, planChange, sendChange, withOverride } from "./configuration.js";
import { Command, Dialog, noBreak, withCode } from "./dialog.js";
import { Form } from "./form.js";
import { CommandResult } from "./overview.js";
import { useReport } from "./report.js";
import { shape } from "./shapes.js";
import { Labelled, Scrollable, tableHead } from "./table.js";
import { Undo, Versions } from "./versions.js";
import { catalogue, eventText, t } from "./words.js";

const NEW = "*"; // Stands for the name of a new table.
const RETRY_DELAY_MS = 3000;
const VERSIONS_POLL_INTERVAL_MS = 5000;

export const hasDraft = ({ draft }) => Boolean(draft?.base) && draft.text !== draft.base.text;

let latestLoad = 0;
/** Start a draft from the active configuration. A draft that would lose an edit is only checked for being outdated.
 * A failure leaves the draft as it is, and sets its `error`. */
async function loadDraft(model) {
  const load = ++latestLoad;
  const { live } = model;
  const base = await fetchReport(model, "/v1/config");
  const draft = base.error ? base : await fetchReport(model, "/v1/config/edit", { text: base.text });
  if (load !== latestLoad || model.live !== live) return; // No configuration may outlast a sign-out.
  const current = model.draft;
  if (draft.error) model.set({ draft: { ...current, error: draft.error } });
  else if (hasDraft(model) && current.text !== base.text) model.set({ draft: { ...current, error: "", isOutdated: base.text !== current.base.text } });
  else model.set({ draft: { ...draft, base } });
}

/** Return the [value, note] pairs that the nodes offer for a field. */
export function suggestions(hosts, { suggest, node }) {
  const offers = ({ unit_names: units, devices, free_disks: disks }) => ({
    unit: units.map((unit) => [unit, ""]),
    device: Object.entries(devices).map(([device, addresses]) => [device, addresses.join(" ")]),
    address: Object.entries(devices).flatMap(([device, addresses]) => addresses.map((address) => [address, device])),
    disk: disks.map((disk) => [disk.path, t(disk.is_blank ? "disk-blank" : "disk-unrecognised", { n: Math.round(disk.size_bytes / 2 ** 30) })]),
  }[suggest] ?? []);
  const notes = new Map();
  for (const [name, host] of Object.entries(hosts).filter(([name]) => !node || name === node)) {
    for (const [value, note] of offers(host)) notes.set(value, [...notes.get(value) ?? [], node ? note : `${name} ${note}`.trim()]);
  }
  return [...notes].map(([value, texts]) => [value, texts.join(t("comma"))]);
}

/** Convert the errors of a submitted form to the result that `Form` expects. `only` is the key of the one visible field, if any.
 * `option` has the remedies that the user has already chosen. */
function describeRejection(draft, fields, values, only, option) {
  const isMissing = (key) => fields.some((field) => field.key === key && field.required) && values[key]?.length === 0;
  const errors = Object.entries(draft.errors);
  const rejection = {
    errors: Object.fromEntries(errors.map(([key, text]) => [key, isMissing(key) ? { text: t("field-missing") } : text])),
    error: errors.filter(([key]) => only && key !== only).map((pair) => pair.join(": ")).join(" "),
  };
  const taken = Object.entries(draft.taken_addresses ?? {});
  if (taken.length) return {
    errors: Object.fromEntries(taken.map(([key, phrase]) => [key, eventText({ phrase, text: draft.errors[key] })])),
    remedies: Object.fromEntries(taken.map(([key]) => [key, { text: t("take-address"), option: { ...option, takesAddress: true } }])),
  };
  if (!draft.join_refusal) return rejection;
  const remedy = { text: t("wait-instead", { names: draft.wait_for }), option: { ...option, waitFor: draft.wait_for } };
  return { ...rejection, errors: { ...rejection.errors, depends_on: eventText({ phrase: draft.join_refusal, text: draft.errors.depends_on }) }, remedies: { depends_on: remedy } };
}

/** Return a field's help in the user's language if the agent has a translation, and otherwise in English. */
function localizedHelp({ help, translations }) {
  const translated = translations?.[catalogue.language];
  return translated ? { help: translated, helpLang: catalogue.language } : { help, helpLang: "en" };
}

/** Render the start guards that the deletion of `table` leaves behind, with the commands that remove them. */
function AbandonedGuards({ draft, table: [kind, name, , tag] }) {
  const tags = kind !== "hierarchy" ? [] : tag ? [tag] : Object.keys(draft.outline.hierarchy[name].resource);
  const guards = Object.entries(draft.guards ?? {}).filter(([guarded]) => tags.includes(guarded)).flatMap(([, units]) => Object.entries(units));
  return guards.length > 0 && html`<p class="lead">${shape("isu")} ${noBreak(t("delete-guard-means", { units: guards.map(([unit]) => unit) }))}</p>
    ${guards.map(([unit, command]) => html`<${Command} key=${unit} text=${command} />`)}`;
}

/** The form for one table of the draft. `request` selects it, and `described` are its fields in the draft `source`.
 * The edit keeps the base of that draft, so that a form can never undo a change that was loaded while it opened. */
function TableForm({ model, heading, lead, request, source, described, only }) {
  const [fields, setFields] = useState(described);
  const chosenKit = useRef("");
  const body = { text: source.text, ...request };
  const chooseKit = async (kit) => {
    chosenKit.current = kit;
    const response = await fetchReport(model, "/v1/config/form", { ...body, values: { kit } });
    if (chosenKit.current === kit) setFields(response.error ? described : response);
  };
  const submit = async (values, option = {}) => {
    const { dialog } = model;
    const draft = await fetchReport(model, withOverride("/v1/config/edit", option.takesAddress), { ...body, values, wait_for: option.waitFor });
    if (model.dialog !== dialog) return null; // The user has cancelled the form.
    if (draft.error) return draft;
    if (Object.keys(draft.errors).length) return describeRejection(draft, fields, values, only, option);
    if (draft.joined) model.showResult(t("join-done", { absorbed: draft.absorbed, name: draft.joined }));
    model.set({ draft: { ...draft, base: source.base, isOutdated: model.draft?.isOutdated || model.draft?.base?.text !== source.base.text } });
    return null;
  };
  const shown = fields.filter(({ key }) => !only || key === only).map((field) => ({
    ...field,
    ...localizedHelp(field),
    ...(field.key === NEW && { label: t(request.table.length > 2 ? "field-tag" : "field-name"), isKept: true }),
    ...(Object.keys(field.notes ?? {}).length > 0 && { hint: t("field-other-hierarchy") }),
    ...(field.key === "kit" && { onChange: chooseKit }),
    ...(field.suggest && { suggestions: suggestions(model.hosts ?? {}, field) }),
    group: field.section && t(`section-${field.section}`, field),
  }));
  return html`<${Form} model=${model} heading=${heading} fields=${shown} submit=${submit} confirm=${{ text: t(request.delete ? "delete-from-draft" : "save-to-draft") }}>${lead && html`<p class="lead">${noBreak(lead)}</p>`}
    ${request.delete && html`<${AbandonedGuards} draft=${source} table=${request.table} />`}<//>`;
}

/** Render a button that opens a form. `name` tells a screen reader which object the button belongs to. */
function FormButton({ model, label, name, kind = "plain", ...dialog }) {
  const open = async () => {
    const source = model.draft;
    const described = dialog.request.delete ? [] : await fetchReport(model, "/v1/config/form", { text: source.text, ...dialog.request });
    if (described.error) model.showResult(described.error);
    else if (!model.dialog) model.set({ dialog: { Box: TableForm, ...dialog, source, described } });
  };
  return html`<button type="button" class=${kind} aria-haspopup="dialog" onClick=${open}>${label}…${name && html`<span class="vh"> ${name}</span>`}</button>`;
}

const EditAndDelete = ({ model, table, name = table.at(-1), means, dependents, children }) => html`<div class="row links">
  <${FormButton} model=${model} label=${t("edit")} name=${name} heading=${t("edit-it", { name })} request=${{ table }} />${children}
  <${FormButton} model=${model} label=${t("delete")} name=${name} heading=${t("delete-it", { name })} lead=${t(means, { name, dependents })} request=${{ table, delete: true }} /></div>`;

const Add = ({ model, textId, table, name }) => html`<p class="add"><${FormButton} model=${model} kind="btn" label=${t(textId)} name=${name} heading=${t(textId)} request=${{ table: [...table, NEW] }} /></p>`;

function Hierarchy({ model, name, hierarchy }) {
  const table = ["hierarchy", name];
  const resources = Object.entries(hierarchy.resource);
  const running = model.status.hierarchies.find((candidate) => candidate.name === name && candidate.owner)?.resources ?? [];
  const dependentsOf = (tag) => resources.filter(([other, { depends_on: dependencies }]) => dependencies.includes(tag) && running.some((resource) => resource.tag === other)).map(([other]) => other);
  const row = ([tag, { kit, depends_on: dependencies }]) => html`<tr key=${tag}><th scope="row">${tag}</th><${Labelled} textId="kit">${kit}<//><${Labelled} textId="dependencies">${dependencies.join(t("comma")) || "–"}<//>
    <td><${EditAndDelete} model=${model} table=${[...table, "resource", tag]} dependents=${dependentsOf(tag)} means=${dependentsOf(tag).length ? "delete-needed-means" : "delete-resource-means"}>
      <${FormButton} model=${model} label=${t("dependencies")} name=${tag} heading=${t("dependencies-of", { tag })} request=${{ table: [...table, "resource", tag] }} only="depends_on" /><//></td></tr>`;
  return html`<section><h3>${name}</h3><p class="soft">${t("runs-on", { nodes: hierarchy.nodes })}</p>
    <${EditAndDelete} model=${model} table=${table} means="delete-hierarchy-means">${model.draft.runners.filter((node) => !hierarchy.nodes.includes(node)).map((node) =>
      html`<${FormButton} key=${node} model=${model} label=${t("extend-to", { node })} name=${name} heading=${t("extend-it", { name, node })} lead=${t("extend-means", { node })} request=${{ table, extend_to: node }} />`)}<//>
    ${resources.length > 0 && html`<${Scrollable} label=${name}><table class="facts stacked">${tableHead(["resource", "kit", "dependencies", "drains"])}<tbody>${resources.map(row)}</tbody></table><//>`}
    <${Add} model=${model} textId="add-resource" name=${name} table=${[...table, "resource"]} /></section>`;
}

function Review({ model }) {
  const [{ text, base, diff }] = useState(model.draft);
  const [plan, setPlan] = useState(null);
  const [takesAddress, setTakesAddress] = useState(false);
  useEffect(() => { planChange(model, { text, base }).then(setPlan); }, []);
  const submit = async () => {
    const report = await sendChange(model, withOverride("/v1/config/apply", takesAddress), { text, instead_of: base.text_digest });
    await loadDraft(model);
    if (report?.accepted) setTimeout(() => document.getElementById("draft")?.focus()); // A pending change disables the button later.
    return report;
  };
  return html`<${Dialog} model=${model} heading=${t("review")} confirm=${{ text: t("apply"), submit, disabled: !isApplicable(plan, takesAddress) }} cancelLabel=${t("keep-editing")}>
    <${ChangePlan} plan=${plan} advice=${t(model.draft?.isOutdated ? "draft-outdated" : "draft-kept")} takesAddress=${takesAddress} setTakesAddress=${setTakesAddress} /><h3>${t("changed-lines")}</h3>
    <${Diff} lines=${diff} /><//>`;
}

/** Drop the draft at once, so that no form can open on the discarded edits while the active configuration loads. */
async function discardDraft(model) {
  model.set({ draft: null });
  await loadDraft(model);
}

const Discard = ({ model }) => html`<${Dialog} model=${model} heading=${t("discard-edits")} confirm=${{ text: t("discard"), submit: () => discardDraft(model) }} cancelLabel=${t("keep-editing")} />`;

/** Put the draft's edits on top of the active configuration. The text editor takes over a result that needs the user's choice. */
async function mergeDraft(model) {
  const source = model.draft;
  const merged = await mergeEdits(model, source);
  if (merged.error) return model.showResult(merged.error);
  const draft = !merged.has_conflict && await fetchReport(model, "/v1/config/edit", { text: merged.text });
  if (model.draft?.text !== source.text || model.dialog) return; // The user has gone on meanwhile.
  if (!draft || draft.error) return model.set({ dialog: { Box: Configuration, start: merged, onApplied: () => discardDraft(model) } });
  model.set({ draft: { ...draft, base: merged.base } });
  document.getElementById("draft")?.focus();
}

function DraftState({ model, versions }) {
  const { problems, outline, isOutdated, error } = model.draft;
  const isEdited = hasDraft(model);
  // The agent's advice for an empty hierarchy is about TOML.
  const emptyKeys = Object.entries(outline.hierarchy).filter(([, { resource }]) => !Object.keys(resource).length).flatMap(([name]) => [`hierarchy.${name}`, `hierarchy."${name}"`]);
  const problem = ({ key, message }) => html`<li key=${key + message}>${shape("isu")} <code>${key}</code> ${emptyKeys.includes(key) ? t("hierarchy-empty") : html`<span lang="en">${withCode(message)}</span>`}</li>`;
  return html`<div class="draft" id="draft" tabindex="-1"><div class="row"><span role="status">${isOutdated && html`${shape("isu")} `}${t(isOutdated ? "draft-outdated" : isEdited ? "draft-edited" : "draft-unchanged")}</span>
    ${isOutdated && html`<button type="button" class="btn" onClick=${() => mergeDraft(model)}>${t("merge-edits")}</button>`}
    <button type="button" class="btn main" disabled=${!isEdited} onClick=${() => model.set({ dialog: { Box: Review } })}>${t("review")}…</button>
    <button type="button" class="btn" disabled=${!isEdited && !isOutdated} onClick=${() => model.set({ dialog: { Box: Discard } })}>${t("discard")}…</button>
    ${!isEdited && html`<${Undo} model=${model} versions=${versions} />`}</div>${error && html`<p class="said">${t("draft-unavailable", { error })}</p>`}
    <ul class="remarks">${problems.map(problem)}</ul><${CommandResult} model=${model} /></div>`;
}

export function Build({ model }) {
  const { draft, isAdmin } = model;
  const revision = model.status.config_text_digest ?? model.status.config_digest;
  const { report: versions, error: versionsError } = useReport(model, isAdmin ? "/v1/config/versions?text=0" : null, VERSIONS_POLL_INTERVAL_MS, revision);
  useEffect(() => { if (isAdmin) loadDraft(model); }, [revision]);
  useEffect(() => {
    const timer = draft?.error && setTimeout(() => loadDraft(model), RETRY_DELAY_MS);
    return () => clearTimeout(timer);
  }, [draft]);
  useEffect(() => { if (isAdmin) fetchReport(model, "/v1/config/hosts").then((hosts) => { if (!hosts.error) model.set({ hosts }); }); }, []);
  const heading = html`<h1 class="screen">${t("configuration")}</h1>`;
  if (!isAdmin || !draft?.base) return html`${heading}<p class="body soft">${!isAdmin ? t("configuration-needs-role") : draft?.error ? t("draft-unavailable", draft) : t("asking")}</p>`;
  const path = ([name, { priority, port, ...addresses }]) => html`<tr key=${name}><th scope="row">${name}</th><${Labelled} textId="priority">${priority}<//>
    <${Labelled} textId="from-to">${Object.entries(addresses).map((pair) => pair.join(" ")).join(t("comma"))}<//><td><${EditAndDelete} model=${model} table=${["comm_path", name]} means="delete-path-means" /></td></tr>`;
  return html`${heading}<div class="body build"><${DraftState} model=${model} versions=${versions} />
    <h2>${t("hierarchies")}</h2>${Object.entries(draft.outline.hierarchy).map(([name, hierarchy]) => html`<${Hierarchy} key=${name} model=${model} name=${name} hierarchy=${hierarchy} />`)}
    <${Add} model=${model} textId="add-hierarchy" table=${["hierarchy"]} />
    <h2>${t("paths")}</h2><${Scrollable} label=${t("paths")}><table class="facts stacked">${tableHead(["path", "priority", "from-to", "drains"])}<tbody>${Object.entries(draft.outline.comm_path).map(path)}</tbody></table><//>
    <${Add} model=${model} textId="add-path" table=${["comm_path"]} /></div>
    <${Versions} model=${model} versions=${versions} error=${versionsError} />`;
}
