// A node with its disks, and what can be done with them.
import type { Cluster, Disk, Node } from "../lib/admin.ts";
import { href } from "../lib/route.ts";
import { bytes, counted, duration } from "../lib/words.ts";
import { Bar, Failure, Heading, State, Waiting } from "../ui/parts.tsx";
import { Deeds } from "./deeds.tsx";
import { hostOf, StateOf } from "./hosts.tsx";
import { useCluster } from "./overview.tsx";
import { may, type PageProps } from "./props.ts";

const FIRST_OF_REPLACED = 1_000_000;

export function Host({ of, me }: PageProps) {
  const { value, error, reload } = useCluster();
  if (!value) return error ? <Failure error={error} retry={reload} /> : <Waiting what="Loading cluster status" />;
  const node = value.nodes.find(({ id }) => String(id) === of.id);
  if (!node) return <p>Node {of.id} is not in the cluster.</p>;
  const broken = node.targets.filter((disk) => disk.healthy === false && !disk.late);
  const hasFolders = node.targets.some(({ folder }) => folder);
  const chosen = broken.find((disk) => String(disk.id) === of.disk) ?? broken[0];
  return (
    <>
      <nav class="path" aria-label="Path">
        <a href={href("hosts")}>Hosts and disks</a>
      </nav>
      <Heading>Node {node.id}</Heading>
      <p class="facts">
        <StateOf node={node} />
        <span>{hostOf(node)}</span>
        {node.rack && <span>in {node.rack}</span>}
        {node.state !== "up" && (node.silent_ms ?? 0) > 5000 && (
          <span>last seen {duration((node.silent_ms ?? 0) / 1000)} ago</span>
        )}
        {node.shards_left > 0 && <span>{counted(node.shards_left, "shard")} to rebuild</span>}
      </p>
      {Boolean(error) && <Failure error={error} />}
      <section aria-labelledby="disks">
        <h2 id="disks">Disks</h2>
        <div class="scrolls">
          <table>
            <thead>
              <tr>
                <th scope="col">Disk</th>
                <th scope="col">State</th>
                <th scope="col">Used</th>
                {hasFolders && <th scope="col">Directory</th>}
              </tr>
            </thead>
            <tbody>
              {node.targets.map((disk) => (
                <DiskRow key={disk.id} {...{ disk, node, hasFolders }} />
              ))}
            </tbody>
          </table>
        </div>
      </section>
      {chosen && node.state !== "DOWN" && <NewDisk disk={chosen} node={node} cluster={value} />}
      {may(me, "tenfour:UpdateCluster") ? (
        <Deeds node={node} cluster={value} done={reload} />
      ) : (
        <p class="quiet">You have read-only access. Changes require the permission tenfour:UpdateCluster.</p>
      )}
    </>
  );
}

function stateOf(disk: Disk, node: Node) {
  if (node.state === "DOWN" || node.state === "out") return <State kind="plain">node unavailable</State>;
  if (disk.late) return <State kind="warning">opening</State>;
  if (disk.healthy === null && disk.state === "lost") return <State kind="plain">removed</State>;
  if (disk.healthy === false || disk.state === "lost") return <State kind="critical">out of service</State>;
  if (disk.state === "waiting") return <State kind="plain">waiting to be added</State>;
  if (disk.state === "draining" && node.state === "empty") return <State kind="plain">empty</State>;
  if (disk.state === "draining") return <State kind="warning">draining</State>;
  return <State kind="ok">up</State>;
}

function DiskRow({ disk, node, hasFolders }: { disk: Disk; node: Node; hasFolders: boolean }) {
  const { used_bytes: used, capacity_bytes: capacity } = disk;
  return (
    <tr>
      <th scope="row">Disk {disk.id}</th>
      <td>
        {stateOf(disk, node)}
        {disk.why && <p class="small quiet">{disk.why}</p>}
      </td>
      <td>
        {used !== null && capacity ? (
          <>
            <Bar percent={(used / capacity) * 100} label={`${bytes(used)} of ${bytes(capacity)}`} />{" "}
            <span class="small">
              {bytes(used)} of {bytes(capacity)}
            </span>
          </>
        ) : (
          "–"
        )}
      </td>
      {hasFolders && <td>{disk.folder}</td>}
    </tr>
  );
}

/** The way to a new disk, with the numbers that this cluster wants. */
function NewDisk({ disk, node, cluster }: { disk: Disk; node: Node; cluster: Cluster }) {
  const ids = cluster.nodes
    .flatMap(({ targets }) => targets.map(({ id }) => id))
    .filter((id) => id < FIRST_OF_REPLACED);
  const next = Math.max(0, ...ids) + 1;
  return (
    <section class="guide" aria-labelledby="new-disk">
      <h2 id="new-disk">Replace disk {disk.id}</h2>
      <p>The disk's data is rebuilt from the other nodes.</p>
      <ol>
        <li>
          Install a new disk in the host {hostOf(node)}, create a file system on it, and mount it
          {disk.folder && ` at ${disk.folder}`}.
        </li>
        <li>
          In <code>node.toml</code> on that host, replace <code>id = {disk.id}</code> with <code>id = {next}</code>,
          which no disk in this cluster has ever used. Then restart the node:{" "}
          <code>systemctl restart tenfour@node</code>.
        </li>
        <li>When the new disk appears on this page, add it to the cluster.</li>
      </ol>
      <p class="quiet">
        With <code>replace_lost = true</code>, as in <code>tenfour up</code>, an empty directory at the old path is
        enough: the node uses it as a new disk at its next start.
      </p>
    </section>
  );
}
