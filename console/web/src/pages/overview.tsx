// The cluster overview: health, problems and their remedies, capacity and traffic.
import type { ComponentChildren } from "preact";
import { type BucketImport, type Cluster, getCluster, type Node } from "../lib/admin.ts";
import { formatBytes, formatCount, formatDuration, pluralize } from "../lib/format.ts";
import { href } from "../lib/route.ts";
import { ErrorNotice, Heading, Loading, Status, UsageBar } from "../ui/components.tsx";
import { type LoadState, useLoad } from "../ui/load.ts";
import { TrafficSection } from "./traffic.tsx";

const POLL_INTERVAL_MS = 3000;

/** Drops the last status when a poll fails, so that no page shows a cluster in an outage as healthy. */
export function useCluster(): LoadState<Cluster> {
  const load = useLoad(getCluster, ["cluster"], POLL_INTERVAL_MS);
  return load.error ? { ...load, value: undefined } : load;
}

const HEALTH_LABELS = { ok: "Healthy", warning: "Warning", critical: "Critical" };

export function Overview() {
  const { value: cluster, error, reload } = useCluster();
  return (
    <>
      {!cluster && !error && <Loading label="Loading cluster status" />}
      {Boolean(error) && <ErrorNotice error={error} retry={reload} />}
      {cluster && <HealthReport cluster={cluster} />}
      <TrafficSection />
    </>
  );
}

/** The page with the details of each kind of finding. */
const FINDING_PAGES: Record<string, string> = {
  metadata_replicas: "services",
  backups: "services",
  broken_link: "services",
  wrong_clock: "services",
  silent_gateway: "services",
  events: "services",
  job_paused: "jobs",
  job_failing: "jobs",
  job_panicked: "jobs",
  maintenance: "jobs",
  repair_stalled: "jobs",
  slow_disk: "hosts",
  space: "hosts",
};

function pageOfNote({ health }: Cluster, note: string): string | undefined {
  if (/^(gateway .* has not responded|events for|there is no backup)/i.test(note)) return "services";
  return FINDING_PAGES[health.findings.find(({ sentence }) => sentence === note)?.kind ?? ""];
}

function HealthReport({ cluster }: { cluster: Cluster }) {
  const { state, sentence } = cluster.health;
  const summaryPage = pageOfNote(cluster, sentence);
  return (
    <>
      <section class={`health ${state}`} aria-live="polite">
        <Status kind={state}>{HEALTH_LABELS[state]}</Status>
        <Heading>{formatNote(sentence)}</Heading>
        {summaryPage && <a href={href(summaryPage)}>View the {summaryPage}</a>}
      </section>
      <Problems cluster={cluster} />
      <dl class="stats">
        <Repair cluster={cluster} />
        <FailureTolerance cluster={cluster} />
        <FreeCapacity cluster={cluster} />
        <Rebalancing cluster={cluster} />
        {cluster.imports?.map((bucketImport) => (
          <ImportProgress key={bucketImport.bucket} progress={bucketImport} />
        ))}
      </dl>
    </>
  );
}

/** Describes how long a node has been down and what happens next. */
function describeOutage(node: Node, cluster: Cluster): string {
  const outAfterMs = cluster.node_out_after_ms;
  if (node.state === "out") return "is out of service. Repair rebuilds its data on the other nodes.";
  if (node.unreachable) return "is running, but most gateways cannot reach it.";
  const seconds = (node.silent_ms ?? 0) / 1000;
  const summary = seconds > 0 ? `has not responded for ${formatDuration(seconds)}` : "is not responding";
  if (cluster.maintenance_seconds_left > 0) return `${summary}. Its data is not rebuilt during maintenance.`;
  if (outAfterMs === null) return `${summary}.`;
  if (outAfterMs === 0) return `${summary}. Its data is not rebuilt automatically, because node_out_after_ms is 0.`;
  return `${summary}. If it stays down for ${formatDuration(outAfterMs / 1000)}, its data is rebuilt on the other nodes.`;
}

