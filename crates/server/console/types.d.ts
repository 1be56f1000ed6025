// The replies of /console/api.

interface Entry<T> { sequence: number; time_ms: number; data: T }

interface Sample {
  commands_per_second: number; errors_per_second: number; p50_us: number | null; p99_us: number | null; lag: number;
  replicas: number; leaders: number; keys: number; data_bytes: number; resident_bytes: number | null;
  connections: number; uptime_s: number; not_ready: string | null;
  /** Absent from other nodes' samples until every node is upgraded. */
  resources?: Resources;
}

interface Resources {
  cpu_percent: number | null; disk_available_bytes: number | null; disk_total_bytes: number | null; disk_reserve_bytes: number;
  maxmemory_bytes: number; longest_turn_us: number; jobs_running: number; jobs_waiting: number;
}

/** Stands for the same condition in each of `partitions`. */
interface Condition {
  kind: string; severity: "critical" | "degraded" | "warning"; node: number | null; keyspace: string | null; partitions: number[];
  message: string;
}

/** The worst conditions come first. */
interface ClusterHealth { partitions: number; unavailable_partitions: number; under_replicated_partitions: number; conditions: Condition[] }

interface LogEvent { kind: string; warning: boolean; group: number | null; message: string }

interface Member {
  id: number; address: string; alive: boolean; region: string; edge: boolean;
  sequence: number; samples: Entry<Sample>[]; events: Entry<LogEvent>[];
}

interface Cluster {
  cluster: string; version: string; node: number; now_ms: number; nodes: Member[]; round_trips: { from: string; to: string; ms: number }[];
}

interface Placement { node: number; zone: string; drained: boolean }

interface Keyspace {
  name: string; state: string; database: number; prefix: string | null; replication: string; partitioning: string;
  partitions: number; replicas: number; acks: number | null; reads: string; durability: string; feed?: number;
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

interface KeyspaceInfo extends Keyspace { keys: number | null; bytes: number | null; layout: Partition[] }

interface Move { keyspace: string; partition: number; add: number[]; remove: number[]; leader: number | null; bytes: number; state: string }

interface Change {
  keyspace: string; kind: string; automatic: boolean; phase: string; percent: number; keys_copied: number; bytes_copied: number;
  backlog_bytes: number; writers_slowed: boolean; restarts: number; policy: string; obstacle: string | null;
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

interface Replies {
  profile: Profile; profiles: Gathered & { keyspaces: Load[]; prefixes: Load[] };
  keyspaces: Keyspace[]; nodes: Placement[]; moves: Move[]; transactions: Record<string, unknown>[]; topics: Record<string, unknown>[];
  info: KeyspaceInfo; contract: Record<string, string>; losses: Loss[]; health: ClusterHealth;
  feeds: { bytes: Record<string, number>; readers: FeedReader[] };
}

/** The latest reply, and the error of the latest attempt if that failed. */
interface Resource<T> { value?: T; error?: string }

type Child = Node | string | number | null | undefined | false | Child[];
type Attributes = Record<string, string | number | false | undefined>;
type Tone = "good" | "warn" | "bad" | "plain";
interface Health { tone: Tone; label: string }
