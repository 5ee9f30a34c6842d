// Presentation of the health state, which the agent computes and sends with each status.
import { causeText, causes, consequenceTexts, isExplained, leadingCause } from "./causes.js";
import { sh } from "./shell.js";
import { t, verdictText } from "./words.js";

const STATE_TONES = { healthy: "ok", degraded: "warning", unknown: "unknown", down: "down" };
const RANK = ["down", "asks", "unknown", "moving", "warning", "off", "ok"];
const SERVING_TONES = new Set(["ok", "warning"]);

export const isReachable = (node) => ["self", "alive"].includes(node?.standing);
/** Return the state of a comm path to `node`: "up", "down" or, because an absent node says nothing about the network, "unknown". */
export const pathState = (node, path) => (isReachable(node) ? path.state : "unknown");

/** Return the current problems, worst first. */
export const problems = (status) => status.health?.problems ?? [];

/** Return the text that completes "NAME is ...". */
export const headline = ({ verdict }) => verdictText("headline", verdict.headline ?? verdict);

const verdictTitle = (hierarchy) => t("is", { name: hierarchy.name, what: headline(hierarchy) });
const problemTitle = (problem) => verdictText("problem", problem).replace(/[.。]$/, "");

/** Return the problem that the agent has made the headline of a hierarchy, such as a pool without backends, or undefined. */
export const headlineProblem = (status, { name, verdict }) => problems(status).find(({ id, service }) => service === name && id === verdict.headline?.id);

/** Return the tone and the title of a hierarchy. A running hierarchy has the tone of its health state. */
export function summary(status, hierarchy) {
  const { tone } = hierarchy.verdict;
  return { tone: (SERVING_TONES.has(tone) && STATE_TONES[status.health?.services[hierarchy.name]]) || tone, title: verdictTitle(hierarchy) };
}

/** Return the tone of an entry of `health.causes`. The verdict of a hierarchy that does not serve can tell a move from an outage. */
export function causeTone(status, { services, state }) {
  const tone = status.hierarchies.find(({ name }) => services.includes(name))?.verdict.tone;
  return tone && !SERVING_TONES.has(tone) && state === status.health.services[services[0]] ? tone : STATE_TONES[state];
}

export const poolTone = (status, pool) => (pool.stopped ? "off" : STATE_TONES[status.health?.services[pool.name] ?? "unknown"]);

/** Return the tone and the title of the worst hierarchy or problem, or undefined if there is neither. */
export const worstSummary = (status) => [
  ...causes(status).slice(0, 1).map((entry) => ({ tone: causeTone(status, entry), title: causeText(entry) })),
  ...status.hierarchies.map((hierarchy) => summary(status, hierarchy)),
  ...problems(status).map((problem) => ({ tone: STATE_TONES[problem.state], title: problemTitle(problem) })),
].sort((a, b) => RANK.indexOf(a.tone) - RANK.indexOf(b.tone))[0];

/** Return the time at which a problem began, if the status has it. */
function startTime(status, { id, values }) {
  if (id === "no-arbiter") return status.arbiter.since_time;
  return id === "node-absent" ? status.nodes.find(({ name }) => name === values.node).heard_time : null;
}

/** Return the time at which the fault of an entry of `health.causes` began, if the status has it. */
export const causeStartTime = (status, { explains }) => explains.problems.map((index) => startTime(status, problems(status)[index])).find(Boolean);

/** Return the command that shows the details of an entry without advice, or undefined. */
export const detailsCommand = (status, { advice, explains }) => (advice ? undefined : explains.problems.map((index) => problems(status)[index].command).find(Boolean));

/** Return the active alarms as {tone, text, consequences, output, since, command}: the causes, the problems for which none accounts, and the hierarchies other than `shown` that need attention.
 * The fault in the headline of `shown` is left out. So is an approval that is among `tasks`, which are shown with buttons. */
export function alarms(status, shown, tasks) {
  const isTask = ({ id, values }) => id === "approval" && tasks.some(({ number }) => String(number) === values.number);
  const needsAttention = ({ name, verdict }) => verdict.tone !== "ok" && status.health?.services[name] !== "healthy";
  const hasCause = ({ name }) => causes(status).some(({ services }) => services.includes(name));
  return [
    ...causes(status).filter((entry) => entry !== leadingCause(status, shown) && !isTask(entry.cause))
      .map((entry) => ({ tone: causeTone(status, entry), text: t("sentence", { text: causeText(entry) }), consequences: consequenceTexts(entry), output: entry.output, since: causeStartTime(status, entry), command: detailsCommand(status, entry) })),
    ...status.hierarchies.filter((other) => other !== shown && needsAttention(other) && !hasCause(other))
      .map((other) => ({ tone: other.verdict.tone, text: t("sentence", { text: verdictTitle(other) }), command: sh`kage status ${other.name}` })),
    ...problems(status).filter((problem, index) => !isExplained(status, "problems", index) && !isTask(problem) && (!shown || problem !== headlineProblem(status, shown)))
      .map((problem) => ({ tone: STATE_TONES[problem.state], text: verdictText("problem", problem), since: startTime(status, problem), command: problem.advice ? "" : problem.command })),
  ].sort((a, b) => RANK.indexOf(a.tone) - RANK.indexOf(b.tone));
}
