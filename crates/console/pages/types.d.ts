// The replies of /console/api.

interface Entry<T> { sequence: number; time_ms: number; data: T }

interface Sample {
  commands_per_second: number; errors_per_second: number; p50_us: number | null; p99_us: number | null; lag: number;
  replicas: number; leaders: number; keys: number; data_bytes: number; resident_bytes: number | null;
  connections: number; uptime_s: number; not_ready: string | null;
  /** Absent from other nodes' samples until every node is upgraded. */
  resources?: Resources;
  /** Likewise. */
  cache?: CacheFigures;
  /** Likewise. */
  memory?: MemoryUses;
}

interface MemoryUses { data: number; indexes: number; feeds: number; logs: number; clients: number; jobs: number; other: number }

interface CacheFigures {
  hits_per_second: number; misses_per_second: number; evicted_per_second: number; expired_per_second: number; memory_limit_bytes: number;
}

interface Resources {
  cpu_percent: number | null; disk_available_bytes: number | null; disk_total_bytes: number | null; disk_reserve_bytes: number;
  maxmemory_bytes: number; longest_turn_us: number; jobs_running: number; jobs_waiting: number;
}

interface Place { node: number; host: string | null; address: string | null }

interface Message { problem: string; advice: string; places: Place[]; next_command: string; next_host: string | null }

/** Stands for the same condition in each of `partitions`. */
interface Condition extends Message {
  kind: string; severity: "critical" | "degraded" | "warning"; node: number | null; keyspace: string | null; partitions: number[];
}

interface Cause extends Message { kind: string; severity: Condition["severity"]; nodes: number[]; since_ms: number | null; conditions: Condition[] }

interface Runbook { kind: string; meaning: string; steps: { text: string; command: string | null }[] }

/** The worst conditions and causes come first. There is a runbook for the kind of each cause. */
interface ClusterHealth {
  partitions: number; unavailable_partitions: number; under_replicated_partitions: number; conditions: Condition[]; causes: Cause[];
  runbooks: Runbook[];
}

interface LogEvent { kind: string; warning: boolean; group: number | null; message: string }

interface Member {
  id: number; address: string; alive: boolean; host: string; core: number | null; region: string; edge: boolean; gateway: boolean;
  sequence: number; samples: Entry<Sample>[]; events: Entry<LogEvent>[];
}

interface Cluster {
  cluster: string; version: string; node: number; now_ms: number; nodes: Member[]; round_trips: { from: string; to: string; ms: number }[];
  local_scans: boolean;
}

interface Placement { node: number; zone: string; drained: boolean }

interface Keyspace {
  name: string; state: string; database: number; prefix: string | null; replication: string; partitioning: string;
  partitions: number; replicas: number; acks: number | null; reads: string; durability: string; feed?: number; rate?: number;
  maxmemory: number; eviction: string;
  home?: string | null; regions?: string[]; survive?: string | null; readers?: string[]; maxstaleness?: number | null;
  change?: Change | null; cancelled?: string | null;
}

interface Replica {
  node: number; role: string; state: string; lag: number | null; keys: number | null; position?: number | null;
  reader?: boolean; staleness_ms?: number | null;
}

interface Partition {
  partition: number; group: number; start: string | number | null; end: string | number | null; leader: number | null;
  term: number | null; keys: number | null; bytes: number | null; replicas: Replica[];
}

interface KeyspaceInfo extends Keyspace {
  keys: number | null; bytes: number | null; layout: Partition[]; storage?: string;
  resident_bytes?: number | null; cold_keys?: number | null; hit_rate?: number | null; miss_latency_us?: number | null;
}

/** A catalog leader of an earlier release reports no progress of a move, and no time remaining. */
interface Move {
  keyspace: string; partition: number; add: number[]; remove: number[]; leader: number | null; bytes: number; state: string;
  bytes_copied?: number | null; remaining_seconds?: number | null; total_remaining_seconds?: number | null;
}

interface Change {
  keyspace: string; kind: string; automatic: boolean; phase: string; percent: number; keys_copied: number; bytes_copied: number;
  backlog_bytes: number; writers_slowed: boolean; restarts: number; policy: string; obstacle: string | null; remaining_seconds?: number | null;
}

interface Loss { partition: number; epoch: number; node: number; count: string; entries: number; commands: string[][] }

/** `lag` is null if there is an error. */
interface FeedReader {
  name: string; keyspaces: string; saved_ms: number; lag: { bytes: number; ms: number } | null; has_gap: boolean; error: string | null;
}

interface Load { name: string; requests: number; requests_per_second: number; read_share: number }

