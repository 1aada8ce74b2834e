// What can be done with a node in the state that it is in. Each deed says first what will happen.
import { useState } from "preact/hooks";
import { type Cluster, change, type Deed, type Node } from "../lib/admin.ts";
import { bytes } from "../lib/words.ts";
import { Ask } from "../ui/dialog.tsx";
import { Choice, say } from "../ui/parts.tsx";
import { usedOf } from "./hosts.tsx";

interface Offer {
  deed: Deed;
  /** On the button. */
  verb: string;
  title: string;
  /** Beside it: when one wants it. */
  when: string;
  /** In the question: what will happen. */
  what: string;
  isDangerous?: boolean;
  options?: Record<string, unknown>;
}

export function offers(node: Node): Offer[] {
  const held = bytes(usedOf(node).used);
  const gone: Offer = {
    deed: "remove",
    verb: "Remove permanently",
    title: `Permanently remove node ${node.id}?`,
    when: "Use this if the node and its disks are permanently lost.",
    what: `Node ${node.id} is permanently removed from the cluster, and its data (${held}) is rebuilt immediately from the other nodes. The request is rejected if objects would be lost.`,
    isDangerous: true,
    // What it held is being rebuilt already: it goes when nothing needs it.
    options: node.targets.every((disk) => disk.state === "lost") ? {} : { force: true },
  };
  const drain: Offer = {
    deed: "drain",
    verb: "Drain",
    title: `Drain node ${node.id}?`,
    when: "Move all its data to other nodes, before decommissioning or long maintenance.",
    what: `The data on node ${node.id} (${held}) moves to the other nodes. The node keeps serving until the move completes, so clients are not affected. You can then remove the node or cancel the drain.`,
  };
  const replace: Offer = {
    deed: "replace",
    verb: "Replace with a new node",
    title: `Replace node ${node.id}?`,
    when: "Copy its data directly to a new node.",
    what: `The data on node ${node.id} (${held}) is copied to the new node; no other data moves. The old node keeps serving until the copy completes, and is then empty.`,
  };
  const back: Offer = {
    deed: "add",
    verb: "Cancel drain",
    title: `Cancel the drain of node ${node.id}?`,
    when: "Keep the node in the cluster.",
    what: `Node ${node.id} stops draining and receives its share of the data again.`,
  };
  const letIn: Offer = {
    deed: "add",
    verb: "Add to cluster",
    title: `Add node ${node.id} to the cluster?`,
    when: "Start storing data on its new disks.",
    what: `Some data is rebalanced onto the new disks of node ${node.id}. Clients are not affected. If you are adding several nodes, add them together so that data moves only once.`,
  };
  switch (node.state) {
    case "up":
      return node.targets.some((disk) => disk.state === "waiting") ? [letIn, drain, replace] : [drain, replace];
    case "waiting":
      return [letIn];
    case "draining":
      return [back];
    case "empty":
      return [
        {
          ...gone,
          when: "All its data has moved to other nodes.",
          what: `Node ${node.id} holds no data and is permanently removed from the cluster. Its process exits, and you can delete its data directories.`,
          options: {},
        },
        back,
      ];
    case "DOWN":
      return [gone];
    case "out":
      return [
        {
          deed: "return",
          verb: "Return to service",
          title: `Return node ${node.id} to service?`,
          when: "Use this if its host is repaired and its disks are intact.",
          what: `Node ${node.id} is allowed to serve again. Start its process afterwards: systemctl start tenfour@node.`,
        },
        gone,
      ];
  }
}

export function Deeds({ node, cluster, done }: { node: Node; cluster: Cluster; done: () => void }) {
  const [asked, setAsked] = useState<Offer>();
  const [by, setBy] = useState("");
  const waiting = cluster.nodes.filter(({ state }) => state === "waiting").map(({ id }) => id);
  const heir = by || String(waiting[0] ?? "");
  const act = async (overridden: Record<string, true>) => {
    if (!asked) return;
    const options = { ...asked.options, ...overridden, ...(asked.deed === "replace" && { by: Number(heir) }) };
    say(await change(node.id, asked.deed, options));
    done();
  };
  const isHeirMissing = asked?.deed === "replace" && !heir;
  return (
    <section aria-labelledby="deeds">
      <h2 id="deeds">Actions</h2>
      {node.state === "DOWN" && (
        <p>
          Check that the host is up, then start the node: <code>systemctl start tenfour@node</code>. Its log shows why
          it stopped: <code>journalctl -u tenfour@node</code>.
        </p>
      )}
      <ul class="deeds">
        {offers(node).map((offer) => (
          <li key={offer.verb}>
            <button type="button" class={offer.isDangerous ? "danger" : ""} onClick={() => setAsked(offer)}>
              {offer.verb}
            </button>
            <span>{offer.when}</span>
          </li>
        ))}
      </ul>
      {asked && (
        <Ask
          title={asked.title}
          verb={asked.verb}
          act={act}
          onClose={() => setAsked(undefined)}
          isMissing={isHeirMissing}
          {...(asked.isDangerous && { isDangerous: true })}
        >
          <p>{asked.what}</p>
          {isHeirMissing && (
            <p class="notice">
              No new node is waiting to be added. Install tenfour on the new host with an <code>id</code> that this
              cluster has never used, and start it. It appears here automatically.
            </p>
          )}
          {asked.deed === "replace" && waiting.length > 0 && (
            <Choice
              label="New node"
              value={heir}
              choices={waiting.map((id) => [String(id), `Node ${id}`])}
              onChoose={setBy}
            />
          )}
        </Ask>
      )}
    </section>
  );
}
