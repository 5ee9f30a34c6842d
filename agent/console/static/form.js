// A dialog whose fields are generated from a description, and which shows each error at its field.
// It judges no value: every entry is a string, a boolean or a list of strings, which the agent converts and validates.
import { html, useEffect, useRef, useState } from "./vendor/htm-preact-3.1.1.js";
import { Dialog, withCode } from "./dialog.js";
import { shape } from "./shapes.js";
import { t } from "./words.js";

/** Return an error as {text, lang}. A plain string is English. */
const localized = (error) => (typeof error === "string" ? { text: error, lang: "en" } : error);
const ErrorText = ({ error, ...attributes }) => html`<p class="error" ...${attributes} lang=${localized(error)?.lang}>${error && html`${shape("osf")} ${withCode(localized(error).text)}`}</p>`;

/** Render the control for a scalar, or for one item of a list. */
function Control({ field, value, onValue, ...attributes }) {
  const shared = { ...attributes, value, onInput: (event) => onValue(event.currentTarget.value) };
  if (typeof value === "boolean") return html`<input type="checkbox" ...${attributes} checked=${value} onChange=${() => onValue(!value)} />`;
  if (field.choices) {
    const choices = new Set(["", ...field.choices, value]);
    return html`<select ...${shared}>${[...choices].map((choice) => html`<option key=${choice} value=${choice}>${choice || "–"}${Object.hasOwn(field.notes ?? {}, choice) && ` (${field.notes[choice]})`}</option>`)}</select>`;
  }
  // An input would drop the line breaks.
  if (/[\r\n]/.test(field.value)) return html`<textarea ...${shared} rows="3" spellcheck=${false}></textarea>`;
  return html`<input ...${shared} list=${field.suggestions && `field-${field.key}-list`} autocomplete="off" autocapitalize="none" spellcheck=${false} />`;
}

function Field({ field, value, error, remedy, onValue }) {
  const [isRevealed, setRevealed] = useState(false);
  const id = `field-${field.key}`;
  const label = field.label ?? field.key;
  const attributes = { name: field.key, "aria-describedby": `${id}-error ${id}-help`, "aria-invalid": Boolean(error) };
  useEffect(() => { if (isRevealed) document.getElementById(id).focus(); }, [isRevealed]);
  // A list ends in an empty item, which adds one more when it is filled.
  const items = Array.isArray(value) && (value.at(-1) === "" ? value : [...value, ""]);
  const controls = items
    ? items.map((item, index) => html`<${Control} key=${index} field=${field} ...${attributes} id=${index ? undefined : id} aria-label=${`${label} ${index + 1}`} value=${item} onValue=${(text) => onValue(items.with(index, text))} />`)
    : html`<${Control} field=${field} ...${attributes} id=${id} aria-required=${field.required} value=${value} onValue=${onValue} />`;
  const facts = [!field.choices && field.expected, field.default && field.default !== "[]" && t("field-default", { value: field.default })].filter(Boolean);
  return html`<div class="field"><label for=${id}>${field.label ?? html`<code>${label}</code>`}${field.required && html` <span class="soft">${t("field-required")}</span>`}</label>
    ${field.secret && !isRevealed && !error ? html`<button type="button" class="plain" id=${id} aria-label=${`${t("show-values")} ${label}`} onClick=${() => setRevealed(true)}>${t("show-values")}</button>` : controls}
    ${field.suggestions && html`<datalist id="${id}-list">${field.suggestions.map(([suggestion, note]) => html`<option key=${suggestion} value=${suggestion}>${note}</option>`)}</datalist>`}
    <${ErrorText} id="${id}-error" error=${error === t("field-invalid") ? { text: error } : error} />
    ${remedy && html`<button type="button" class="btn" onClick=${remedy.onClick}>${remedy.text}</button>`}
    <p class="soft" id="${id}-help"><span lang=${field.helpLang ?? (field.label ? undefined : "en")}>${withCode(field.help ?? "")}</span>${field.hint && ` ${field.hint}`}${facts.length > 0 && html` <i lang="en">${facts.join("; ")}</i>`}</p></div>`;
}

