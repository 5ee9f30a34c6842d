// The topology model: turns the agents' reports into elements and their states. It has no side effects and knows no layout.
//
// An element is {id, kind, label, state, text, facts, actions, wires}, and may have `children` and a `load` between 0 and 1.
// `state` is a key of SEVERITY, `facts` are [name, value] pairs, and a wire is {node, inbound}: a connection to or from a node.
// An element without current evidence has the state "unknown".
import { backendView } from "./backend-model.js";
import { causeText, causes, consequenceTexts, otherReasons } from "./causes.js";
import { headline, isReachable, summary } from "./health.js";
import { legViews, replicaText } from "./mirror-model.js";
import { sh } from "./shell.js";
import { bytes, clock, day, duration, t, verdictText } from "./words.js";

const SEVERITY = { failed: 5, warning: 4, busy: 3, unknown: 2, ok: 1, idle: 0 };
const TONES = { ok: "ok", warning: "warning", asks: "warning", moving: "busy", down: "failed", unknown: "unknown", off: "idle" };
const RESOURCES = { ISP: "ok", ISU: "unknown", OSU: "idle", OSF: "failed", unknown: "unknown" };
const INSTANCES = { up: "ok", starting: "busy", stopping: "busy", down: "idle", failed: "failed", lost: "failed" };
const HEALTH = { healthy: "ok", degraded: "warning", down: "failed" };
const ARBITER = "(arbiter)";
// Causes come before their effects in the list of faults.
const CAUSE_ORDER = ["node", "path", "arbiter", "route", "address", "balancer", "pool", "mirror", "quorum", "instance", "backend", "service"];

const element = (kind, key, label, state, text, more = {}) =>
  ({ id: `${kind}:${key}`, kind, label, state, text, actions: [], wires: [], children: [], ...more, facts: (more.facts ?? []).filter((fact) => fact && fact[1]) });
const worst = (states) => states.reduce((a, b) => (SEVERITY[b] > SEVERITY[a] ? b : a));
const findNode = (status, name) => status.nodes.find((node) => node.name === name);
const time = (at) => at && `${day(at)} ${clock(at)}`;
const unique = (values) => [...new Set(values)];
/** Return whether the owner is starting a hierarchy. The phase alone stays "starting" after a failed start. */
const isStartingOnOwner = ({ owner, nodes, verdict }) => ["stopped", "starting"].includes(verdict.id) && nodes[owner].phase === verdict.id;
const command = (text) => ({ type: "command", text });

/** Return the votes of a voter as [hierarchy, vote] pairs. */
const votesOf = (status, voter) => status.hierarchies.map(({ name, authority }) => [name, authority?.votes[voter]]).filter(([, vote]) => vote?.candidate);
const voteFacts = (votes) => votes.map(([name, vote]) => [t("topo-vote-in", { name }), `${vote.candidate}${t("comma")}${t("term", { n: vote.term })}`]);
const voteText = (votes) => (votes.length ? t("topo-votes-for", { nodes: unique(votes.map(([, vote]) => vote.candidate)) }) : "");

/** Return the state and the text of a reachable node. */
function nodeCondition(status, node) {
  const hosted = status.hierarchies.filter(({ nodes }) => node.name in nodes);
  const failed = hosted.flatMap(({ resources }) => resources).filter(({ nodes }) => nodes[node.name]?.state === "OSF").map(({ tag }) => tag);
  if (failed.length) return ["failed", t("topo-failed", { tags: failed })];
  const owned = hosted.filter(({ owner, nodes }) => owner === node.name && nodes[node.name].phase !== "stopped");
  for (const [phase, state] of [["stuck", "failed"], ["starting", "busy"], ["stopping", "busy"]]) {
    const names = owned.filter(({ nodes }) => nodes[node.name].phase === phase).map(({ name }) => name);
    if (names.length) return [state, t(`topo-${phase}`, { names })];
  }
  if (node.maintenance) return ["warning", t("topo-maintenance")];
  const running = owned.filter(({ nodes }) => nodes[node.name].phase === "running").map(({ name }) => name);
  if (running.length) return ["ok", t("topo-running", { names: running })];
  if (!hosted.length) return ["idle", t(node.witness ? "topo-witness" : "standing-alive")];
  const views = hosted.map(({ nodes }) => nodes[node.name]);
  if (views.some(({ phase }) => ["unknown", "probing"].includes(phase))) return ["unknown", t("unknown")];
  return views.every(({ eligible, awaits_check }) => eligible || awaits_check) ? ["idle", t(hosted.some(({ owner }) => owner) ? "role-fit" : "role-idle")] : ["warning", t("role-unfit")];
}

