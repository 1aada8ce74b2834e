// The list of nodes, including those waiting to be added.
import { useState } from "preact/hooks";
import { type Cluster, getServices, type Node, updateNode } from "../lib/admin.ts";
import { formatBytes, pluralize } from "../lib/format.ts";
import { href } from "../lib/route.ts";
import { ErrorNotice, Field, Heading, Loading, Pager, Status, showToast, UsageBar } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useLoad, useLocalPages } from "../ui/load.ts";
import { AddNodeAdvice, nodeHosts } from "./advice.tsx";
import { useCluster } from "./overview.tsx";
import { isAllowed, type PageProps } from "./props.ts";

const PAGE_SIZE = 100;

export const NODE_STATES: Record<Node["state"], { kind: "ok" | "warning" | "critical" | "plain"; label: string }> = {
  up: { kind: "ok", label: "up" },
  DOWN: { kind: "critical", label: "down" },
  out: { kind: "critical", label: "out of service" },
  waiting: { kind: "plain", label: "waiting to be added" },
  draining: { kind: "warning", label: "draining" },
  empty: { kind: "plain", label: "empty" },
};

export const nodeUsage = (node: Node): { usedBytes: number; capacityBytes: number } => ({
  usedBytes: node.targets.reduce((sum, disk) => sum + (disk.used_bytes ?? 0), 0),
  capacityBytes: node.targets.reduce((sum, disk) => sum + (disk.capacity_bytes ?? 0), 0),
});

export function NodeStatus({ node, cluster }: { node: Node; cluster: Cluster }) {
  const failedDiskCount = node.targets.filter((disk) => disk.healthy === false).length;
  const { kind, label } = NODE_STATES[node.state];
  const slowDiskCount = cluster.slow_disks.filter((disk) => disk.node === node.id).length;
  if (node.unreachable) return <Status kind="critical">running but unreachable</Status>;
  if (node.state === "up" && node.suspected) return <Status kind="warning">slow to respond</Status>;
  if (node.state === "up" && failedDiskCount)
    return <Status kind="warning">up, {pluralize(failedDiskCount, "disk")} out of service</Status>;
  if (node.state === "up" && slowDiskCount)
    return <Status kind="warning">up, {pluralize(slowDiskCount, "slow disk")}</Status>;
  return <Status kind={kind}>{label}</Status>;
}

export function NodeList({ currentUser }: PageProps) {
  const { value: cluster, error, reload } = useCluster();
  const [isConfirming, setConfirming] = useState(false);
  const [filter, setFilter] = useState("");
  const matchesFilter = (node: Node) =>
    `${node.id} ${nodeHosts(node)} ${node.rack} ${NODE_STATES[node.state].label}`.includes(filter);
  const pages = useLocalPages(cluster?.nodes.filter(matchesFilter) ?? [], PAGE_SIZE, [filter]);
  const replicas = useLoad(getServices, ["services"]).value?.replicas;
  if (!cluster)
    return error ? <ErrorNotice error={error} retry={reload} /> : <Loading label="Loading cluster status" />;
  const addWaitingNodes = async () => {
    for (const id of cluster.waiting) showToast(await updateNode(id, "add"));
    reload();
  };
  return (
    <>
      <Heading>Hosts and disks</Heading>
      {cluster.waiting.length > 0 && (
        <div class="notice">
          <p>
            New disks on {pluralize(cluster.waiting.length, "node")} ({cluster.waiting.join(", ")}) are waiting to be
            added.
          </p>
          {isAllowed(currentUser, "tenfour:UpdateCluster") && (
            <button type="button" class="primary" onClick={() => setConfirming(true)}>
              Add disks
            </button>
          )}
        </div>
      )}
      {cluster.nodes.length > PAGE_SIZE / 4 && (
        <Field label="Filter by id, address, rack or state" type="search" value={filter} onInput={setFilter} />
      )}
      <div class="scrollable">
        <table>
          <thead>
            <tr>
              <th scope="col">Node</th>
              <th scope="col">State</th>
              <th scope="col">Disks</th>
              <th scope="col">Used</th>
              <th scope="col" class="wide-only">
                Address
              </th>
              <th scope="col" class="wide-only">
                Rack
              </th>
            </tr>
          </thead>
          <tbody>
            {pages.items.map((node) => (
              <NodeRow key={node.id} node={node} cluster={cluster} />
            ))}
          </tbody>
        </table>
      </div>
      <Pager pages={pages} subject="nodes" />
      <details class="more">
        <summary>Add a host</summary>
        <AddNodeAdvice replicaAddress={replicas?.find(({ id }) => id !== null)?.address} />
      </details>
      {isConfirming && (
        <ConfirmDialog
          title="Add the new disks?"
          confirmLabel="Add disks"
          onConfirm={addWaitingNodes}
          onClose={() => setConfirming(false)}
        >
          <p>
            Some data is rebalanced onto the new disks of {cluster.waiting.map((id) => `node ${id}`).join(", ")}, at the
            configured rate. Clients are not affected. The overview shows the time left.
          </p>
        </ConfirmDialog>
      )}
    </>
  );
}

function NodeRow({ node, cluster }: { node: Node; cluster: Cluster }) {
  const { usedBytes, capacityBytes } = nodeUsage(node);
  const percent = capacityBytes ? (usedBytes / capacityBytes) * 100 : 0;
  // A lost disk that its node no longer reports has been replaced or removed.
  const disks = node.targets.filter((disk) => disk.state !== "lost" || disk.healthy !== null);
  const healthyCount = disks.filter((disk) => disk.healthy !== false && node.state !== "DOWN").length;
  return (
    <tr>
      <th scope="row" class="nowrap">
        <a href={href("host", { id: String(node.id) })}>Node {node.id}</a>
      </th>
      <td>
        <NodeStatus node={node} cluster={cluster} />
      </td>
      <td class="nowrap">
        {healthyCount} of {disks.length}
      </td>
      <td>
        <UsageBar percent={percent} label={`${formatBytes(usedBytes)} of ${formatBytes(capacityBytes)}`} />{" "}
        <span class="small">{percent.toFixed(0)}%</span>
      </td>
      <td class="wide-only">{nodeHosts(node)}</td>
      <td class="wide-only">{node.rack}</td>
    </tr>
  );
}
