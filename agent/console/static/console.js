// Entry point of the web console: signs in, subscribes to an agent and renders its reports.
// All cluster decisions are made by the agents.
import { html, render } from "./vendor/htm-preact-3.1.1.js";
import { Applications } from "./applications.js";
import { Build, hasDraft } from "./build.js";
import { worstHierarchy } from "./causes.js";
import { Freshness } from "./freshness.js";
import { summary, worstSummary } from "./health.js";
import { Live } from "./live.js";
import { Overview } from "./overview.js";
import { Pools, hasPools } from "./pools.js";
import { resultText } from "./results.js";
import { Data, History, Nodes } from "./screens.js";
import { resetTab, updateTab, shape } from "./shapes.js";
import { SessionError, SignIn, SignOut, redeemLink } from "./sign-in.js";
import { DAY_S } from "./strip.js";
import { Topology } from "./topology.js";
import { LANGUAGES, initialLanguage, duration, loadLanguages, setLanguage, t, catalogue } from "./words.js";

const SCREENS = { overview: Overview, topology: Topology, history: History, data: Data, pools: Pools, nodes: Nodes, applications: Applications, configuration: Build };
// The reports that each screen polls in addition to the streamed status.
const SCREEN_REPORTS = { overview: ["instances", "tasks"], pools: ["instances", "pools"], nodes: ["instances"] };
const DEBOUNCE_MS = 300; // Events arrive in bursts.
const POLL_INTERVAL_MS = 5000;
const HISTORY_POLL_INTERVAL_MS = 30000; // An event on another node may change nothing in the streamed status.
const MAX_EVENTS = 1000;
const MIRROR_SCREENS = new Set(["overview", "topology", "data"]);
const MIRROR_POLL_INTERVAL_MS = 2000;
const MIRROR_PEER_TIMEOUT_MS = 1500; // A dead node must not delay the reports of the others.
const MAX_MIRROR_AGE_MS = 5000;

let clearResultTimer;
/** Return the part of the model that belongs to one session. */
const sessionState = () => ({
  live: null, sessionError: null, pendingCommands: new Map(), topologyReports: {}, commandsEnded: 0, service: null, events: [], availability: null, timelines: [], drills: [], mirrors: null, mirrorsAt: 0, pools: null, instances: null, tasks: [],
  hosts: null, runs: null, planId: null, ownPlan: null, onlyProblems: false, zoom: null, dialog: null, result: "", done: null,
});
const model = {
  ...sessionState(),
  screen: "overview",
  draft: null, // It outlasts a session that expires, so that its author can sign in again and apply it.
  get status() { return this.live?.status; },
  get stale() { return this.live?.stale ?? false; },
  get mirrorsOutdated() { return performance.now() - this.mirrorsAt > MAX_MIRROR_AGE_MS; },
  get canOperate() { return (this.live?.session.role ?? "guest") !== "guest"; },
  get isAdmin() { return this.live?.session.role === "administrator"; },
  set(changes) { Object.assign(this, changes); draw(); },
  /** Replace the current session. If the user and the role are the same, the page stays as it is. */
  startSession(session) {
    const isRenewal = this.live?.isClosed === false && ["user", "role"].every((key) => this.live.session[key] === session[key]);
    if (isRenewal) this.live.session = session;
    else { this.endSession(); connect(session); }
    sessionStorage.setItem("session", JSON.stringify(session));
    this.set({ sessionError: null });
  },
  endSession(changes) {
    this.live?.close();
    sessionStorage.removeItem("session");
    this.set({ ...sessionState(), ...changes });
  },
  showService(service) { this.set({ service }); refreshAvailability(); },
  /** Send a command and show the response for 15 s, or until the predicate `done` is true for a new status.
   * A command that gets no response is not retried, because it may already have started. One that is under way is not sent again. */
  sendCommand(target, body, options = {}) {
    const { pendingCommands } = this;
    const key = JSON.stringify([target, body]);
    if (!pendingCommands.has(key)) pendingCommands.set(key, runCommand(target, body, options).finally(() => pendingCommands.delete(key)));
    return pendingCommands.get(key);
  },
  showResult(result, done = null) {
    this.set({ result, done });
    clearTimeout(clearResultTimer);
    clearResultTimer = setTimeout(() => this.set({ result: "", done: null }), 15000);
  },
};

