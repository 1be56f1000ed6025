// Polls the node. Only what the current view reads is fetched.

const CLUSTER_INTERVAL_MS = 400;
const SILENCE_MS = 1500;
const TIMEOUT_MS = 6000;
const ENTRIES_MAX = 600;
/** Browsers open six connections to a host; node health must not wait for one. */
const CONCURRENT_MAX = 3;
const REQUEST_GAP_MS = 100;
/** How often each kind of resource is fetched again, if not every second. */
const INTERVALS_MS = new Map([
  ["keys", Infinity], ["key", Infinity], ["search", Infinity], ["past", 10000], ["topic", 10000], ["slow", 2000], ["clients", 2000], ["index", 2000],
]);

/** @type {Map<string, Resource<unknown> & {kind: string, dueMs: number, wanted: boolean}>} */
const resources = new Map();
/** @type {Cluster | undefined} */
let cluster;
/** @type {string | undefined} */
let failure;

/** @param {number} ms */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** @param {string} path @returns {Promise<unknown>} */
async function get(path) {
  // A relative URL would inherit credentials from the address bar, which fetch refuses.
  const url = new URL(`console/api/${path}`, location.origin + location.pathname);
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error((await response.text()).trim());
  return response.json();
}

/** @param {unknown} error */
const reason = (error) => (error instanceof Error ? error.message : String(error));

/** A browser would resolve `.` and `..`, however they are percent-encoded. The server reads `\xNN` as a byte. @param {string} name */
const segment = (name) => encodeURIComponent(name === "." || name === ".." ? name.replaceAll(".", "\\x2e") : name);

/** @template {keyof Replies} K @param {K} kind @param {string[]} names @returns {Resource<Replies[K]>} */
export function read(kind, ...names) {
  const path = [kind, ...names.map(segment)].join("/");
  const resource = resources.get(path) ?? { kind, dueMs: 0, wanted: true };
  resource.wanted = true;
  resources.set(path, resource);
  return /** @type {Resource<Replies[K]>} */ (resource);
}

/** Runs a view, then forgets the resources that it did not read. @param {(cluster: Resource<Cluster>) => void} view */
export function track(view) {
  for (const resource of resources.values()) resource.wanted = false;
  view({ value: cluster, error: failure });
  for (const [path, resource] of resources) if (!resource.wanted) resources.delete(path);
}

/** Fetches the resources of this kind again soon. @param {string} kind */
export function refresh(kind) {
  for (const resource of resources.values()) if (resource.kind === kind) resource.dueMs = 0;
}

/** @param {Cluster} state */
const liveness = ({ nodes }) => nodes.map(({ alive }) => alive).join();

async function refreshCluster() {
  const cursors = cluster?.nodes.map((node) => `${node.id}=${node.sequence}`).join("&") ?? "";
  const next = /** @type {Cluster} */ (await get(`cluster?${cursors}`));
  for (const node of next.nodes) {
    const known = cluster?.nodes.find(({ id }) => id === node.id);
    if (!known) continue;
    node.sequence ||= known.sequence;
    node.samples = [...known.samples, ...node.samples].slice(-ENTRIES_MAX);
    node.events = [...known.events, ...node.events].slice(-ENTRIES_MAX);
  }
  if (liveness(next) !== (cluster && liveness(cluster))) refresh("health");
  cluster = next;
}

/** @param {() => void} changed */
async function pollCluster(changed) {
  for (; ; await sleep(CLUSTER_INTERVAL_MS)) {
    if (document.hidden) continue;
    const silence = setTimeout(() => {
      failure = "no reply";
      changed();
    }, SILENCE_MS);
    failure = await refreshCluster().then(() => undefined, reason);
    clearTimeout(silence);
    changed();
  }
}

/** @param {() => void} changed */
async function pollResources(changed) {
  for (; ; await sleep(REQUEST_GAP_MS)) {
    const due = [...resources].filter(([, { dueMs }]) => dueMs <= performance.now());
    if (document.hidden || due.length === 0) continue;
    const [path, resource] = due.reduce((first, other) => (other[1].dueMs < first[1].dueMs ? other : first));
    const isFirst = resource.dueMs === 0;
    resource.dueMs = Infinity;
    Object.assign(resource, await get(path).then((value) => ({ value, error: undefined }), (error) => ({ error: reason(error) })));
    resource.dueMs = performance.now() + (INTERVALS_MS.get(resource.kind) ?? 1000);
    if (isFirst) changed();
  }
}

/** @param {() => void} changed */
export function start(changed) {
  void pollCluster(changed);
  for (let poller = 0; poller < CONCURRENT_MAX; poller++) void pollResources(changed);
}
