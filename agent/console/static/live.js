// Live connection to the cluster. Streams the status from one node's agent, and switches to another node if the
// stream goes silent. The status always comes from a single node, so the views of two nodes are never mixed.

const SILENCE_TIMEOUT_MS = 2000; // The stream sends a keepalive ("beat") every second.
const RETRY_DELAY_MS = 1000;

const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

/** Parse server-sent events from a response body. EventSource is not used because it cannot send a bearer token. */
async function* messages(reader) {
  const decoder = new TextDecoder();
  let text = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    text += decoder.decode(value, { stream: true });
    const blocks = text.split("\n\n");
    text = blocks.pop();
    for (const block of blocks) {
      const fields = Object.fromEntries(block.split("\n").map((line) => [line.slice(0, line.indexOf(":")), line.slice(line.indexOf(":") + 2)]));
      yield { kind: fields.event, data: JSON.parse(fields.data) };
    }
  }
}

/** Return whether the node that reported `status` can reach a majority of the voters. */
function hasQuorum(status) {
  const voters = status.nodes.length + (status.arbiter ? 1 : 0);
  const reachable = status.nodes.filter((node) => ["self", "alive"].includes(node.standing)).length;
  return 2 * (reachable + (status.arbiter && !status.arbiter.trouble ? 1 : 0)) > voters;
}

export class Live {
  constructor(session, onChange) {
    this.session = session;
    this.onChange = onChange; // Called with the kind of each message, or with "silence" or "signed-out".
    this.status = null;
    this.lastMessageAt = performance.now(); // The arrival time of the last message.
    this.source = null; // The node whose stream is being followed.
    this.rejection = null; // The response with which a console has rejected the session.
  }

  #closed = new AbortController();
  get isClosed() { return this.#closed.signal.aborted; }
  /** End the stream and all reads, so that nothing more of this session reaches the page. */
  close() { this.#closed.abort(); }

  /** Return the current time on the cluster's clock, in seconds since the epoch. */
  now() { return this.status ? this.status.time + (performance.now() - this.statusAt) / 1000 : Date.now() / 1000; }
  silentMs() { return performance.now() - this.lastMessageAt; }
  get stale() { return this.silentMs() > SILENCE_TIMEOUT_MS; }

  /** Send a GET request, or a POST if `body` is given. If the current node is `avoidNode`, prefer another live node. */
  async request(target, body, timeoutMs = 16000, avoidNode = null) {
    const current = this.source ?? this.session.node;
    const other = this.status?.nodes.find((peer) => peer.standing === "alive" && peer.name !== avoidNode)?.name;
    const node = current === avoidNode && other ? other : current;
    return fetch(this.address(node) + target, {
      method: body === undefined ? "GET" : "POST",
      body: body && JSON.stringify(body),
      headers: this.headers(),
      signal: AbortSignal.any([AbortSignal.timeout(timeoutMs), ...(body === undefined ? [this.#closed.signal] : [])]),
    });
  }
  headers() { return { Authorization: `Bearer ${this.session.token}` }; }
  address(node) { return node === this.session.node ? "" : this.session.consoles[node]; }

  async run() {
    while (!this.isClosed) {
      const connection = await this.#connectToAny();
      if (connection) await this.#follow(connection);
      else await sleep(RETRY_DELAY_MS);
      this.source = null;
      this.onChange("silence");
    }
  }

  /** Connect to all consoles and return the first usable connection, or null if there is none.
   * A node without quorum is chosen only if no other node responds in time. A node that reports an older term is rejected. */
  async #connectToAny() {
    const attempts = Object.keys(this.session.consoles).map((node) => ({ node, abort: new AbortController() }));
    try {
      const chosen = await Promise.any(attempts.map((attempt) => this.#connect(attempt)));
      for (const attempt of attempts) if (attempt !== chosen) attempt.abort.abort();
      return chosen;
    } catch {
      return null; // No node responded with a usable status.
    }
  }

  async #connect(attempt) {
    if (!this.status && attempt.node !== this.session.node) await sleep(SILENCE_TIMEOUT_MS); // Prefer the node that served this page.
    attempt.abort.signal.throwIfAborted();
    const response = await fetch(`${this.address(attempt.node)}/v1/stream`, { headers: this.headers(), signal: AbortSignal.any([attempt.abort.signal, this.#closed.signal]) });
    if (response.status === 401) {
      this.rejection = await response.json();
      this.close();
      this.onChange("signed-out");
    }
    if (!response.ok) throw new Error(response.statusText);
    const timer = setTimeout(() => attempt.abort.abort(), 2 * SILENCE_TIMEOUT_MS);
    attempt.messages = messages(response.body.getReader());
    let status = null;
    // A console caches the last status even after its agent has stopped, so only a keepalive proves that the agent is alive.
    for await (const message of { [Symbol.asyncIterator]: () => ({ next: () => attempt.messages.next() }) }) {
      if (message.kind === "status") status = message.data;
      if (message.kind === "beat" && status) break;
    }
    clearTimeout(timer);
    if (!status) throw new Error("the stream ended before it sent a status");
    if (!hasQuorum(status)) await sleep(SILENCE_TIMEOUT_MS);
    if (this.#isOlder(status)) throw new Error("the node reports an older term than the one already shown");
    attempt.status = status;
    return attempt;
  }

  #isOlder(status) {
    const terms = new Map(this.status?.hierarchies.map((hierarchy) => [hierarchy.name, hierarchy.term]));
    return status.hierarchies.some((hierarchy) => hierarchy.term < (terms.get(hierarchy.name) ?? 0));
  }

  async #follow({ node, abort, messages: stream, status }) {
    this.source = node;
    this.#handleMessage({ kind: "status", data: status });
    let timer;
    const resetTimeout = () => { clearTimeout(timer); timer = setTimeout(() => abort.abort(), SILENCE_TIMEOUT_MS); };
    try {
      resetTimeout();
      for await (const message of stream) { resetTimeout(); this.#handleMessage(message); }
    } catch { /* The stream was closed or timed out; run() reconnects. */ }
    clearTimeout(timer);
    abort.abort();
  }

  #handleMessage({ kind, data }) {
    this.lastMessageAt = performance.now();
    if (kind === "status") { this.status = data; this.statusAt = this.lastMessageAt; }
    this.onChange(kind);
  }
}
