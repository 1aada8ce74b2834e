// Types and requests of the admin API, `/-/admin/v1/`.
import { admin } from "./request.ts";
import type { Page } from "./s3.ts";

export interface Whoami {
  user: string;
  arn: string;
  root: boolean;
  /** The actions that the user is allowed to perform. */
  may: string[];
}

/** Only `id` and `state` are set for a disk that has never been reported by its node. */
export interface Disk {
  id: number;
  state: "up" | "waiting" | "draining" | "lost" | "out";
  healthy: boolean | null;
  /** Whether the node is still opening or refilling the disk. */
  late: boolean | null;
  /** The disk's directory; set only if the disk is out of service. */
  folder: string | null;
  /** Why the disk is out of service. */
  why: string | null;
  used_bytes: number | null;
  capacity_bytes: number | null;
}

export interface Node {
  id: number;
  state: "up" | "DOWN" | "out" | "waiting" | "draining" | "empty";
  /** Whether the node is up but slow to respond. */
  suspected: boolean;
  /** Whether the node runs, but counts as down because most gateways cannot reach it. */
  unreachable: boolean;
  rack: string;
  /** Time since the node last responded. */
  silent_ms: number | null;
  used_percent: number | null;
  endpoints: string[];
  /** Number of shards that remain to be rebuilt. */
  shards_left: number;
  /** The node's disks. */
  targets: Disk[];
}

export interface KmsKey {
  id: string;
  description: string;
  state: "enabled" | "disabled" | "pending-deletion";
  restricted: boolean;
  created_s: number;
  rotated_s: number | null;
  delete_at_s: number | null;
  versions: number;
}

export interface BucketImport {
  bucket: string;
  source: string;
  state: "copying" | "interrupted" | "copied" | "incomplete";
  versions_done: number;
  bytes_done: number;
  bytes_total: number;
  /** null until the source has been counted. */
  percent: number | null;
  bytes_per_second: number;
  seconds_left: number | null;
}

export interface Job {
  name: string;
  state: "enabled" | "paused" | "waiting for space" | "failing" | "not started";
  processes: number;
  /** What the rate and the limit count; null if the job has no rate. */
  unit: string | null;
  per_second: number;
  /** 0 means unlimited, and null the limit in each process's configuration. */
  limit_per_second: number | null;
  effect_of_pause: string;
  failure: { process: string; reason: string } | null;
  panics: { process: string; message: string; seconds_ago: number }[];
}

export interface Share {
  user: string;
  account: string;
  weight: number;
  bytes_per_second: number | null;
  requests_per_second: number | null;
}

type Severity = "ok" | "warning" | "critical";

export interface Cluster {
  cluster: string;
  health: {
    state: Severity;
    sentence: string;
    notes: string[];
    /** The summary and some of the notes. The finding about the nodes is present even if it is `ok`. */
    findings: { kind: string; state: Severity; sentence: string }[];
  };
  nodes_that_may_be_lost: number | null;
  disks_that_may_be_lost: number | null;
  metadata_replicas_that_may_be_lost: number | null;
  hosts: { count: number; may_be_lost: number | null };
  stripes_unreadable: number;
  stripes_below_full_width: number;
  /** False if the stripe counts above come from an incomplete scan. */
  stripes_counted_all: boolean;
  space: {
    used_bytes: number;
    capacity_bytes: number;
    object_bytes_left: number;
    object_bytes_left_at_full_width: number;
  };
  repair: {
    state: "idle" | "waiting" | "running" | "stalled" | "paused";
    shards_left: number;
    bytes_per_second: number;
    seconds_left: number | null;
  };
  jobs: Job[];
  maintenance_seconds_left: number;
  broken_links: { from: string; to: string }[];
  wrong_clocks: { process: string; offset_ms: number }[];
  slow_disks: { node: number; target: number; operation: string; seconds: number; median_seconds: number }[];
  rebalancing: {
    slots_moving: number;
    slots_waiting: number;
    bytes_left: number;
    seconds_left: number | null;
    paused: boolean;
  };
  scrub?: { shards_left: number; ended_seconds_ago: number | null; disks_reading: number };
  imports?: BucketImport[];
  metadata_groups: {
    group_id: number;
    leader: string;
    leader_id: number | null;
    /** The voter counts as display text, such as "2 of 3, 1 catching up". */
    voters: string;
    /** Number of voters that are up to date. */
    voters_there: number;
    voters_total: number;
    /** Number of further replica failures that the group tolerates. */
    may_lose: number;
  }[];
  /** The registered gateways, each with the time since its last heartbeat. */
  leases: { gateway: string; silent_ms: number | null }[];
  /** The delivery backlog of each event target, by target name. */
  events: Record<string, { waiting: number; dropped: number; error: string }>;
  encryption_keys: KmsKey[];
  /**
   * How long a node may be down before it is marked out. 0 means never. Null if the metadata leader runs a release that
   * does not report this setting.
   */
  node_out_after_ms: number | null;
  /** Ids of nodes with disks that are waiting to be added. */
  waiting: number[];
  nodes: Node[];
}

export interface RequestStats {
  operation: string;
  /** The status class, such as `2xx`. */
  status: string;
  count: number;
  seconds: { mean: number | null; p50: number | null; p99: number | null };
}

export interface Traffic {
  gateway: string;
  uptime_seconds: number;
  requests: RequestStats[] | null;
  counters: Record<string, number>;
}

export interface AuditEntry {
  time: string;
  request_id: string;
  /** Distinguishes the entries of one request. Absent in the first. */
  entry?: number;
  source?: string | null;
  principal?: string | null;
  access_key?: string | null;
  action?: string | null;
  resource?: string | null;
  decision?: string | null;
  reason?: string | null;
  method?: string | null;
  path?: string | null;
  status?: number | null;
  error?: string | null;
  bytes_in?: number | null;
  bytes_out?: number | null;
  duration_ms?: number | null;
  user_agent?: string | null;
}