/**
 * Matches the health notes that `Problems` already lists as separate entries. Keep it in sync with the wording of the
 * notes in the Rust crate `report`.
 */
const DUPLICATE_NOTE_PATTERN = /^(disk (is )?out of service|new disks (are )?wait|node \d+ was taken out)/i;

/** Converts a health note from its terminal format (lower case, commands in backticks) to a sentence in HTML. */
const formatNote = (note: string) =>
  `${note.charAt(0).toUpperCase()}${note.slice(1).replace(/\.$/, "")}.`
    .split("`")
    .map((part, index) => (index % 2 ? <code key={part}>{part}</code> : part));

function Problems({ cluster }: { cluster: Cluster }) {
  const downNodes = cluster.nodes.filter((node) => node.state === "DOWN" || node.state === "out");
  const failedDisks = cluster.nodes
    .filter((node) => !downNodes.includes(node))
    .flatMap((node) => node.targets.filter((disk) => disk.healthy === false).map((disk) => ({ node, disk })));
  const goodNews = cluster.health.findings.find(({ state }) => state === "ok")?.sentence;
  const notes = cluster.health.notes.filter((note) => note !== goodNews && !DUPLICATE_NOTE_PATTERN.test(note));
  if (downNodes.length + failedDisks.length + notes.length + cluster.waiting.length === 0) return null;
  return (
    <section aria-labelledby="problems">
      <h2 id="problems">Problems</h2>
      <ul class="problems">
        {downNodes.map((node) => (
          <li key={`node-${node.id}`}>
            <p>
              <strong>Node {node.id}</strong> {describeOutage(node, cluster)}
            </p>
            <a class="button" href={href("host", { id: String(node.id) })}>
              Troubleshoot
            </a>
          </li>
        ))}
        {failedDisks.map(({ node, disk }) => (
          <li key={`disk-${disk.id}`}>
            <p>
              <strong>
                Disk {disk.id} of node {node.id}
              </strong>
              {disk.folder && <> in {disk.folder}</>} {disk.late ? "is not ready yet" : "is out of service"}
              {disk.why && `: ${disk.why}`}.
            </p>
            <a class="button" href={href("host", { id: String(node.id), disk: String(disk.id) })}>
              {disk.late ? "View" : "Replace"}
            </a>
          </li>
        ))}
        {cluster.waiting.length > 0 && (
          <li>
            <p>
              <strong>New disks</strong> on {pluralize(cluster.waiting.length, "node")} are waiting to be added.
            </p>
            <a class="button" href={href("hosts")}>
              Add disks
            </a>
          </li>
        )}
        {notes.map((note) => {
          const page = pageOfNote(cluster, note);
          return (
            <li key={note}>
              <p>{formatNote(note)}</p>
              {page && (
                <a class="button" href={href(page)}>
                  View
                </a>
              )}
            </li>
          );
        })}
      </ul>
    </section>
  );
}

function Stat({ name, value, children }: { name: string; value: string; children?: ComponentChildren }) {
  return (
    <div>
      <dt>{name}</dt>
      <dd>
        <strong>{value}</strong>
        {children}
      </dd>
    </div>
  );
}

function Repair({ cluster: { repair } }: { cluster: Cluster }) {
  if (repair.state === "idle") return <Stat name="Repair" value="Nothing to rebuild" />;
  if (repair.state !== "running") {
    const [value, text] = {
      paused: ["Paused", "Lost shards are neither counted nor rebuilt."],
      stalled: ["No progress", `${pluralize(repair.shards_left, "shard")} to rebuild.`],
      waiting: ["Waiting", "Nodes that are down are rebuilt once they are taken out."],
    }[repair.state] as [string, string];
    return (
      <Stat name="Repair" value={value}>
        <p>{text}</p>
      </Stat>
    );
  }
  const secondsLeft = repair.seconds_left;
  return (
    <Stat name="Repair" value={secondsLeft ? `${formatDuration(secondsLeft)} left` : "Estimating time left"}>
      <p>
        {pluralize(repair.shards_left, "shard")} to rebuild, at {formatBytes(repair.bytes_per_second)}/s.
      </p>
    </Stat>
  );
}