/** Render a form in a dialog.
 * Each of `fields` is {key, value}, optionally with label, help, helpLang, hint, expected, default, required, choices, notes (by choice), suggestions
 * ([value, note] pairs), secret and group. `value` is a string, a boolean, or an array for a list. The fields of a group are collapsed
 * under that title unless one has a value or an error. A field with `onChange` starts the fields after it afresh, except those with `isKept`.
 * `submit` gets the entries by key, and resolves to nothing on success, or else to {errors, error}: by key, and for the form.
 * An error is English text, or {text, lang}. The result's `remedies` are {text, option} by key: buttons that call `submit` again with that option.
 * `confirm` is that of `Dialog`, without `submit`. */
export function Form({ model, heading, fields, confirm, submit, children }) {
  const form = useRef(null);
  const [entries, setEntries] = useState({});
  const [{ errors = {}, remedies = {}, error, isBusy }, setResult] = useState({});
  useEffect(() => { form.current.querySelector("[aria-invalid=true]")?.focus(); }, [JSON.stringify(errors)]);
  const entryOf = (field) => (Object.hasOwn(entries, field.key) && typeof entries[field.key] === typeof field.value ? entries[field.key] : field.value);
  const errorOf = (field) => (Object.hasOwn(errors, field.key) ? errors[field.key] : "");
  // An edited list loses its empty rows. Any other list keeps its empty items, such as an argument of a command.
  const values = Object.fromEntries(fields.map((field) => [field.key, Array.isArray(field.value) && entryOf(field) !== field.value ? entryOf(field).filter(Boolean) : entryOf(field)]));
  const onSubmit = async (event, option) => {
    event.preventDefault();
    if (isBusy) return;
    setResult({ isBusy: true });
    const rejection = await submit(values, option);
    if (rejection) setResult(rejection);
    else form.current?.closest("dialog").close();
  };
  const renderField = (field) => {
    const onValue = (value) => {
      const keptKeys = fields.filter(({ isKept }, index) => isKept || index < fields.indexOf(field)).map(({ key }) => key);
      const kept = field.onChange ? Object.fromEntries(Object.entries(entries).filter(([key]) => keptKeys.includes(key))) : entries;
      setEntries({ ...kept, [field.key]: value });
      field.onChange?.(value);
    };
    const remedy = Object.hasOwn(remedies, field.key) && { text: remedies[field.key].text, onClick: (event) => onSubmit(event, remedies[field.key].option) };
    return html`<${Field} key=${field.key} field=${field} value=${entryOf(field)} error=${errorOf(field)} remedy=${remedy} onValue=${onValue} />`;
  };
  const inGroup = (title) => fields.filter(({ group = "" }) => group === title);
  // A group with an error opens even if the user has closed it.
  const renderGroup = (title) => html`<details key=${title} ref=${(details) => { if (details && inGroup(title).some(errorOf)) details.open = true; }} open=${inGroup(title).some(({ value }) => value.length)}>
    <summary>${title}</summary>${inGroup(title).map(renderField)}</details>`;
  const hasEdits = fields.some((field) => JSON.stringify(values[field.key]) !== JSON.stringify(field.value));
  return html`<${Dialog} model=${model} heading=${heading} confirm=${{ ...confirm, form: "form" }} cancelLabel=${t("go-on")} hasEdits=${hasEdits}>
    <form id="form" ref=${form} aria-busy=${isBusy} onSubmit=${onSubmit}>${children}${inGroup("").map(renderField)}
      ${[...new Set(fields.map(({ group }) => group))].filter(Boolean).map(renderGroup)}
      <${ErrorText} role="alert" error=${error} /></form><//>`;
}
