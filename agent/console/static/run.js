// The plan, the progress and the result of `kage protect` or `kage unprotect`, from the record that the command writes.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { Command, noBreak } from "./dialog.js";
import { failureText, fieldKey } from "./mistakes.js";
import { shape } from "./shapes.js";
import { moment, sentence, t } from "./words.js";

const STATUS_SHAPES = { running: "busy", checking: "busy", verifying: "busy", done: "isp", "needs-attention": "isu", unverified: "isu", failed: "osf", ended: "isu", interrupted: "isu" };
const STEP_SHAPES = { "already-done": "isp", done: "isp", running: "busy", failed: "osf", interrupted: "isu" };
const TOPICS = ["erased", "source", "downtime", "standbys", "unreplicated", "check"]; // As in agent/api/reports/run_record.py.
const ALWAYS_SHOWN = ["erased", "source", "downtime"];
const WARNINGS = ["erased", "downtime"];
const topicOf = (line) => line.later_topic ?? line.topic;

const Text = ({ line }) => {
  const { lang, text } = sentence(line);
  return html`<span class="sentence" lang=${lang}>${noBreak(text)}</span>`;
};
const Lines = ({ lines, kind }) => html`<ul class=${kind}>${lines.map((line, index) => html`<li key=${index}><${Text} line=${line} /></li>`)}</ul>`;

/** Return the id of the text that sums a run up. Without a record, only the end of its command is known. */
function summarize({ state, record, is_plan: isPlan }) {
  if (isPlan) return state;
  if (!record) return state === "failed" ? "ended" : state;
  if (record.outcome === "needs-attention") return record.outcome;
  const isApplied = record.steps.length > 0 && record.steps.every((step) => ["done", "already-done"].includes(step.state));
  if (state === "running") return isApplied ? "verifying" : record.steps.some((step) => ["running", "done", "failed"].includes(step.state)) ? "running" : "checking";
  return state !== "done" && isApplied ? "unverified" : state;
}

/** Render the sentences of a plan by topic, as `kage protect` does on a terminal. */
export function Overview({ record }) {
  const pending = record.steps.filter(({ state }) => state === "pending");
  const lines = [...record.notes, ...pending.flatMap(({ summary, details }) => [summary, ...details])];
  return html`<dl class="run-overview">${TOPICS.map((topic) => {
    const found = lines.filter((line) => topicOf(line) === topic);
    if (!found.length && !ALWAYS_SHOWN.includes(topic)) return null;
    return html`<div key=${topic}><dt>${WARNINGS.includes(topic) && found.length > 0 && html`${shape("isu")} `}${t(`plan-${topic}`)}</dt>
      <dd>${found.length ? html`<${Lines} lines=${found} />` : t(`plan-${topic}-none`)}</dd></div>`;
  })}</dl>`;
}

function Step({ run, step, number }) {
  // A killed command could not record the end of its step.
  const state = run.state === "interrupted" && ["running", "failed"].includes(step.state) ? "interrupted" : step.state;
  const details = run.is_plan ? step.details : [];
  return html`<li class=${`is-${state}`} aria-current=${state === "running" ? "step" : undefined}><span class="marker" aria-hidden="true">${STEP_SHAPES[state] ? shape(STEP_SHAPES[state]) : number}</span>
    <div><b><${Text} line=${step.summary} /></b>${state !== "pending" && html` <span class="soft nb">${t(`step-${state}`)}</span>`}
      ${state === "running" && html`<${Progress} run=${run} />`}
      ${details.length > 0 && html`<${Lines} kind="soft" lines=${details} />`}
      ${run.is_plan && step.toml && html`<details><summary>${t("plan-toml")}</summary><pre tabindex="0" lang="en">${step.toml}</pre></details>`}</div></li>`;
}

const Progress = ({ run }) => run.progress && html`<p class="soft"><${Text} line=${run.progress_line ?? { text: run.progress }} /></p>`;

function Failure({ failure, labelOf }) {
  const { lang, text } = failureText(failure);
  const label = labelOf(fieldKey(failure));
  return html`<p class="failure">${label && html`<b>${label}</b><br />`}<span class="sentence" lang=${lang}>${noBreak(text)}</span></p>`;
}

function Record({ run, labelOf }) {
  const { record, is_plan: isPlan } = run;
  const notes = isPlan ? record.notes.filter((line) => !topicOf(line)) : record.closing_notes;
  return html`${record.failure && html`<${Failure} failure=${record.failure} labelOf=${labelOf} />`}
    ${record.result.length > 0 && html`<${Lines} kind="outcome" lines=${record.result} />`}
    ${record.problems.length > 0 && html`<h3>${t("run-problems")}</h3><${Lines} kind="bullets" lines=${record.problems} />`}
    ${isPlan && run.state === "done" && html`<${Overview} record=${record} />`}
    ${record.steps.length > 0 && html`<h3>${t("plan-steps")}</h3><ol class="run-steps">${record.steps.map((step, index) => html`<${Step} key=${index} run=${run} step=${step} number=${index + 1} />`)}</ol>`}
    ${notes.length > 0 && html`<h3>${t("plan-notes")}</h3><${Lines} kind="bullets" lines=${notes} />`}`;
}

/** Render a plan or a run, followed by `children`. `labelOf` returns the label of a field's key. */
export function Run({ model, run, labelOf, children }) {
  const { node, command, record, output, is_plan: isPlan } = run;
  const status = summarize(run);
  const subject = command.verb === "protect" ? t("run-protect", { units: command.units }) : t("unprotect-it", command);
  const heading = t(isPlan ? "plan-on" : "run-on", { node, subject });
  const isExplained = record && (run.state !== "failed" || record.failure || record.problems.length > 0);
  const hasRunningStep = record?.steps.some(({ state }) => state === "running");
  return html`<section class="run"><h2 tabindex="-1">${noBreak(heading)}</h2>
    <p role="status">${shape(model.runs[node].error ? "unknown" : isPlan && status === "done" ? "osu" : STATUS_SHAPES[status])} <b>${t(`${isPlan ? "plan" : "run"}-${status}`)}</b> <span class="soft">${t("started-by", { user: run.user, time: moment(run.time, model.live.now()) })}</span></p>
    ${run.state === "running" && !hasRunningStep && html`<${Progress} run=${run} />`}
    ${record && html`<${Record} run=${run} labelOf=${labelOf} />`}
    <details class="transcript" open=${!isExplained && Boolean(output)}><summary>${t("run-output")}</summary><${Command} node=${node} text=${run.command_line} />
      ${output && html`<pre tabindex="0" role="region" aria-label=${`${heading} (${t("run-output")})`} lang="en">${output}</pre>`}</details>
    <div class="row">${children}</div></section>`;
}
