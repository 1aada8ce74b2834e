// The actions available for a node in its current state. Each one asks for confirmation.
import { useState } from "preact/hooks";
import { type Cluster, type Node, type NodeAction, updateNode } from "../lib/admin.ts";
import { formatBytes } from "../lib/format.ts";
import { Select, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { nodeUsage } from "./hosts.tsx";

interface ActionSpec {
  action: NodeAction;
  /** The label of both the action's button and the dialog's confirm button. */
  confirmLabel: string;
  title: string;
  /** Shown next to the button: when to use the action. */
  hint: string;
  /** Shown in the dialog: what will happen. */
  confirmation: string;
  isDangerous?: boolean;
  options?: Record<string, unknown>;
}

export function availableActions(node: Node): ActionSpec[] {
  const usedSize = formatBytes(nodeUsage(node).usedBytes);
  const remove: ActionSpec = {
    action: "remove",
    confirmLabel: "Remove permanently",
    title: `Permanently remove node ${node.id}?`,
    hint: "Use this if the node and its disks are permanently lost.",
    confirmation: `Node ${node.id} is permanently removed from the cluster, and its data (${usedSize}) is rebuilt immediately from the other nodes. The request is rejected if objects would be lost.`,
    isDangerous: true,
    // If all the node's disks are already marked lost, the rebuild has started, so the removal does not need `force`.
    options: node.targets.every((disk) => disk.state === "lost") ? {} : { force: true },
  };
  const drain: ActionSpec = {
    action: "drain",
    confirmLabel: "Drain",
    title: `Drain node ${node.id}?`,
    hint: "Move all its data to other nodes, before decommissioning or long maintenance.",
    confirmation: `The data on node ${node.id} (${usedSize}) moves to the other nodes. The node keeps serving until the move completes, so clients are not affected. You can then remove the node or cancel the drain.`,
  };
  const replace: ActionSpec = {
    action: "replace",
    confirmLabel: "Replace with a new node",
    title: `Replace node ${node.id}?`,
    hint: "Copy its data directly to a new node.",
    confirmation: `The data on node ${node.id} (${usedSize}) is copied to the new node; no other data moves. The old node keeps serving until the copy completes, and is then empty.`,
  };
  const cancelDrain: ActionSpec = {
    action: "add",
    confirmLabel: "Cancel drain",
    title: `Cancel the drain of node ${node.id}?`,
    hint: "Keep the node in the cluster.",
    confirmation: `Node ${node.id} stops draining and receives its share of the data again.`,
  };
  const add: ActionSpec = {
    action: "add",
    confirmLabel: "Add to cluster",
    title: `Add node ${node.id} to the cluster?`,
    hint: "Start storing data on its new disks.",
    confirmation: `Some data is rebalanced onto the new disks of node ${node.id}. Clients are not affected. If you are adding several nodes, add them together so that data moves only once.`,
  };
  switch (node.state) {
    case "up":
      return node.targets.some((disk) => disk.state === "waiting") ? [add, drain, replace] : [drain, replace];
    case "waiting":
      return [add];
    case "draining":
      return [cancelDrain];
    case "empty":
      return [
        {
          ...remove,
          hint: "All its data has moved to other nodes.",
          confirmation: `Node ${node.id} holds no data and is permanently removed from the cluster. Its process exits, and you can delete its data directories.`,
          options: {},
        },
        cancelDrain,
      ];
    case "DOWN":
      return [remove];
    case "out":
      return [
        {
          action: "return",
          confirmLabel: "Return to service",
          title: `Return node ${node.id} to service?`,
          hint: "Use this if its host is repaired and its disks are intact.",
          confirmation: `Node ${node.id} is allowed to serve again. If its process is not running, start it afterwards.`,
        },
        remove,
      ];
  }
}

export function NodeActions({ node, cluster, onDone }: { node: Node; cluster: Cluster; onDone: () => void }) {
  const [pendingSpec, setPendingSpec] = useState<ActionSpec>();
  const [selectedId, setSelectedId] = useState("");
  const waitingNodeIds = cluster.nodes.filter(({ state }) => state === "waiting").map(({ id }) => id);
  const replacementId = selectedId || String(waitingNodeIds[0] ?? "");
  const onConfirm = async (overrides: Record<string, true>) => {
    if (!pendingSpec) return;
    const options = {
      ...pendingSpec.options,
      ...overrides,
      ...(pendingSpec.action === "replace" && { by: Number(replacementId) }),
    };
    showToast(await updateNode(node.id, pendingSpec.action, options));
    onDone();
  };
  const isReplacementMissing = pendingSpec?.action === "replace" && !replacementId;
  return (
    <section aria-labelledby="node-actions">
      <h2 id="node-actions">Actions</h2>
      <ul class="action-list">
        {availableActions(node).map((spec) => (
          <li key={spec.confirmLabel}>
            <button type="button" class={spec.isDangerous ? "danger" : ""} onClick={() => setPendingSpec(spec)}>
              {spec.confirmLabel}
            </button>
            <span>{spec.hint}</span>
          </li>
        ))}
      </ul>
      {pendingSpec && (
        <ConfirmDialog
          title={pendingSpec.title}
          confirmLabel={pendingSpec.confirmLabel}
          onConfirm={onConfirm}
          onClose={() => setPendingSpec(undefined)}
          isIncomplete={isReplacementMissing}
          {...(pendingSpec.isDangerous && { isDangerous: true })}
        >
          <p>{pendingSpec.confirmation}</p>
          {isReplacementMissing && (
            <p class="notice">
              No new node is waiting. First start one, as described under Hosts, “Add a host”, but do not add it to the
              cluster.
            </p>
          )}
          {pendingSpec.action === "replace" && waitingNodeIds.length > 0 && (
            <Select
              label="New node"
              value={replacementId}
              options={waitingNodeIds.map((id) => [String(id), `Node ${id}`])}
              onChange={setSelectedId}
            />
          )}
        </ConfirmDialog>
      )}
    </section>
  );
}
