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

const WORDS = { ok: "All is well", warning: "Something needs attention", critical: "Act now" };

export function Overview() {
  const { value, error, reload } = useCluster();
  return (
    <>
      {!value && !error && <Waiting what="Asking the cluster" />}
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
  if (node.state === "out") return "is out of service. What it held is rebuilt on the other nodes.";
  const seconds = (node.silent_ms ?? 0) / 1000;
  const silent = seconds > 0 ? `has not answered for ${duration(seconds)}` : "does not answer";
  return `${silent}. If it stays away for ten minutes (node_out_after_ms), what it holds is rebuilt on the others.`;
}

/** Notes about what is listed here with what to do about it. */
const LISTED = /^(disk out of service|new disks wait)/i;

function Troubles({ of }: { of: Cluster }) {
  const silent = of.nodes.filter((node) => node.state === "DOWN" || node.state === "out");
  const disks = of.nodes
    .filter((node) => !silent.includes(node))
    .flatMap((node) => node.targets.filter((disk) => disk.healthy === false).map((disk) => ({ node, disk })));
  const notes = of.health.notes.filter((note) => !LISTED.test(note));
  if (silent.length + disks.length + notes.length + of.waiting.length === 0) return null;
  return (
    <section aria-labelledby="troubles">
      <h2 id="troubles">What needs attention</h2>
      <ul class="troubles">
        {silent.map((node) => (
          <li key={`node-${node.id}`}>
            <p>
              <strong>Node {node.id}</strong> {silence(node)}
            </p>
            <a class="button" href={href("host", { id: String(node.id) })}>
              What to do
            </a>
          </li>
        ))}
        {disks.map(({ node, disk }) => (
          <li key={`disk-${disk.id}`}>
            <p>
              <strong>
                Disk {disk.id} of node {node.id}
              </strong>
              {disk.folder && <> in {disk.folder}</>} {disk.late ? "is being opened" : "is out of service"}
              {disk.why && `: ${disk.why}`}.
            </p>
            <a class="button" href={href("host", { id: String(node.id), disk: String(disk.id) })}>
              {disk.late ? "Show it" : "Replace it"}
            </a>
          </li>
        ))}
        {of.waiting.length > 0 && (
          <li>
            <p>
              <strong>New disks</strong> of {counted(of.waiting.length, "node")} wait to be let in.
            </p>
            <a class="button" href={href("hosts")}>
              Let them in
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
    <Figure name="Repair" main={left ? `${duration(left)} left` : "Time left not known yet"}>
      <p>
        {counted(repair.shards_left, "shard")} to rebuild, {bytes(repair.bytes_per_second)} a second now.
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
    <Figure name="May be lost" main={main}>
      <p>
        {of.stripes_unreadable > 0 && `${counted(of.stripes_unreadable, "stripe")} cannot be read now. `}
        {`${replicas ? counted(replicas, "metadata replica") : "No metadata replica"}. `}
        {!of.stripes_counted_all && "Not all objects could be looked at: it may be less."}
      </p>
    </Figure>
  );
}

function Room({ of: { space } }: { of: Cluster }) {
  const percent = space.capacity_bytes ? (space.used_bytes / space.capacity_bytes) * 100 : 0;
  return (
    <Figure name="Room" main={`${bytes(space.object_bytes_left)} left`}>
      <Bar percent={percent} label={`${percent.toFixed(0)} % of the disks are used`} />
      <p>
        {bytes(space.used_bytes)} of {bytes(space.capacity_bytes)} used, parity included.
      </p>
    </Figure>
  );
}

function Moves({ of: { rebalancing } }: { of: Cluster }) {
  const slots = rebalancing.slots_moving + rebalancing.slots_waiting;
  if (!slots) return <Figure name="Moving" main="Everything is in its place" />;
  const left = rebalancing.seconds_left;
  const main = rebalancing.paused ? "Paused" : left ? `${duration(left)} left` : "Time left not known yet";
  return (
    <Figure name="Moving" main={main}>
      <p>
        {bytes(rebalancing.bytes_left)} in {count(slots)} places of shards. Objects can be read meanwhile.
      </p>
    </Figure>
  );
}
