// Polling of a report that only one component needs.
import { useEffect, useState } from "./vendor/htm-preact-3.1.1.js";
import { responseText, t } from "./words.js";

/** Poll `target` while the calling component is shown, and return {report, error}. A null `target` polls nothing.
 * A failed poll keeps the last report. A switch to another node discards it, so that two nodes' views are never mixed.
 * A change of `revision` causes an immediate poll. */
export function useReport(model, target, intervalMs, revision) {
  const { live, live: { source } } = model;
  const [state, setState] = useState({});
  useEffect(() => {
    let timer;
    let active = Boolean(target && source);
    const poll = async () => {
      const { report, error } = await live.poll(target, intervalMs);
      const result = report ? { report, error: "" } : { error: error ? responseText(error) : t("no-answer") };
      if (!active) return;
      setState((last) => ({ ...(last.target === target && last.source === source && last), ...result, target, source }));
      timer = setTimeout(poll, intervalMs);
    };
    if (active) poll();
    return () => { active = false; clearTimeout(timer); };
  }, [target, source, revision]);
  return state.target === target && (!source || state.source === source) ? state : {};
}
