// How the cluster fares: what is wrong first, and what may be done about it.
import type { ComponentChildren } from "preact";
import { type Cluster, cluster, type Node } from "../lib/admin.ts";
import { href } from "../lib/route.ts";
import { bytes, count, counted, duration } from "../lib/words.ts";
import { type Loaded, useLoad } from "../ui/load.ts";
import { Bar, Failure, Heading, State, Waiting } from "../ui/parts.tsx";
import { TrafficPart } from "./traffic.tsx";

const EVERY_MS = 3000;

export const useCluster = (): Loaded<Cluster> => useLoad(cluster, ["cluster"], EVERY_MS);

const WORDS = { ok: "Healthy", warning: "Warning", critical: "Critical" };

export function Overview() {
  const { value, error, reload } = useCluster();
  return (
    <>
      {!value && !error && <Waiting what="Loading cluster status" />}
      {Boolean(error) && <Failure error={error} retry={reload} />}
      {value && <Report of={value} />}
      <TrafficPart />
    </>
  );
}

function Report({ of }: { of: Cluster }) {
  const { state, sentence } = of.health;
  return (
    <>
      <section class={`health ${state}`} aria-live="polite">
        <State kind={state}>{WORDS[state]}</State>
        <Heading>{sentence}</Heading>
      </section>
      <Troubles of={of} />
      <dl class="figures">
        <Repair of={of} />
        <MayBeLost of={of} />
        <Room of={of} />
        <Moves of={of} />
      </dl>
    </>
  );
}

/** How long a node has been silent, and what follows. */
function silence(node: Node): string {
  if (node.state === "out") return "is out of service. Its data is being rebuilt on the other nodes.";
  const seconds = (node.silent_ms ?? 0) / 1000;
  const silent = seconds > 0 ? `has not responded for ${duration(seconds)}` : "is not responding";
  return `${silent}. If it stays down for ten minutes (node_out_after_ms), its data is rebuilt on the other nodes.`;
}

/** Notes about what is listed here with what to do about it. */
const LISTED = /^(disk (is )?out of service|new disks (are )?wait)/i;

function Troubles({ of }: { of: Cluster }) {
  const silent = of.nodes.filter((node) => node.state === "DOWN" || node.state === "out");
  const disks = of.nodes
    .filter((node) => !silent.includes(node))
    .flatMap((node) => node.targets.filter((disk) => disk.healthy === false).map((disk) => ({ node, disk })));
  const notes = of.health.notes.filter((note) => !LISTED.test(note));
  if (silent.length + disks.length + notes.length + of.waiting.length === 0) return null;
  return (
    <section aria-labelledby="troubles">
      <h2 id="troubles">Problems</h2>
      <ul class="troubles">
        {silent.map((node) => (
          <li key={`node-${node.id}`}>
            <p>
              <strong>Node {node.id}</strong> {silence(node)}
            </p>
            <a class="button" href={href("host", { id: String(node.id) })}>
              Troubleshoot
            </a>
          </li>
        ))}
        {disks.map(({ node, disk }) => (
          <li key={`disk-${disk.id}`}>
            <p>
              <strong>
                Disk {disk.id} of node {node.id}
              </strong>
              {disk.folder && <> in {disk.folder}</>} {disk.late ? "is opening" : "is out of service"}
              {disk.why && `: ${disk.why}`}.
            </p>
            <a class="button" href={href("host", { id: String(node.id), disk: String(disk.id) })}>
              {disk.late ? "View" : "Replace"}
            </a>
          </li>
        ))}
        {of.waiting.length > 0 && (
          <li>
            <p>
              <strong>New disks</strong> on {counted(of.waiting.length, "node")} are waiting to be added.
            </p>
            <a class="button" href={href("hosts")}>
              Add disks
            </a>
          </li>
        )}
        {notes.map((note) => (
          <li key={note}>
            <p>{note}</p>
          </li>
        ))}
      </ul>
    </section>
  );
}

function Figure({ name, main, children }: { name: string; main: string; children?: ComponentChildren }) {
  return (
    <div>
      <dt>{name}</dt>
      <dd>
        <strong>{main}</strong>
        {children}
      </dd>
    </div>
  );
}

function Repair({ of: { repair } }: { of: Cluster }) {
  if (repair.shards_left === 0) return <Figure name="Repair" main="Nothing to rebuild" />;
  const left = repair.seconds_left;
  return (
    <Figure name="Repair" main={left ? `${duration(left)} left` : "Estimating time left"}>
      <p>
        {counted(repair.shards_left, "shard")} to rebuild, at {bytes(repair.bytes_per_second)}/s.
      </p>
    </Figure>
  );
}

function MayBeLost({ of }: { of: Cluster }) {
  const { nodes_that_may_be_lost: nodes, disks_that_may_be_lost: disks } = of;
  const replicas = of.metadata_replicas_that_may_be_lost;
  const main =
    nodes === null || disks === null
      ? "None: objects are unreadable"
      : `${counted(nodes, "more node")} or ${counted(disks, "disk")}`;
  return (
    <Figure name="Failure tolerance" main={main}>
      <p>
        {of.stripes_unreadable > 0 && `${counted(of.stripes_unreadable, "stripe")} cannot be read. `}
        {`${replicas ? counted(replicas, "metadata replica") : "No metadata replica"}. `}
        {!of.stripes_counted_all && "Not all objects were checked, so the actual tolerance may be lower."}
      </p>
    </Figure>
  );
}

function Room({ of: { space } }: { of: Cluster }) {
  const percent = space.capacity_bytes ? (space.used_bytes / space.capacity_bytes) * 100 : 0;
  return (
    <Figure name="Free capacity" main={bytes(space.object_bytes_left)}>
      <Bar percent={percent} label={`${percent.toFixed(0)}% of disk capacity used`} />
      <p>
        {bytes(space.used_bytes)} of {bytes(space.capacity_bytes)} used, including parity.
      </p>
    </Figure>
  );
}

function Moves({ of: { rebalancing } }: { of: Cluster }) {
  const slots = rebalancing.slots_moving + rebalancing.slots_waiting;
  if (!slots) return <Figure name="Rebalancing" main="Nothing to move" />;
  const left = rebalancing.seconds_left;
  const main = rebalancing.paused ? "Paused" : left ? `${duration(left)} left` : "Estimating time left";
  return (
    <Figure name="Rebalancing" main={main}>
      <p>
        {bytes(rebalancing.bytes_left)} to move in {count(slots)} shard slots. Objects remain readable.
      </p>
    </Figure>
  );
}
