// Presentation of the health state, which the agent computes and sends with each status.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { Command } from "./dialog.js";
import { t, verdictText } from "./words.js";

const STATE_TONES = { healthy: "ok", degraded: "warning", unknown: "unknown", down: "down" };
const RANK = ["down", "asks", "unknown", "moving", "warning", "off", "ok"];
const SERVING_TONES = new Set(["ok", "warning"]);

/** Return the current problems, worst first. An older agent reports no health state. */
const problems = (status) => status.health?.problems ?? [];
const verdictTitle = (hierarchy) => t("is", { name: hierarchy.name, what: verdictText("headline", hierarchy.verdict) });
const problemTitle = (problem) => verdictText("problem", problem).replace(/[.。]$/, "");

/** Return the tone and the title of a hierarchy. They are those of its verdict, unless its health state is worse. */
export function summary(status, hierarchy) {
  const { tone } = hierarchy.verdict;
  const state = status.health?.services[hierarchy.name];
  if (!state || !SERVING_TONES.has(tone)) return { tone, title: verdictTitle(hierarchy) };
  const outage = problems(status).find((problem) => problem.service === hierarchy.name && problem.state === "down");
  return { tone: STATE_TONES[state], title: outage ? problemTitle(outage) : verdictTitle(hierarchy) };
}

export const poolTone = (status, pool) => (pool.stopped ? "off" : STATE_TONES[status.health?.services[pool.name] ?? "unknown"]);

/** Return the tone and the title of the worst hierarchy or problem, or undefined if there is neither. */
export const worstSummary = (status) => [
  ...status.hierarchies.map((hierarchy) => summary(status, hierarchy)),
  ...problems(status).map((problem) => ({ tone: STATE_TONES[problem.state], title: problemTitle(problem) })),
].sort((a, b) => RANK.indexOf(a.tone) - RANK.indexOf(b.tone))[0];

/** Return a list item for each problem, and for each hierarchy other than `shown` whose verdict needs attention.
 * An approval is left out once it is among `tasks`, which are shown with buttons. */
export const problemItems = (status, shown, tasks) => [
  ...problems(status).filter(({ id, values }) => id !== "approval" || !tasks.some(({ number }) => String(number) === values.number))
    .map((problem) => html`<li key=${problem.id + JSON.stringify(problem.values)}>${problem.id === "no-backends" ? t("start-backends", problem.values) : verdictText("problem", problem)}${problem.command && html`<${Command} text=${problem.command} />`}</li>`),
  ...status.hierarchies.filter((other) => other !== shown && other.verdict.tone !== "ok" && status.health?.services[other.name] !== "healthy")
    .map((other) => html`<li key=${other.name}>${t("sentence", { text: verdictTitle(other) })}<${Command} text=${`kage status ${other.name}`} /></li>`),
];