function nodeElement({ status, topology }, node) {
  const { name, standing } = node;
  const place = topology?.nodes.find((known) => known.name === name);
  const reachable = isReachable(node);
  const [state, text] = reachable ? nodeCondition(status, node) : [{ lost: "failed", left: "warning" }[standing] ?? "unknown", t(`standing-${standing}`)];
  const votes = reachable ? votesOf(status, name) : [];
  const hosted = reachable ? status.hierarchies.filter(({ nodes }) => name in nodes) : [];
  return element("node", name, name, state, text, {
    zone: place?.zone ?? "", note: voteText(votes),
    facts: [[t("topo-zone"), place?.zone || t("unknown")], [t("instance"), place?.instance], [t("version"), node.version], [t("topo-last-heartbeat"), time(node.heard_time)],
      ...hosted.map(({ name: service, nodes }) => [service, nodes[name].why_not]),
      ...hosted.flatMap(({ resources }) => resources.map(({ tag, nodes }) => [tag, nodes[name]?.why])), ...voteFacts(votes)],
    actions: reachable
      ? [...hosted.filter(({ owner, nodes, verdict }) => owner !== name && nodes[name].eligible && verdict.id === "in-service").map((hierarchy) => ({ type: "switchover", name: hierarchy.name, node: name })), { type: "node-loss", node: name }, { type: "maintenance", of: node }]
      : [{ ...command("systemctl status kagemusha"), node: name }],
  });
}

/** Return each observation {from, to, up} of a comm path between two reachable nodes. A lost node says nothing about the path. */
function observations({ status, topology }, name) {
  const own = status.nodes.flatMap((peer) => peer.paths.filter((path) => path.name === name).map((path) => ({ from: status.node, to: peer.name, up: path.state === "up", path })));
  // The peers' reports are a few seconds old, and may predate the return of a node that did not respond itself.
  const responding = (topology?.nodes ?? []).filter((node) => Object.keys(node.paths).length);
  const others = responding.filter((node) => node.name !== status.node)
    .flatMap((node) => Object.entries(node.paths).filter(([to, paths]) => name in paths && responding.some((peer) => peer.name === to)).map(([to, paths]) => ({ from: node.name, to, up: paths[name] })));
  return [...own, ...others].filter(({ from, to }) => isReachable(findNode(status, from)) && isReachable(findNode(status, to)));
}

/** Return a comm path. `taps` has the state of each node's connection to it, and omits the nodes that are not on it. */
function pathElement(evidence, name) {
  const { status } = evidence;
  const seen = observations(evidence, name);
  const pairKey = ({ from, to }) => [from, to].sort().join(" ↔ ");
  const broken = new Set(seen.filter(({ up }) => !up).map(pairKey));
  const members = status.nodes.filter((node) => node.name === status.node || node.paths.some((path) => path.name === name) || !isReachable(node) || seen.some(({ from }) => from === node.name));
  const linksOf = (node) => seen.filter(({ from, to }) => from === node || to === node);
  const cutOff = members.map((node) => node.name).filter((node) => linksOf(node).length && linksOf(node).every((link) => broken.has(pairKey(link))));
  const tap = (node) => {
    if (!linksOf(node).length) return "unknown";
    if (cutOff.includes(node)) return "failed";
    return linksOf(node).some((link) => broken.has(pairKey(link)) && !cutOff.includes(link.from) && !cutOff.includes(link.to)) ? "warning" : "ok";
  };
  const measured = seen.filter(({ up, path }) => up && path && path.rtt_ms !== null);
  const rtt = (ms) => t("ms", { n: ms.toFixed(1) });
  let [state, text] = ["ok", measured.length ? rtt(Math.max(...measured.map(({ path }) => path.rtt_ms))) : t("path-is-up")];
  if (!seen.length) [state, text] = ["unknown", t("unknown")];
  else if (seen.every((link) => broken.has(pairKey(link)))) [state, text] = ["failed", t("path-is-down")];
  else if (broken.size) [state, text] = ["failed", cutOff.length ? t("topo-down-at", { nodes: cutOff }) : t("topo-down-between", { pairs: [...broken] })];
  return element("path", name, name, state, text, {
    taps: Object.fromEntries(members.map((node) => [node.name, tap(node.name)])), brief: broken.size ? t("path-is-down") : text,
    facts: [...[...broken].map((pair) => [pair, t("path-is-down")]), ...measured.map(({ from, to, path }) => [`${from} → ${to}`, `${t("path-up", { rtt: path.rtt_ms.toFixed(1), loss: Math.round(path.loss_percent ?? 0) })} (${path.remote})`])],
    actions: [command("kage nodes")],
  });
}

