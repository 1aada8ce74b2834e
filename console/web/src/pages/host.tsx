// The page of one node: its disks and actions.
import type { Cluster, Disk, Node } from "../lib/admin.ts";
import { formatBytes, formatDuration, formatLatency, pluralize } from "../lib/format.ts";
import { href } from "../lib/route.ts";
import { ErrorNotice, Heading, Loading, Section, Status, UsageBar } from "../ui/components.tsx";
import { nodeHosts, ReplaceDiskAdvice, StartNodeAdvice } from "./advice.tsx";
import { NodeStatus } from "./hosts.tsx";
import { NodeActions } from "./node-actions.tsx";
import { useCluster } from "./overview.tsx";
import { isAllowed, type PageProps } from "./props.ts";

export function NodePage({ params, currentUser }: PageProps) {
  const { value: cluster, error, reload } = useCluster();
  if (!cluster)
    return error ? <ErrorNotice error={error} retry={reload} /> : <Loading label="Loading cluster status" />;
  const node = cluster.nodes.find(({ id }) => String(id) === params.id);
  if (!node) return <p>Node {params.id} is not in the cluster.</p>;
  const failedDisks = node.targets.filter((disk) => disk.healthy === false && !disk.late);
  const hasDirectories = node.targets.some(({ folder }) => folder);
  const selectedDisk = failedDisks.find((disk) => String(disk.id) === params.disk) ?? failedDisks[0];
  return (
    <>
      <nav class="breadcrumbs" aria-label="Path">
        <a href={href("hosts")}>Hosts and disks</a>
      </nav>
      <Heading>Node {node.id}</Heading>
      <p class="summary">
        <NodeStatus node={node} cluster={cluster} />
        {nodeHosts(node) && <span>{nodeHosts(node)}</span>}
        {node.rack && <span>in {node.rack}</span>}
        {node.state !== "up" && (node.silent_ms ?? 0) > 5000 && (
          <span>last seen {formatDuration((node.silent_ms ?? 0) / 1000)} ago</span>
        )}
        {node.shards_left > 0 && <span>{pluralize(node.shards_left, "shard")} to rebuild</span>}
      </p>
      <section aria-labelledby="disks">
        <h2 id="disks">Disks</h2>
        <div class="scrollable">
          <table>
            <thead>
              <tr>
                <th scope="col">Disk</th>
                <th scope="col">State</th>
                <th scope="col">Used</th>
                {hasDirectories && <th scope="col">Directory</th>}
              </tr>
            </thead>
            <tbody>
              {node.targets.map((disk) => (
                <DiskRow key={disk.id} {...{ disk, node, cluster, hasDirectories }} />
              ))}
            </tbody>
          </table>
        </div>
      </section>
      {selectedDisk && node.state !== "DOWN" && (
        <Section title={`Replace disk ${selectedDisk.id}`}>
          <div class="guide">
            <p>The disk's data is rebuilt from the other nodes.</p>
            <ReplaceDiskAdvice disk={selectedDisk} node={node} />
          </div>
        </Section>
      )}
      {(node.state === "DOWN" || node.state === "out") && (
        <Section title="Troubleshooting">
          <div class="guide">
            {node.unreachable ? (
              <p>
                The node sends heartbeats, but most gateways cannot reach it. Check firewalls, routes and MTUs for the{" "}
                <a href={href("services")}>broken links</a>.
              </p>
            ) : (
              <StartNodeAdvice node={node} />
            )}
          </div>
        </Section>
      )}
      {isAllowed(currentUser, "tenfour:UpdateCluster") ? (
        <NodeActions node={node} cluster={cluster} onDone={reload} />
      ) : (
        <p class="muted">You have read-only access. Changes require the permission tenfour:UpdateCluster.</p>
      )}
    </>
  );
}

function diskStatus(disk: Disk, node: Node, isSlow: boolean) {
  if (node.state === "DOWN" || node.state === "out") return <Status kind="plain">node unavailable</Status>;
  if (disk.late) return <Status kind="warning">not ready yet</Status>;
  if (disk.healthy === null && disk.state === "lost") return <Status kind="plain">removed</Status>;
  if (disk.state === "lost") return <Status kind="critical">lost</Status>;
  if (disk.healthy === false) return <Status kind="critical">out of service</Status>;
  if (disk.state === "waiting") return <Status kind="plain">waiting to be added</Status>;
  if (disk.state === "draining" && node.state === "empty") return <Status kind="plain">empty</Status>;
  if (disk.state === "draining") return <Status kind="warning">draining</Status>;
  return isSlow ? <Status kind="warning">slow</Status> : <Status kind="ok">up</Status>;
}

interface DiskRowProps {
  disk: Disk;
  node: Node;
  cluster: Cluster;
  hasDirectories: boolean;
}

function DiskRow({ disk, node, cluster, hasDirectories }: DiskRowProps) {
  const slowness = cluster.slow_disks.find(({ target }) => target === disk.id);
  const { used_bytes: usedBytes, capacity_bytes: capacityBytes } = disk;
  return (
    <tr>
      <th scope="row">Disk {disk.id}</th>
      <td>
        {diskStatus(disk, node, Boolean(slowness))}
        {slowness && (
          <p class="small muted">
            A {slowness.operation} takes {formatLatency(slowness.seconds)}, and {formatLatency(slowness.median_seconds)}{" "}
            on the median disk.
          </p>
        )}
        {disk.why && <p class="small muted">{disk.why}</p>}
      </td>
      <td>
        {usedBytes !== null && capacityBytes ? (
          <>
            <UsageBar
              percent={(usedBytes / capacityBytes) * 100}
              label={`${formatBytes(usedBytes)} of ${formatBytes(capacityBytes)}`}
            />{" "}
            <span class="small">
              {formatBytes(usedBytes)} of {formatBytes(capacityBytes)}
            </span>
          </>
        ) : (
          "–"
        )}
      </td>
      {hasDirectories && <td>{disk.folder}</td>}
    </tr>
  );
}
