// Presentation of the replica states that the agent computes. A mirror report is polled, so it may be older than the streamed status.
import { isReachable } from "./health.js";
import { duration, t } from "./words.js";

function legText(leg, state) {
  if (state === "copying" && leg.percent !== null) return t("copied-percent", { n: Math.round(leg.percent), left: leg.seconds_left === null ? "?" : duration(leg.seconds_left * 1000) });
  const text = t(`leg-${state}`, { length: duration(leg.stalled_ms) });
  return leg.lag_s && !["copying", "connecting", "no-response"].includes(state) ? t("topo-lag", { state: text, lag: duration(leg.lag_s * 1000) }) : text;
}

/** Return the text that says whether the replica on `node` can take over. `mirror` is undefined if there is no report. */
export const replicaText = (mirror, node, isListed) => t(!isListed ? "lacks" : mirror?.nodes[node]?.may_lag ? "may-lag" : "whole");

/** Return {leg, state, text} for each replica that the source in the report `mirror` lists. `state` is a state of the topology model.
 * A report from a former or lost source is ignored, and one that is outdated gives only the last known state. */
export function legViews({ status, mirrorsOutdated }, mirror) {
  const hierarchy = status.hierarchies.find(({ name }) => name === mirror.hierarchy);
  const responds = (node) => isReachable(status.nodes.find(({ name }) => name === node));
  if (!hierarchy?.nodes[mirror.owner] || hierarchy.owner !== mirror.owner || !responds(mirror.owner)) return [];
  return (mirror.nodes[mirror.owner]?.details?.legs ?? []).map((leg) => {
    const { state, tone } = mirror.nodes[leg.node]?.replication ?? { state: leg.state, tone: "unknown" };
    const text = legText(leg, state);
    const isOutdated = mirrorsOutdated || (tone === "ok" && !(responds(leg.node) && hierarchy.in_sync.includes(leg.node)));
    return isOutdated && tone !== "unknown" ? { leg, state: "unknown", text: t("topo-last-known", { text }) } : { leg, state: tone, text };
  });
}