/** Return the arbiter. It casts no vote while the nodes have a majority without it, so its last vote may be for a former owner. */
function arbiterElement({ status, topology }) {
  const { kind, trouble, since_time: since } = status.arbiter;
  const isCurrent = ([name, vote]) => status.hierarchies.some((hierarchy) => hierarchy.name === name && (vote.candidate === hierarchy.owner || vote.term >= hierarchy.term));
  const votes = trouble ? [] : votesOf(status, ARBITER).filter(isCurrent);
  const lacking = status.nodes.filter((node) => isReachable(node) && node.lacks_arbiter).map(({ name }) => name);
  let [state, text] = ["unknown", t("unknown")];
  if (trouble) [state, text] = ["failed", t("topo-unreachable-from", { nodes: unique([status.node, ...lacking]) })];
  else if (lacking.length) [state, text] = ["warning", t("topo-unreachable-from", { nodes: lacking })];
  else if (topology?.arbiter_responded) [state, text] = ["ok", voteText(votes) || t("answers")];
  return element("arbiter", "", `${t("arbiter")} (${{ dynamodb: "DynamoDB", s3: "S3" }[kind] ?? kind})`, state, text, {
    wires: unique(votes.map(([, vote]) => vote.candidate)).map((node) => ({ node })),
    facts: [[t("topo-error"), trouble], [t("topo-since"), time(since)], ...voteFacts(votes)], actions: [command("kage doctor")],
  });
}

function quorumElement({ status }) {
  const voters = [...status.nodes.map((node) => [node.name, isReachable(node)]), ...(status.arbiter ? [[t("arbiter"), !status.arbiter.trouble && !status.arbiter.pending]] : [])];
  const { quorum } = status.health;
  const { reachable, needed } = quorum;
  const state = reachable < needed ? "failed" : reachable === needed && reachable < quorum.voters ? "warning" : "ok";
  return element("quorum", "", t("fact-quorum"), state, t(reachable < needed ? "quorum-lost" : "quorum-held", quorum), {
    facts: voters.map(([name, present]) => [name, t(present ? "answers" : "leg-unreachable")]), actions: [command("kage status")],
  });
}

/** Return a route. Only the owner checks the routes periodically, so a route that it cannot vouch for is shown as last known. */
function routeElement({ status, topology }, hierarchy, address, route) {
  const { owner } = hierarchy;
  const { nodes, checked = true } = hierarchy.resources.find(({ tag }) => tag === address.tag) ?? {};
  const resource = nodes?.[owner];
  const target = route.node || route.target;
  // No target is attributed to an owner that has not reported its ENIs. The result of the owner's check then decides.
  const isLocated = topology.nodes.some(({ name, instance }) => name === owner && instance);
  const isCorrect = route.state === "active" && (route.node || isLocated ? route.node === owner : resource?.state === "ISP");
  // A mismatch that another node has read may date from before a takeover.
  const isCurrent = isReachable(findNode(status, owner)) && ["ISP", "OSF"].includes(resource?.state) && (isCorrect || address.read_by === owner);
  // If the resource is in service, a mismatch usually predates the update of the route. Otherwise the next check, if there is one, fails the resource.
  const isMoving = !isCorrect && route.state !== "unknown" && (resource?.state === "ISP" ? isCurrent && checked : resource?.state !== "OSF" && isStartingOnOwner(hierarchy));
  let [state, text] = [isCorrect ? "ok" : "failed", t(route.state === "unknown" ? "unknown" : `topo-route-${route.state}`, { target })];
  if (isMoving) [state, text] = ["busy", t("topo-route-moving", { owner })];
  else if (!isCurrent) [state, text] = ["unknown", address.read_by ? t("topo-last-known", { text }) : text];
  else if (!isCorrect && route.state === "active") text = t("topo-route-astray", { target, owner });
  return element("route", `${address.tag}:${route.table}`, route.table, state, text, {
    wires: route.node ? [{ node: route.node }] : [],
    facts: [[t("topo-kind-address"), address.address], [t("topo-target"), route.target], [t("topo-read"), address.read_by && t("topo-read-by", { node: address.read_by, ago: duration(address.age_s * 1000) })], [address.tag, resource?.why]],
    actions: [command(sh`kage status ${hierarchy.name}`)],
  });
}