/** What all replies of KEYSPACE PROFILE have. */
interface Gathered {
  nodes: { id: number; zone: string; answered: number; requests: number; requests_per_second: number }[];
  missing_nodes: number[]; round_trip_us: number | null;
}

type Feature = `${"" | "cross_tag_" | "cross_prefix_"}${"multi_key" | "scripts" | "transactions"}` | `undeclared_${"keys" | "tags" | "prefixes"}` |
  "watches" | "blocking" | "deadlines" | "conditional_writes" | "once";

interface Profile extends Load, Gathered, Record<Feature, number> {
  kind: string; window_ms: number; commands: Record<string, number | undefined>; script_commands: Record<string, number | undefined>;
  options: Record<string, string[] | undefined>; possible_commands: string[]; possible_features: string[]; types: Record<string, number>;
  value_bytes: { samples: number; p50: number; p99: number }; hot_keys: { key: string; requests: number; share: number }[]; hidden_hot_keys: number;
}

/** A node that a page of the whole cluster lacks. */
interface Missing { node: number; reason: "down" | "absent" | "silent" | "upgrading" }

interface Period {
  commands: { name: string; calls: number; failed: number; total_us: number; p50_us: number; p99_us: number }[];
  keyspaces: Record<string, { hits: number; misses: number; evicted: number; expired: number }>;
}

/** `requests` is by keyspace, and by prefix as `PREFIX:*`. */
interface Counts {
  recent: Period; lifetime: Period; missing: Missing[];
  per_second: Record<"commands" | "evicted" | "requests", Record<string, number>> & { requests_by_node: Record<string, Record<string, number>> };
}

/** A word that the user may not see is null. */
interface SlowCommand { node: number; id: number; time_ms: number; duration_us: number; words: (string | null)[]; address: string; client: string }

interface Client {
  id: string; address: string; name: string; user: string; library: string; flags: string; database: number; age_s: number; idle_s: number;
  last_command: string; commands: number; output_bytes: number;
}

/** What the user may not ask for is null. */
interface Key { name: string; is_shortened: boolean; kind: string | null; ttl_ms: number | null }

interface AccountRequest { purpose: string; keyspace: string | null; bytes: number; waited_ms: number }

interface MemoryAccount {
  request_limit_bytes: number; capacity_bytes: number; cursor_bytes: number; waits: number; retries: number; refusals: number;
  purposes: { name: string; held_bytes: number; waiting: number; wanted_bytes: number }[];
  holders: AccountRequest[]; waiters: AccountRequest[]; longest_wait_ms: number;
}

interface Replies {
  account: { nodes: Record<string, MemoryAccount>; missing: Missing[] };
  counts: Counts; slow: { commands: SlowCommand[]; thresholds_us: Record<string, number>; missing: Missing[] };
  past: { now_ms: number; nodes: Record<string, { step_ms: number; samples: { age_ms: number; data: Sample }[] } | undefined>; missing: Missing[] };
  clients: { nodes: Record<string, { connected: number; matching: number; clients: Client[] }>; missing: Missing[] };
  keys: { user: string; keys: Key[]; next: string | null };
  key: Key & { memory_bytes: number | null; length: number | null; rows: string[][]; next: string | null; error: string | null };
  backup: { restoring: number; backing_up: number }; topics: string[]; topic: { name: string; order: string };
  profile: Profile; profiles: Gathered & { keyspaces: Load[]; prefixes: Load[] };
  keyspaces: Keyspace[]; nodes: Placement[]; moves: Move[]; transactions: Record<string, unknown>[];
  info: KeyspaceInfo; contract: Record<string, string>; losses: Loss[]; health: ClusterHealth;
  feeds: { bytes: Record<string, number>; disk_bytes: number; readers: FeedReader[] };
  indexes: IndexName[]; index: IndexInfo; search: { total: number; hits: { key: string; score: string; fields: string[][] }[] };
}

/** An index, or an alias of `index`. */
interface IndexName { database: number; name: string; index: string }
/** The reply of FT.INFO in RESP2, where fractions are strings. */
interface IndexInfo {
  index_definition: { key_type: string; prefixes: string[]; filter?: string }; attributes: (string | number)[][]; temporary_seconds?: number;
  num_docs: number; indexing: number; percent_indexed: string; total_index_memory_sz_mb: string; hash_indexing_failures: number;
  "Index Errors": { "last indexing error": string; "last indexing error key": string };
}

/** The latest reply, and the error of the latest attempt if that failed. */
interface Resource<T> { value?: T; error?: string }

type Child = Node | string | number | null | undefined | false | Child[];
type Attributes = Record<string, string | number | false | undefined>;
type Tone = "good" | "warn" | "bad" | "plain";
type Tile = [label: string, value: string, tone?: Tone];
interface Health { tone: Tone; label: string }
