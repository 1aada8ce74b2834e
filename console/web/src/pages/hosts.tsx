// All nodes, and those that wait to be let in.
import { useState } from "preact/hooks";
import { change, type Node } from "../lib/admin.ts";
import { href } from "../lib/route.ts";
import { bytes, counted } from "../lib/words.ts";
import { Ask } from "../ui/dialog.tsx";
import { Bar, Failure, Field, Heading, Pager, State, say, Waiting } from "../ui/parts.tsx";
import { useCluster } from "./overview.tsx";
import { may, type PageProps } from "./props.ts";

/** More nodes than these are searched, and shown in parts. */
const SHOWN = 100;

export const STATES: Record<Node["state"], { kind: "ok" | "warning" | "critical" | "plain"; words: string }> = {
  up: { kind: "ok", words: "up" },
  DOWN: { kind: "critical", words: "down" },
  out: { kind: "critical", words: "out of service" },
  waiting: { kind: "plain", words: "waiting to be added" },
  draining: { kind: "warning", words: "draining" },
  empty: { kind: "plain", words: "empty" },
};

export const usedOf = (node: Node): { used: number; capacity: number } => ({
  used: node.targets.reduce((sum, disk) => sum + (disk.used_bytes ?? 0), 0),
  capacity: node.targets.reduce((sum, disk) => sum + (disk.capacity_bytes ?? 0), 0),
});

/** The host's part of `tcp:10.0.0.7:9100`. Shared memory is reached by a path instead. */
export const hostOf = (node: Node): string => {
  const names = node.endpoints.map((endpoint) => endpoint.match(/^[a-z]+:(.+):\d+$/)?.[1]);
  return [...new Set(names.filter(Boolean))].join(", ");
};

export function StateOf({ node }: { node: Node }) {
  const out = node.targets.filter((disk) => disk.healthy === false).length;
  const { kind, words } = STATES[node.state];
  if (node.state === "up" && node.suspected) return <State kind="warning">slow to respond</State>;
  if (node.state === "up" && out) return <State kind="warning">up, {counted(out, "disk")} out of service</State>;
  return <State kind={kind}>{words}</State>;
}

export function Hosts({ me }: PageProps) {
  const { value, error, reload } = useCluster();
  const [asked, setAsked] = useState(false);
  const [sought, setSought] = useState("");
  const [page, setPage] = useState(0);
  if (!value) return error ? <Failure error={error} retry={reload} /> : <Waiting what="Loading cluster status" />;
  const matches = (node: Node) =>
    `${node.id} ${hostOf(node)} ${node.rack} ${STATES[node.state].words}`.includes(sought);
  const found = value.nodes.filter(matches);
  const items = found.slice(page * SHOWN, (page + 1) * SHOWN);
  const letIn = async () => {
    for (const id of value.waiting) say(await change(id, "add"));
    reload();
  };
  const pages = {
    items,
    page,
    next: (page + 1) * SHOWN < found.length ? () => setPage(page + 1) : undefined,
    previous: page > 0 ? () => setPage(page - 1) : undefined,
  };
  return (
    <>
      <Heading>Hosts and disks</Heading>
      {Boolean(error) && <Failure error={error} />}
      {value.waiting.length > 0 && (
        <div class="notice">
          <p>
            New disks on {counted(value.waiting.length, "node")} ({value.waiting.join(", ")}) are waiting to be added.
          </p>
          {may(me, "tenfour:UpdateCluster") && (
            <button type="button" class="main" onClick={() => setAsked(true)}>
              Add disks
            </button>
          )}
        </div>
      )}
      {value.nodes.length > SHOWN / 4 && (
        <Field label="Filter by id, address, rack or state" type="search" value={sought} onInput={setSought} />
      )}
      <div class="scrolls">
        <table>
          <thead>
            <tr>
              <th scope="col">Node</th>
              <th scope="col">State</th>
              <th scope="col">Disks</th>
              <th scope="col">Used</th>
              <th scope="col" class="aside">
                Address
              </th>
              <th scope="col" class="aside">
                Rack
              </th>
            </tr>
          </thead>
          <tbody>
            {items.map((node) => (
              <Row key={node.id} node={node} />
            ))}
          </tbody>
        </table>
      </div>
      <Pager
        pages={{ ...pages, value: undefined, error: undefined, isLoading: false, reload }}
        size={SHOWN}
        what="nodes"
      />
      <details class="more">
        <summary>Add a host</summary>
        <ol>
          <li>
            Install tenfour on the new host, and give the node and each of its disks an <code>id</code> that this
            cluster has never used. Unused node ids start at {Math.max(0, ...value.nodes.map((node) => node.id)) + 1}.
          </li>
          <li>
            Start it: <code>systemctl enable --now tenfour@node</code>. It appears here, waiting to be added.
          </li>
          <li>When all new hosts have appeared, add them together so that data moves only once.</li>
        </ol>
      </details>
      {asked && (
        <Ask title="Add the new disks?" verb="Add disks" act={letIn} onClose={() => setAsked(false)}>
          <p>
            Some data is rebalanced onto the new disks of {value.waiting.map((id) => `node ${id}`).join(", ")}, at the
            configured rate. Clients are not affected. The overview shows the time left.
          </p>
        </Ask>
      )}
    </>
  );
}

function Row({ node }: { node: Node }) {
  const { used, capacity } = usedOf(node);
  const percent = capacity ? (used / capacity) * 100 : 0;
  // A lost disk that its node no longer reports has been replaced or removed.
  const disks = node.targets.filter((disk) => disk.state !== "lost" || disk.healthy !== null);
  const good = disks.filter((disk) => disk.healthy !== false && node.state !== "DOWN").length;
  return (
    <tr>
      <th scope="row" class="short">
        <a href={href("host", { id: String(node.id) })}>Node {node.id}</a>
      </th>
      <td>
        <StateOf node={node} />
      </td>
      <td class="short">
        {good} of {disks.length}
      </td>
      <td>
        <Bar percent={percent} label={`${bytes(used)} of ${bytes(capacity)}`} />{" "}
        <span class="small">{percent.toFixed(0)}%</span>
      </td>
      <td class="aside">{hostOf(node)}</td>
      <td class="aside">{node.rack}</td>
    </tr>
  );
}