/** Return one element for all resources that have the same address, such as an `ip` and its `route`. */
function addressElement(evidence, hierarchy, views) {
  const { owner } = hierarchy;
  const resources = hierarchy.resources.filter(({ tag }) => views.some((view) => view.tag === tag));
  const states = resources.map(({ nodes }) => (owner ? RESOURCES[nodes[owner]?.state ?? "unknown"] : "idle"));
  const state = states.includes("idle") && worst(states) === "ok" ? "idle" : worst(states.length ? states : ["unknown"]);
  const children = views.flatMap((view) => view.routes.map((route) => routeElement(evidence, hierarchy, view, route)));
  const text = { ok: t("topo-on", { node: owner }), idle: t("topo-not-in-service"), failed: t("OSF") }[state] ?? t("unknown");
  return element("address", `${hierarchy.name}:${views[0].address}`, views[0].address, state, text, {
    children, wires: state === "ok" && !children.length ? [{ node: owner }] : [],
    facts: resources.map(({ tag, kit, nodes }) => [`${tag} (${kit})`, nodes[owner]?.why || t(owner ? nodes[owner]?.state ?? "unknown" : "topo-not-in-service")]),
    actions: [command(sh`kage status ${hierarchy.name}`)],
  });
}

function serviceElement(evidence, hierarchy) {
  const { name, owner, verdict } = hierarchy;
  const { tone } = summary(evidence.status, hierarchy);
  const views = (evidence.topology?.addresses ?? []).filter((view) => view.hierarchy === name);
  const children = unique(views.map(({ address }) => address)).map((address) => addressElement(evidence, hierarchy, views.filter((view) => view.address === address)));
  const text = headline(hierarchy) + (tone === "warning" && verdict.id === "in-service" && !verdict.headline ? `${t("comma")}${t("health-degraded")}` : "");
  // As in the overview, the remedies of the causes replace the advice on their symptoms.
  const faults = causes(evidence.status).filter(({ services }) => services.includes(name));
  const remedies = faults.map(({ advice }) => advice).filter(Boolean);
  const steps = remedies.length ? remedies : verdict.advice;
  const reasons = [...faults.flatMap((entry) => [causeText(entry), ...consequenceTexts(entry)]), ...otherReasons(evidence.status, hierarchy).map((reason) => verdictText("why", reason))];
  return element("service", name, name, TONES[tone], text, {
    children, wires: owner && !children.length ? [{ node: owner }] : [],
    facts: [...reasons.map((reason) => [t("topo-reason"), reason]), ...steps.map((advice) => [t("todo"), verdictText("advice", advice)])],
    actions: [...steps.filter((advice) => advice.command).map((advice) => ({ ...command(advice.command), node: advice.node })), command(sh`kage explain ${name}`), { type: "maintenance", of: hierarchy }],
  });
}

/** Return the state and the text of the replica on `node` if the source has not reported on it. */
function unreportedLeg(status, hierarchy, node) {
  const { owner, nodes } = hierarchy;
  if (!owner) return ["idle", t("topo-not-in-service")];
  const change = isStartingOnOwner(hierarchy) ? "starting" : nodes[owner]?.phase === "stopping" && "stopping";
  return change && isReachable(findNode(status, node)) ? ["busy", t(change)] : ["unknown", t("unknown")];
}