export interface Usage {
  objects: number;
  bytes: number;
  quota_objects: number | null;
  quota_bytes: number | null;
}

export interface Bucket {
  name: string;
  created_ms: number;
  /** Set only for a cache bucket. */
  cache_expire_after_s?: number | null;
  /** Null unless the user owns the bucket or has `tenfour:GetCluster`. */
  usage: Usage | null;
}

export interface Permissions {
  actions: string[];
  /** Prefixes where the user has more permissions than at the requested prefix. */
  prefixes?: string[];
  /** ARNs of the event targets that notification rules can name. */
  event_targets?: string[];
}

export interface PermissionScope {
  bucket?: string;
  prefix?: string;
  key?: string;
  user?: string;
  group?: string;
  role?: string;
}

/** Rates are per second, and latencies in seconds. */
export interface HistoryPoint {
  time_ms: number;
  requests: number;
  client_errors: number;
  server_errors: number;
  bytes_in: number;
  bytes_out: number;
  p50: number | null;
  p99: number | null;
  used_bytes: number | null;
  capacity_bytes: number | null;
}

export interface Replica {
  /** Null if the replica does not respond. */
  id: number | null;
  address: string;
  groups: { group: number; leader: boolean; voter: boolean; entries_behind: number }[];
}

export interface Backup {
  number: number;
  taken_ms: number;
  bytes: number;
}

export type Deployment =
  | { kind: "local"; directory: string }
  | { kind: "shared-file" | "separate-files"; file: string }
  | { kind: "kubernetes"; pod: string }
  | { kind: "unknown" };

export interface AccessDecision {
  allowed: boolean;
  reason: string;
  principal: string;
  action: string;
  resource: string;
}

export const getWhoami = () => admin<Whoami>("whoami");
export const getCluster = (signal?: AbortSignal) => admin<Cluster>("cluster", undefined, signal);
export const getTraffic = (signal?: AbortSignal) => admin<Traffic>("traffic", undefined, signal);
export const explainAccess = (user: string, action: string, resource: string) =>
  admin<AccessDecision>("explain", { user, action, resource });

export const getAuditLog = async (signal?: AbortSignal): Promise<AuditEntry[]> =>
  (await admin<{ requests: AuditEntry[] }>("audit?limit=200", undefined, signal)).requests;

export const getDeployment = () => admin<Deployment>("deployment");
export const getServices = (signal?: AbortSignal) =>
  admin<{ replicas: Replica[]; backups: Backup[] }>("services", undefined, signal);
export const getPermissions = (scope: PermissionScope) =>
  admin<Permissions>(`permissions?${new URLSearchParams({ ...scope })}`);
export const getHistory = async (seconds: number, signal?: AbortSignal): Promise<HistoryPoint[]> =>
  (await admin<{ points: HistoryPoint[] }>(`history?seconds=${seconds}`, undefined, signal)).points;

/** Enough pages to scan all buckets: the gateway examines 2,000 per request, and a cluster has at most a million. */
const EMPTY_PAGES_MAX = 500;

/** Returns the next non-empty page of the buckets that the user may use. */
export async function listBuckets(prefix: string, token: string | undefined, limit: number): Promise<Page<Bucket>> {
  let page: Page<Bucket> = { items: [], next: token };
  for (let pageCount = 0; pageCount < EMPTY_PAGES_MAX; pageCount++) {
    const query = new URLSearchParams({ prefix, token: page.next ?? "", limit: String(limit) });
    const { buckets, next } = await admin<{ buckets: Bucket[]; next: string | null }>(`usable-buckets?${query}`);
    page = { items: buckets, next: next ?? undefined };
    if (buckets.length || !next) break;
  }
  return page;
}

export type NodeAction = "drain" | "add" | "return" | "remove" | "replace";

/** Applies an action to a node, and returns the gateway's description of what happens next. */
export async function updateNode(
  nodeId: number,
  action: NodeAction,
  options: Record<string, unknown> = {},
): Promise<string> {
  return (await admin<{ told: string }>(`nodes/${nodeId}/${action}`, options)).told;
}

/** Runs a `tenfour admin` command, such as `kms/rotate`, in the gateway. */
const runAdminCommand = (name: string, options: Record<string, string | boolean> = {}) =>
  admin<unknown>(`commands/admin/${name}`, options);

/** Sets a bucket's quota. A `null` value removes that limit. */
export const setQuota = (bucket: string, maxBytes: number | null, maxObjects: number | null) =>
  runAdminCommand("quota/set", { bucket, bytes: String(maxBytes ?? "none"), objects: String(maxObjects ?? "none") });

export type KeyAction = "rotate" | "enable" | "disable" | "restrict" | "unrestrict" | "delete" | "cancel-deletion";

export const createKmsKey = (id: string, description: string) => runAdminCommand("kms/create", { id, description });
export const updateKmsKey = (id: string, action: KeyAction) =>
  runAdminCommand(`kms/${action}`, action === "delete" ? { id, confirm: id } : { id });
export const backUpMetadata = () => runAdminCommand("backup-metadata");
export const startMaintenance = (period: string) => runAdminCommand("maintenance", { for: period });
export const endMaintenance = () => runAdminCommand("maintenance", { end: true });
export const setJobPaused = (job: string, isPaused: boolean) =>
  admin<unknown>(`commands/job/${isPaused ? "pause" : "resume"}`, { job });

/** The command also lists storage quotas, which have no weight. */
export const getShares = async (): Promise<Share[]> =>
  ((await runAdminCommand("quota/show")) as object[]).filter((row): row is Share => "weight" in row);
