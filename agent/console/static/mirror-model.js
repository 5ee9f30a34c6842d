// Derives the state of a mirror's replicas for all screens. A replica is healthy only with recent evidence from both of its ends.
import { isReachable } from "./health.js";
import { duration, isStalled, legText, t } from "./words.js";

const LEGS = { "in-sync": "ok", copying: "busy", queued: "busy", waiting: "busy", paused: "warning", slow: "warning" };
const MAX_FIRST_CONNECT_S = 15; // A new source that takes longer to connect to a replica has a fault.

/** Return whether a source that has just started is still making its first connection to a replica.
 * The former source starts its disk server only after it has stopped, so an attempt may fail while the hierarchy starts. */
function isConnecting(hierarchy, leg) {
  const isStarting = hierarchy.nodes[hierarchy.owner].phase === "starting";
  const detachedS = leg.lag_s ?? (isStarting || hierarchy.in_sync.includes(leg.node) ? 0 : Infinity);
  return !leg.last_resync && detachedS < MAX_FIRST_CONNECT_S && (leg.state === "dropped" || (leg.state === "unreachable" && isStarting));
}

/** Return the state and the text of a leg from a current report. */
function legCondition(status, hierarchy, mirror, leg) {
  const responds = isReachable(status.nodes.find(({ name }) => name === leg.node)) && !mirror.nodes[leg.node]?.trouble;
  // The source needs several seconds to notice a dead target, and reports it as in sync until then.
  // The agent reports such a leg as copying, without progress, once the target has left the in-sync set.
  if (!responds && (leg.state === "in-sync" || (leg.state === "copying" && leg.percent === null))) return ["unknown", t("leg-no-response")];
  if (leg.state === "in-sync" && !hierarchy.in_sync.includes(leg.node)) return ["unknown", t("unknown")];
  if (responds && isConnecting(hierarchy, leg)) return ["busy", t("leg-connecting")];
  const text = leg.state === "in-sync" && mirror.nodes[mirror.owner].details.mode === "async" ? t("leg-async") : legText(leg);
  return [isStalled(leg) ? "warning" : LEGS[leg.state] ?? "failed", leg.lag_s && leg.state !== "copying" ? t("topo-lag", { state: text, lag: duration(leg.lag_s * 1000) }) : text];
}

/** Return {leg, state, text} for each replica that the source in the report `mirror` lists. `state` is a state of the topology model.
 * A report from a former or lost source is ignored, and one that is outdated gives only the last known state. */
export function legViews({ status, mirrorsOutdated }, mirror) {
  const hierarchy = status.hierarchies.find(({ name }) => name === mirror.hierarchy);
  if (!hierarchy?.nodes[mirror.owner] || hierarchy.owner !== mirror.owner || !isReachable(status.nodes.find(({ name }) => name === mirror.owner))) return [];
  return (mirror.nodes[mirror.owner]?.details?.legs ?? []).map((leg) => {
    const [state, text] = legCondition(status, hierarchy, mirror, leg);
    return mirrorsOutdated && state !== "unknown" ? { leg, state: "unknown", text: t("topo-last-known", { text }) } : { leg, state, text };
  });
}