/** Return one element for each replica of a mirror other than the source. */
function mirrorElements(evidence, hierarchy, { tag, nodes }) {
  const { owner } = hierarchy;
  const report = evidence.mirrors?.find((mirror) => mirror.tag === tag && mirror.owner === owner);
  const source = report?.nodes[owner]?.details;
  const views = report ? legViews(evidence, report) : [];
  return Object.keys(nodes).filter((node) => node !== owner).map((node) => {
    const isListed = hierarchy.in_sync.includes(node);
    const view = views.find((candidate) => candidate.leg.node === node);
    const leg = view?.leg;
    const [state, text] = view ? [view.state, view.text] : unreportedLeg(evidence.status, hierarchy, node);
    const missing = leg?.lag_bytes ?? leg?.bytes_left;
    return element("mirror", `${tag}:${node}`, tag, state, text, {
      note: owner ? `${owner} → ${node}` : node, load: leg?.state === "copying" && leg.percent !== null ? leg.percent / 100 : undefined,
      wires: owner ? [{ node: owner, inbound: true }, { node }] : [],
      facts: [[t("copy-of"), replicaText(report, node, isListed)], [t("topo-mode"), source?.mode], [t("topo-missing"), missing && bytes(missing)], [t("topo-error"), leg?.why || report?.nodes[owner]?.trouble || report?.nodes[node]?.trouble]],
      actions: [...(leg ? [{ type: leg.state === "paused" ? "resume" : "pause", tag, node }] : []), command(sh`kage mirror status ${tag}`)],
    });
  });
}

/** Return a backend. Its load is relative to its connection limit or, without one, to the pool's busiest backend. */
function backendElement(key, member, busiest) {
  const { name, state, under_way: active, at_once: limit } = member;
  const requests = t("topo-requests", { n: limit ? `${active} / ${limit}` : active });
  const { tone, text, isDrained } = backendView(member);
  return element("backend", `${key}:${name}`, name, tone, tone === "ok" ? requests : text, {
    load: state === "up" ? Math.min(1, active / (limit || busiest || 1)) : undefined,
    facts: [[t("topo-error"), member.why], [t("under-way"), String(active)], [t("requests"), String(member.total)], [t("answers-in"), member.total && duration(member.answer_ms)], [t("weight"), String(member.weight)]],
    actions: [{ type: isDrained ? "end-drain" : "drain", member: name }],
  });
}

/** Return one element for each backend pool of a load balancer, as the owner reports it. */
function balancerElements({ status, pools }, hierarchy, { tag, nodes }) {
  const { owner } = hierarchy;
  const onOwner = nodes[owner]?.state ?? "unknown";
  const reports = (pools ?? []).filter((pool) => pool.tag === tag);
  const views = isReachable(findNode(status, owner)) && ["ISP", "ISU"].includes(onOwner) ? reports.map((pool) => pool.nodes[owner]).filter(Boolean) : [];
  const common = { wires: owner ? [{ node: owner, inbound: true }] : [], note: owner ? t("topo-on", { node: owner }) : "", actions: [command("kage pools")] };
  if (!views.length) {
    const [state, textId] = onOwner === "OSF" ? ["failed", "OSF"] : !owner || onOwner === "OSU" ? ["idle", "topo-not-in-service"] : ["unknown", "unknown"];
    return [element("balancer", tag, tag, state, t(textId), { ...common, facts: [[t("topo-error"), nodes[owner]?.why || reports[0]?.troubles[owner]]] })];
  }
  return views.map(({ pool, members, waiting }, index) => {
    const key = index ? `${tag}:${pool}` : tag;
    const n = members.filter(({ state }) => state === "up").length;
    const busiest = Math.max(0, ...members.map((member) => member.under_way));
    return element("balancer", key, `${tag} (${pool})`, n === 0 ? "failed" : members.some(({ state }) => state === "down") ? "warning" : "ok", t("topo-backends", { n, all: members.length }), {
      ...common, facts: [[t("topo-queued"), String(waiting)]], children: members.map((member) => backendElement(key, member, busiest)),
    });
  });
}

