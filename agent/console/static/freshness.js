// The notice that marks every screen, dialog and copied summary whose content is old or one-sided.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { shape } from "./shapes.js";
import { moment, t } from "./words.js";

/** Return why the page may differ from the cluster's present state, or "". */
export function freshnessText({ live, status }) {
  if (!status) return "";
  const now = live.now();
  if (live.stale) return t("old-all", { time: moment(now - live.silentMs() / 1000, now) });
  if (live.lacksQuorum) return t("old-no-quorum", status);
  return live.outdatedSince ? t("old-part", { node: status.node, time: moment(live.outdatedSince, now) }) : "";
}

export function Freshness({ model }) {
  const text = freshnessText(model);
  return text && html`<p class="freshness" role="status">${shape("unknown")} ${text}</p>`;
}
