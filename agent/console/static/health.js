// Presentation of the health state, which the agent computes and sends with each status.
import { sh } from "./shell.js";
import { t, verdictText } from "./words.js";

const STATE_TONES = { healthy: "ok", degraded: "warning", unknown: "unknown", down: "down" };
const RANK = ["down", "asks", "unknown", "moving", "warning", "off", "ok"];
const SERVING_TONES = new Set(["ok", "warning"]);

export const isReachable = (node) => ["self", "alive"].includes(node?.standing);
/** Return the state of a comm path to `node`: "up", "down" or, because an absent node says nothing about the network, "unknown". */
export const pathState = (node, path) => (isReachable(node) ? path.state : "unknown");

/** Return the current problems, worst first. An older agent reports no health state. */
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

export const poolTone = (status, pool) => (pool.stopped ? "off" : STATE_TONES[status.health?.services[pool.name] ?? "unknown"]);

/** Return the tone and the title of the worst hierarchy or problem, or undefined if there is neither. */
export const worstSummary = (status) => [
  ...status.hierarchies.map((hierarchy) => summary(status, hierarchy)),
  ...problems(status).map((problem) => ({ tone: STATE_TONES[problem.state], title: problemTitle(problem) })),
].sort((a, b) => RANK.indexOf(a.tone) - RANK.indexOf(b.tone))[0];

/** Return the time at which a problem began, if the status has it. */
function startTime(status, { id, values }) {
  if (id === "no-arbiter") return status.arbiter.since_time;
  return id === "node-absent" ? status.nodes.find(({ name }) => name === values.node).heard_time : null;
}

/** Return the active alarms as {tone, text, since, command}: the problems, and the hierarchies other than `shown` that need attention.
 * The problem in the headline of `shown` is left out. So is an approval that is among `tasks`, which are shown with buttons. */
export const alarms = (status, shown, tasks) => [
  ...status.hierarchies.filter((other) => other !== shown && other.verdict.tone !== "ok" && status.health?.services[other.name] !== "healthy")
    .map((other) => ({ tone: other.verdict.tone, text: t("sentence", { text: verdictTitle(other) }), command: sh`kage status ${other.name}` })),
  ...problems(status).filter((problem) => !shown || problem !== headlineProblem(status, shown))
    .filter(({ id, values }) => id !== "approval" || !tasks.some(({ number }) => String(number) === values.number))
    .map((problem) => ({ tone: STATE_TONES[problem.state], text: verdictText("problem", problem), since: startTime(status, problem), command: problem.advice ? "" : problem.command })),
].sort((a, b) => RANK.indexOf(a.tone) - RANK.indexOf(b.tone));
