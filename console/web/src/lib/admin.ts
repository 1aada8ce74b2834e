// Types and requests of the admin API, `/-/admin/v1/`.
import { admin } from "./request.ts";

export interface Whoami {
  user: string;
  arn: string;
  root: boolean;
  may: string[];
}

/** Only `id` and `state` are set for a disk that has never been reported by its node. */
export interface Disk {
  id: number;
  state: "up" | "waiting" | "draining" | "lost" | "out";
  healthy: boolean | null;
  late: boolean | null;
  /** The disk's directory; set only if the disk is out of service. */
  folder: string | null;
  why: string | null;
  used_bytes: number | null;
  capacity_bytes: number | null;
}

export interface Node {
  id: number;
  state: "up" | "DOWN" | "out" | "waiting" | "draining" | "empty";
  suspected: boolean;
  rack: string;
  silent_ms: number | null;
  used_percent: number | null;
  endpoints: string[];
  shards_left: number;
  targets: Disk[];
}

export interface Cluster {
  cluster: string;
  health: { state: "ok" | "warning" | "critical"; sentence: string; notes: string[] };
  nodes_that_may_be_lost: number | null;
  disks_that_may_be_lost: number | null;
  metadata_replicas_that_may_be_lost: number | null;
  stripes_unreadable: number;
  stripes_below_full_width: number;
  stripes_counted_all: boolean;
  space: {
    used_bytes: number;
    capacity_bytes: number;
    object_bytes_left: number;
    object_bytes_left_at_full_width: number;
  };
  repair: { shards_left: number; bytes_per_second: number; seconds_left: number | null };
  rebalancing: {
    slots_moving: number;
    slots_waiting: number;
    bytes_left: number;
    seconds_left: number | null;
    paused: boolean;
  };
  scrub?: { shards_left: number; ended_seconds_ago: number | null; disks_reading: number };
  metadata_groups: { group: string; may_lose: number; voters: string; leader: string }[];
  metadata_backup?: { taken_ms: number | null } | null;
  disks_out: string[];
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
  name: string;
  owner: string;
  objects: number;
  bytes: number;
  quota_objects: number | null;
  quota_bytes: number | null;
}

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

/** Usage of the buckets whose names sort after `after`. */
export const getUsage = async (after: string, limit: number): Promise<Usage[]> =>
  (await admin<{ buckets: Usage[] }>(`usage?${new URLSearchParams({ after, limit: String(limit) })}`)).buckets;

export type NodeAction = "drain" | "add" | "return" | "remove" | "replace";

/** Applies an action to a node, and returns the gateway's description of what happens next. */
export async function updateNode(
  node: number,
  action: NodeAction,
  options: Record<string, unknown> = {},
): Promise<string> {
  return (await admin<{ told: string }>(`nodes/${node}/${action}`, options)).told;
}