async function runCommand(target, body, { timeoutMs, done = null, avoidNode }) {
  const { live } = model;
  clearTimeout(clearResultTimer);
  model.set({ result: t("asked"), done: null });
  const response = await live.request(target, body, timeoutMs, avoidNode).catch(() => null);
  const result = await response?.json().catch(() => null) ?? null;
  if (live !== model.live) return null; // The result is not for the user who has signed in since.
  model.commandsEnded++;
  model.showResult(result ? resultText(target, body, result) : t("unanswered"), response?.ok ? done : null);
  refreshReports();
  return result;
}

function Header() {
  const { live, status, stale } = model;
  const other = catalogue.language === "en" ? "ja" : "en";
  const switchLanguage = () => { localStorage.setItem("language", other); setLanguage(other); draw(); };
  return html`<header class="top"><div class="wide"><a class="brand" href="#/"><svg viewBox="0 0 25 16" aria-hidden="true"><circle cx="17" cy="8" r="6.9" fill="none" stroke="currentColor" stroke-width="1.7"/><circle cx="8" cy="8" r="7.8" fill="currentColor"/></svg>${status?.cluster ?? "Kagemusha"}</a>
    ${status && html`<nav aria-label=${t("screens")}><ul>${Object.keys(SCREENS).filter((screen) => ({ pools: hasPools(model), applications: model.isAdmin, configuration: model.isAdmin }[screen] ?? true)).map((screen) => html`<li key=${screen}><a href="#/${screen}" aria-current=${screen === model.screen ? "page" : undefined}>${t(screen)}</a></li>`)}</ul></nav>
    <p class="connection">${stale ? html`<span class="osf">${shape("osf")}${t("silent-for", { length: duration(live.silentMs()) })}</span>` : html`${shape(live.lacksQuorum ? "isu" : "isp")}${t("live", { node: status.node })}`}</p>`}
    <button type="button" class="plain" lang=${other} onClick=${switchLanguage}>${LANGUAGES[other]}</button>
    ${live && html`<p class="user">${live.session.user}${t("comma")}${t(live.session.role)}</p>`}
    ${live && html`<${SignOut} model=${model} />`}</div></header>`;
}

function Page() {
  const Screen = SCREENS[model.screen];
  const ready = Boolean(model.status);
  return html`<a class="skip" href="#main" onClick=${(event) => { event.preventDefault(); document.getElementById("main").focus(); }}>${t("skip")}</a><${Header} /><${Freshness} model=${model} />
    <main id="main" tabindex="-1"><div class="wide">${model.live && html`<${SessionError} model=${model} />`}${ready ? html`<${Screen} model=${model} />` : model.live ? html`<h1 class="screen">${t("asking")}</h1>` : html`<${SignIn} model=${model} />`}</div></main>
    ${ready && model.dialog && html`<${model.dialog.Box} key="dialog" model=${model} ...${model.dialog} />`}`;
}

let announced = "";
function draw() {
  if (model.status && model.done?.(model.status)) Object.assign(model, { result: "", done: null });
  if (model.status) {
    const { hierarchies } = model.status;
    const worst = worstSummary(model.status);
    const shown = hierarchies.find((hierarchy) => hierarchy.name === model.service) ?? hierarchies[0];
    const tone = model.stale || !worst ? "unknown" : worst.tone;
    const text = model.stale ? t("silent") : worst ? worst.title : model.status.cluster;
    document.body.className = `tone-${model.stale || !shown ? "unknown" : summary(model.status, shown).tone}${model.stale ? " stale" : ""}`;
    updateTab(tone, text);
    if (announced !== text) document.getElementById("say").textContent = announced = text;
  } else {
    document.body.className = document.getElementById("say").textContent = announced = "";
    resetTab();
  }
  render(html`<${Page} />`, document.getElementById("page"));
}