function instanceElement(pool, { node, belongs, state, why, cpu, memory_free_mib: free, member }) {
  const isLost = state === "lost";
  const hasLoad = state === "up" && cpu !== null;
  return element("instance", `${pool}:${node}`, node, INSTANCES[state] ?? "unknown", hasLoad ? `${t("cpu")} ${Math.round(cpu * 100)} %` : t(`instance-${state}`), {
    load: hasLoad ? Math.min(1, cpu) : undefined,
    facts: [[t("topo-kind-pool"), pool], [t("topo-error"), why], [t("server"), member], [t("memory-free"), !isLost && free !== null && `${free} MiB`]],
    actions: [...(belongs ? [{ type: "stop-instance", pool, node }] : []), ...(isLost ? [{ ...command("systemctl status kagemusha"), node }] : []), command("kage pools")],
  });
}

function poolElement({ status, instances }, name) {
  const pool = instances?.find((candidate) => candidate.name === name);
  const actions = [command("kage pools")];
  if (!pool) return element("pool", name, name, "unknown", t("unknown"), { actions });
  const children = pool.instances.filter(({ belongs, state }) => belongs || state !== "down").map((instance) => instanceElement(name, instance));
  const n = pool.instances.filter(({ state }) => state === "up").length;
  // The pool's report can be newer than the health state.
  const health = worst([HEALTH[status.health?.services[name]] ?? "unknown", n > 0 && n < pool.least ? "warning" : "ok"]);
  return element("pool", name, name, pool.stopped ? "idle" : health, t("topo-instances", { n, least: pool.least }), { children, actions });
}

const flatten = (elements) => elements.flatMap((item) => [item, ...flatten(item.children)]);

/** Mark an element as unknown, and keep only the actions that need no agent. */
function forget(item) {
  const text = item.state === "unknown" ? item.text : t("topo-last-known", { text: item.text });
  Object.assign(item, { state: "unknown", text, brief: t("unknown"), load: undefined, actions: item.actions.filter(({ type }) => type === "command") });
  for (const node of Object.keys(item.taps ?? {})) item.taps[node] = "unknown";
}

/** Return the topology for `evidence`: {status, topology, mirrors, mirrorsOutdated, pools, instances, stale}. All but `status` may be missing.
 * `faults` lists the elements that need attention, worst first, without the children of a failed element.
 * A service that is not known to run needs attention too. */
export function buildTopology(evidence) {
  const { status } = evidence;
  const nodes = status.nodes.map((node) => nodeElement(evidence, node));
  const ofResources = (matches, build) => status.hierarchies.flatMap((hierarchy) => hierarchy.resources.filter(matches).flatMap((resource) => build(evidence, hierarchy, resource)));
  const groups = {
    services: status.hierarchies.map((hierarchy) => serviceElement(evidence, hierarchy)),
    voting: [...(status.arbiter ? [arbiterElement(evidence)] : []), ...(status.health?.quorum ? [quorumElement(evidence)] : [])],
    nodes,
    paths: unique(status.nodes.flatMap(({ paths }) => paths.map(({ name }) => name))).map((name) => pathElement(evidence, name)),
    mirrors: ofResources(({ replicated }) => replicated, mirrorElements),
    balancers: [...ofResources(({ kit }) => kit === "haproxy", balancerElements), ...(status.pools ?? []).map((name) => poolElement(evidence, name))],
  };
  const elements = flatten(Object.values(groups).flat());
  if (evidence.stale) elements.forEach(forget);
  const covered = new Set(groups.balancers.filter(({ state }) => state === "failed").flatMap(({ children }) => children));
  const faults = elements.filter((item) => SEVERITY[item.state] >= (item.kind === "service" ? SEVERITY.unknown : SEVERITY.busy) && !covered.has(item))
    .sort((a, b) => SEVERITY[b.state] - SEVERITY[a.state] || CAUSE_ORDER.indexOf(a.kind) - CAUSE_ORDER.indexOf(b.kind));
  const zones = unique(nodes.map(({ zone }) => zone)).sort((a, b) => !a - !b || a.localeCompare(b)).map((name) => ({ name, nodes: nodes.filter(({ zone }) => zone === name) }));
  return { ...groups, zones, elements, faults, isComplete: Boolean(evidence.topology) };
}