function describeHostTolerance({ hosts, nodes, nodes_that_may_be_lost: nodeCount }: Cluster): string {
  if (hosts.may_be_lost === null || (hosts.count === nodes.length && hosts.may_be_lost === nodeCount)) return "";
  if (hosts.count === 1) return "All nodes share one host, which must not fail. ";
  return `${hosts.may_be_lost ? pluralize(hosts.may_be_lost, "host") : "No host"} may fail. `;
}

function FailureTolerance({ cluster }: { cluster: Cluster }) {
  const { nodes_that_may_be_lost: nodeCount, disks_that_may_be_lost: diskCount } = cluster;
  const replicaCount = cluster.metadata_replicas_that_may_be_lost;
  const value =
    nodeCount === null || diskCount === null
      ? "None: objects are unreadable"
      : `${pluralize(nodeCount, "more node")} or ${pluralize(diskCount, "disk")}`;
  return (
    <Stat name="Failure tolerance" value={value}>
      <p>
        {cluster.stripes_unreadable > 0 && `${pluralize(cluster.stripes_unreadable, "stripe")} cannot be read. `}
        {describeHostTolerance(cluster)}
        {`${replicaCount ? pluralize(replicaCount, "metadata replica") : "No metadata replica"} may fail. `}
        {!cluster.stripes_counted_all && "Not all objects were checked, so the actual tolerance may be lower."}
      </p>
    </Stat>
  );
}

function FreeCapacity({ cluster: { space } }: { cluster: Cluster }) {
  const percent = space.capacity_bytes ? (space.used_bytes / space.capacity_bytes) * 100 : 0;
  return (
    <Stat name="Free capacity" value={formatBytes(space.object_bytes_left)}>
      <UsageBar percent={percent} label={`${percent.toFixed(0)}% of disk capacity used`} />
      <p>
        {formatBytes(space.used_bytes)} of {formatBytes(space.capacity_bytes)} used, including parity.
      </p>
    </Stat>
  );
}

function Rebalancing({ cluster: { rebalancing, repair } }: { cluster: Cluster }) {
  const slotCount = rebalancing.slots_moving + rebalancing.slots_waiting;
  if (!slotCount) return <Stat name="Rebalancing" value="Nothing to move" />;
  const secondsLeft = rebalancing.seconds_left;
  const value =
    rebalancing.paused || repair.state === "paused"
      ? "Paused"
      : secondsLeft
        ? `${formatDuration(secondsLeft)} left`
        : "Estimating time left";
  return (
    <Stat name="Rebalancing" value={value}>
      <p>
        {formatBytes(rebalancing.bytes_left)} to move in {formatCount(slotCount)} shard slots. Objects remain readable.
      </p>
    </Stat>
  );
}

const IMPORT_LABELS = {
  copying: "Estimating time left",
  interrupted: "Interrupted",
  copied: "Copied",
  incomplete: "Some keys failed",
};

function ImportProgress({ progress }: { progress: BucketImport }) {
  const { state, percent, seconds_left: secondsLeft } = progress;
  const value = secondsLeft === null ? IMPORT_LABELS[state] : `${formatDuration(secondsLeft)} left`;
  return (
    <Stat name={`Import into ${progress.bucket}`} value={value}>
      <progress max={100} value={percent ?? undefined} aria-label={`Import into ${progress.bucket}`} />
      <p>
        {pluralize(progress.versions_done, "version")} from {progress.source}, {formatBytes(progress.bytes_done)}
        {percent !== null && ` of ${formatBytes(progress.bytes_total)}`}
        {state === "copying" && `, at ${formatBytes(progress.bytes_per_second)}/s`}.
      </p>
    </Stat>
  );
}