/** Resolve to a report, or to undefined after a failure, which `Freshness` shows until a later poll succeeds. */
const poll = async (target, intervalMs) => (await model.live.poll(target, intervalMs)).report;
let availabilityRequests = 0;
/** Reload the periods of service and the outages of the hierarchy that the Overview shows. */
async function refreshAvailability() {
  const { hierarchies = [] } = model.status ?? {};
  const shown = hierarchies.find(({ name }) => name === model.service) ?? hierarchies[0];
  if (!shown) return;
  const [request, now] = [++availabilityRequests, model.live.now()];
  // A period that has ended needs no health state, for which the agent would query its peers.
  const availability = await poll(`/v1/history/availability?of=${encodeURIComponent(shown.name)}&since=${now - DAY_S}&until=${now}`, HISTORY_POLL_INTERVAL_MS);
  if (availability && request === availabilityRequests) model.set({ availability });
}
let historyTimer;
/** Reload the cluster-wide events, timelines, availability and drills once no event has arrived for `DEBOUNCE_MS`. */
function refreshHistory() {
  clearTimeout(historyTimer);
  historyTimer = setTimeout(async () => {
    if (!model.status) return;
    refreshAvailability();
    const targets = [`/v1/history/events?limit=${MAX_EVENTS}&since=${model.live.now() - 30 * DAY_S}`, "/v1/history/timelines?limit=10", "/v1/drills"];
    const [history, moves, drills] = await Promise.all(targets.map((target) => poll(target, HISTORY_POLL_INTERVAL_MS)));
    model.set({ events: history?.events ?? model.events, timelines: moves?.timelines ?? model.timelines, drills: drills?.drills ?? model.drills });
  }, DEBOUNCE_MS);
}
let isFetchingMirrors = false;
/** Reload the mirror reports. Only one request runs at a time, so an older report never replaces a newer one. */
async function refreshMirrors() {
  if (!model.status || model.stale || document.hidden || isFetchingMirrors || !MIRROR_SCREENS.has(model.screen)) return;
  isFetchingMirrors = true;
  const hasMirrors = model.status.hierarchies.some(({ resources }) => resources.some(({ replicated }) => replicated));
  const mirrors = hasMirrors ? await poll(`/v1/mirrors?peer_timeout_ms=${MIRROR_PEER_TIMEOUT_MS}`, MIRROR_POLL_INTERVAL_MS) : [];
  isFetchingMirrors = false;
  if (mirrors) model.set({ mirrors, mirrorsAt: performance.now() });
}
let screenRequests = 0;
const shownRequests = {}; // By report, the number of the request whose response is shown. An earlier one must not replace it.
function refreshScreenReports() {
  if (!model.status || model.stale) return;
  for (const name of SCREEN_REPORTS[model.screen] ?? []) {
    const request = ++screenRequests;
    poll(`/v1/${name}`, POLL_INTERVAL_MS).then((report) => {
      if (!report || request < shownRequests[name]) return;
      shownRequests[name] = request;
      model.set({ [name]: report.tasks ?? report });
    });
  }
}
function refreshReports() {
  refreshMirrors();
  refreshScreenReports();
}

function connect(session) {
  let source = null;
  let services = "";
  const live = new Live(session, (kind) => {
    if (live !== model.live) return;
    if (kind === "signed-out") return model.endSession({ sessionError: live.rejection });
    // The page opens at the worst fault, and never changes its hierarchy while the user may be about to click.
    if (kind === "status") model.service ??= worstHierarchy(model.status) ?? model.status.hierarchies[0]?.name;
    // The stream carries only this node's events, so the history is also refreshed whenever a service's state changes.
    const previous = services;
    if (kind === "status") services = JSON.stringify(model.status.hierarchies.map(({ owner, verdict, in_sync }) => [owner, verdict.id, verdict.tone, in_sync]));
    if (kind === "event" || services !== previous || (model.live.source && model.live.source !== source)) refreshHistory();
    if (model.live.source !== source) refreshReports();
    source = model.live.source;
    draw();
  });
  model.live = live;
  live.run();
}

function route() {
  const screen = location.hash.slice(2);
  model.set({ screen: Object.hasOwn(SCREENS, screen) ? screen : "overview" });
  refreshReports();
}

await loadLanguages();
setLanguage(initialLanguage());
const storedSession = JSON.parse(sessionStorage.getItem("session"));
await redeemLink(model);
if (storedSession && !model.live) connect(storedSession);
addEventListener("hashchange", () => { redeemLink(model); route(); });
setInterval(() => { if (model.stale) draw(); }, 1000); // While connected, the stream's keepalives trigger these redraws.
setInterval(refreshScreenReports, POLL_INTERVAL_MS);
setInterval(refreshMirrors, MIRROR_POLL_INTERVAL_MS);
setInterval(() => { if (model.status && !model.stale && !document.hidden) refreshHistory(); }, HISTORY_POLL_INTERVAL_MS);
// The second click of a double click would repeat a command, or hit the button that has taken its place.
addEventListener("click", (event) => { if (event.detail > 1 && event.target.closest(".btn")) { event.preventDefault(); event.stopPropagation(); } }, true);
addEventListener("beforeunload", (event) => { if (hasDraft(model)) event.preventDefault(); });
route();
