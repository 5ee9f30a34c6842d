// Reconstructs a hierarchy's periods of service and its outages from the event history.

const INCIDENT_GAP_S = 60; // Outages that are closer together form one incident.
export const START_KINDS = new Set(["in-service", "adopted"]);
const STOP_KINDS = new Set(["out-of-service", "ownership-lost", "fencing-myself"]);

/** Return whether `event` shows that its resource works again. A resource that an operator restarts has no `resource-recovered` event. */
const isRepair = ({ kind, action, outcome }) => kind === "resource-recovered" || (kind === "action-finished" && action === "restore" && outcome === "ok");

/** Return the periods in which `hierarchy` was in service until `to`, as {node, from, to}.
 * If the hierarchy is still running, the last period ends at `to`. */
export function serviceSpans(events, hierarchy, to) {
  const from = events[0]?.time ?? to; // Nothing is known about the time before the first event.
  const spans = [];
  let current = null; // The open period: {node, from, lost, failed}. `lost` is the time of a lost node's last heartbeat.
  const close = (time) => { if (current) spans.push({ node: current.node, from: current.from, to: Math.max(time, current.from) }); current = null; };
  const nodes = Object.keys(hierarchy.nodes);
  for (const event of events) {
    if (event.kind === "peer-lost" && current?.node === event.peer) current.lost ??= event.time - (event.took_ms ?? 0) / 1000;
    if (event.kind === "peer-alive" && current?.node === event.peer) current.lost = undefined;
    if ((event.hierarchy || hierarchy.name) !== hierarchy.name || !nodes.includes(event.node)) continue; // An event without a hierarchy applies to the whole node.
    if (event.kind === "resource-failed" && current?.node === event.node) current.failed ??= event.time;
    if ((isRepair(event) || event.kind === "in-service") && current?.node === event.node) current.failed = undefined;
    if (START_KINDS.has(event.kind) && current?.node !== event.node) {
      close(current?.lost ?? event.time);
      current = { node: event.node, from: event.time };
    }
    if (STOP_KINDS.has(event.kind)) {
      current ??= spans.length ? null : { node: event.node, from }; // The hierarchy was running before the first known event.
      const stopping = event.kind === "out-of-service" ? (event.took_ms ?? 0) / 1000 : 0; // The outage begins when the stop begins.
      if (current?.node === event.node) close(event.time - stopping);
    }
  }
  const { owner } = hierarchy;
  const runs = owner && hierarchy.verdict.id === "in-service";
  if (runs && current?.node !== owner) { close(current?.lost ?? to); current = { node: owner, from: spans.length ? spans.at(-1).to : from }; }
  close(runs ? to : current?.lost ?? (hierarchy.verdict.tone === "down" ? current?.failed : undefined) ?? to);
  return spans.filter((span) => span.to > from).map((span) => ({ ...span, from: Math.max(from, span.from) }));
}

/** Return the outages between the periods of service in `spans`, and after the last period if that ended before `to`. */
export function outages(spans, hierarchy, to) {
  const found = spans.slice(1).map((span, index) => ({ node: spans[index].node, from: spans[index].to, to: span.from }));
  const last = spans.at(-1);
  if (last && last.to < to - 1) found.push({ node: last.node, from: last.to, to, open: true });
  return found.filter((outage) => outage.to - outage.from > 0.05);
}

/** Return the parts of `spans` in which a load balancer of `hierarchy` ran without a healthy backend.
 * An outage without a closing event lasts to the end of its span, but in the last span only if it `isOngoing`. */
export function backendOutages(events, hierarchy, spans, isOngoing) {
  const tags = new Set(hierarchy.resources.map(({ tag }) => tag));
  const changes = events.filter(({ kind, tag }) => ["pool-down", "pool-up"].includes(kind) && tags.has(tag));
  return spans.flatMap((span, index) => {
    const { node } = span;
    const found = [];
    let from = null;
    // A load balancer may report its backends before the rest of its hierarchy has started.
    for (const { kind, time } of changes.filter((event) => event.node === node && event.time <= span.to && event.time > (spans[index - 1]?.to ?? -Infinity))) {
      if (kind === "pool-down") from ??= Math.max(time, span.from);
      else if (from !== null) { found.push({ node, from, to: time }); from = null; }
    }
    const isLast = index === spans.length - 1;
    if (from !== null && (!isLast || isOngoing)) found.push({ node, from, to: span.to, open: isLast });
    return found.filter((outage) => outage.to > outage.from);
  });
}

/** Return the events in which a resource that clients depend on failed or recovered, or `hierarchy` started with all resources working. */
function failureChanges(events, { name, resources }) {
  const isOptional = (tag) => resources.some((resource) => resource.tag === tag && resource.failover === false) && !resources.some(({ depends_on }) => depends_on.includes(tag));
  return events.filter((event) => event.hierarchy === name && (START_KINDS.has(event.kind) || ((event.kind === "resource-failed" || isRepair(event)) && event.tag && !isOptional(event.tag))));
}

/** Return the parts of `spans` in which a resource had failed, from its failed check until its recovery or the end of the span.
 * An outage that lasts to the end of the last span is `open`. */
export function failureOutages(events, hierarchy, spans) {
  const changes = failureChanges(events, hierarchy);
  return spans.flatMap((span, index) => {
    const { node } = span;
    const found = [];
    const failed = new Set();
    let from = null;
    for (const { kind, tag, time } of changes.filter((event) => event.node === node && span.from <= event.time && event.time <= span.to)) {
      if (kind === "resource-failed") failed.add(tag);
      else if (START_KINDS.has(kind)) failed.clear();
      else failed.delete(tag);
      if (failed.size) from ??= time;
      else if (from !== null) { found.push({ node, from, to: time }); from = null; }
    }
    if (from !== null) found.push({ node, from, to: span.to, open: index === spans.length - 1 });
    return found.filter((outage) => outage.to > outage.from);
  });
}

/** Sort `downtimes`, and merge those that overlap or adjoin, so that no time is counted twice. */
export function mergeOutages(downtimes) {
  const merged = [];
  for (const outage of [...downtimes].sort((a, b) => a.from - b.from)) {
    const last = merged.at(-1);
    if (!last || last.node !== outage.node || last.to < outage.from) merged.push({ ...outage });
    else if (outage.to >= last.to) Object.assign(last, { to: outage.to, open: outage.open });
  }
  return merged;
}

/** Group `downtimes`, oldest first, into incidents: {from, to, downS}, where `downS` is the sum of their lengths. */
export function incidents(downtimes) {
  const found = [];
  for (const { from, to } of downtimes) {
    const last = found.at(-1);
    if (last && from - last.to < INCIDENT_GAP_S) Object.assign(last, { to, downS: last.downS + to - from });
    else found.push({ from, to, downS: to - from });
  }
  return found;
}
