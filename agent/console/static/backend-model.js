// The state of a load balancer's backend, as the Backends and Topology screens show it.
import { t } from "./words.js";

const TONES = { up: "ok", down: "failed", closing: "busy", draining: "busy", drained: "idle" };
const STAGE_TONES = { sessions: "busy", requests: "busy", done: "idle" }; // As in agent/plan/pools/drain.py.

/** Return {tone, text, isDrained}. The stage of a drain comes first, because only it says when the backend may be stopped. */
export function backendView({ state, drain }) {
  const isDrained = Boolean(drain) || ["draining", "drained"].includes(state);
  if (drain in STAGE_TONES && state !== "down") return { tone: STAGE_TONES[drain], text: t(`drain-stage-${drain}`), isDrained };
  return { tone: TONES[state] ?? "unknown", text: t(state in TONES ? `member-${state}` : "unknown"), isDrained };
}
