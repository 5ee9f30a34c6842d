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
/** Return the tags of the failed resources that are being recovered on the owner, or undefined if there are none. */
export const recoveringTags = ({ verdict }) => verdict.why.find(({ id }) => id === "repairing")?.values.tags;

/** Return the text that completes "NAME is ...". The verdict stays "in-service" during a local recovery, even if clients are not served. */
export function headline(status, hierarchy) {
  const tags = recoveringTags(hierarchy);
  if (!tags) return verdictText("headline", hierarchy.verdict);
  const values = { node: hierarchy.owner, tags };
  return status.health?.services[hierarchy.name] === "degraded" ? verdictText("headline", { id: "damaged", values }) : t("recovering", values);
}

const verdictTitle = (status, hierarchy) => t("is", { name: hierarchy.name, what: headline(status, hierarchy) });
const problemTitle = (problem) => verdictText("problem", problem).replace(/[.。]$/, "");

/** Return the problem that keeps a running hierarchy from serving clients, such as a pool without backends, or undefined. */
export const outageProblem = (status, hierarchy) => (SERVING_TONES.has(hierarchy.verdict.tone) ? problems(status).find((problem) => problem.service === hierarchy.name && problem.state === "down") : undefined);

/** Return the tone and the title of a hierarchy. They are those of its verdict, unless its health state is worse. */
export function summary(status, hierarchy) {
  const { tone } = hierarchy.verdict;
  const state = status.health?.services[hierarchy.name];
  if (!state || !SERVING_TONES.has(tone)) return { tone, title: verdictTitle(status, hierarchy) };
  const outage = outageProblem(status, hierarchy);
  return { tone: STATE_TONES[state], title: outage ? problemTitle(outage) : verdictTitle(status, hierarchy) };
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
    .map((other) => ({ tone: other.verdict.tone, text: t("sentence", { text: verdictTitle(status, other) }), command: sh`kage status ${other.name}` })),
  ...problems(status).filter((problem) => !shown || problem !== outageProblem(status, shown))
    .filter(({ id, values }) => id !== "approval" || !tasks.some(({ number }) => String(number) === values.number))
    .map((problem) => ({ tone: STATE_TONES[problem.state], text: verdictText("problem", problem), since: startTime(status, problem), command: problem.advice ? "" : problem.command })),
].sort((a, b) => RANK.indexOf(a.tone) - RANK.indexOf(b.tone));
