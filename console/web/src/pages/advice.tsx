// Instructions for tasks that the console cannot perform. The commands and file names match how this cluster is
// deployed.
import type { ComponentChildren } from "preact";
import { type Deployment, type Disk, getDeployment, type Node, type Whoami } from "../lib/admin.ts";
import { shellQuote } from "../lib/encode.ts";
import { useLoad } from "../ui/load.ts";
import { isAllowed } from "./props.ts";

const useDeployment = (): Deployment | undefined => useLoad(getDeployment, ["deployment"]).value;

const Command = ({ children }: { children: ComponentChildren }) => <code class="command">{children}</code>;

/** The Helm chart names pods RELEASE-ROLE-NUMBER. For a storage node, NUMBER is the node id. */
const nodePod = (gatewayPod: string, node: Node): string => gatewayPod.replace(/gateway-\d+$/, `node-${node.id}`);
const localNodeName = (node: Node): string => `node-${String(node.id).padStart(2, "0")}`;

/** The command-line option that tells `tenfour admin` where to find the cluster. */
function clusterOption(deployment: Deployment): string {
  if (deployment.kind === "local") return ` --data ${shellQuote(deployment.directory)}`;
  return "file" in deployment ? ` --config ${shellQuote(deployment.file)}` : "";
}

/** Extracts the hosts from endpoints like `tcp:10.0.0.7:9100`. Shared memory endpoints are paths and have none. */
export const nodeHosts = (node: Node): string => {
  const hosts = node.endpoints.map((endpoint) => endpoint.match(/^[a-z]+:(.+):\d+$/)?.[1]);
  return [...new Set(hosts.filter(Boolean))].join(", ");
};

export function StartNodeAdvice({ node }: { node: Node }) {
  const deployment = useDeployment();
  if (!deployment) return null;
  if (deployment.kind === "local") {
    return (
      <p>
        <code>tenfour up</code> restarts a node that exits, so this node is hung or cannot start. Its log shows why:
        <Command>tail {shellQuote(`${deployment.directory}/logs/${localNodeName(node)}.log`)}</Command>
      </p>
    );
  }
  if (deployment.kind === "kubernetes") {
    const pod = nodePod(deployment.pod, node);
    return (
      <p>
        In the release's namespace, the pod's events and log show why it is not running:
        <Command>kubectl describe pod {pod}</Command>
        <Command>kubectl logs --previous {pod}</Command>
      </p>
    );
  }
  return (
    <p>
      Check that the host {nodeHosts(node)} is up. On that host, find out why the node stopped, and restart it:
      <Command>journalctl -u tenfour@node</Command>
      <Command>systemctl restart tenfour@node</Command>
    </p>
  );
}

export function ReplaceDiskAdvice({ disk, node }: { disk: Disk; node: Node }) {
  const deployment = useDeployment();
  if (!deployment) return null;
  if (deployment.kind === "local") {
    return (
      <p>
        Delete the directory {disk.folder ? <code>{disk.folder}</code> : "of the disk"}, and restart{" "}
        <code>tenfour up</code>. The node creates a new disk in its place.
      </p>
    );
  }
  if (deployment.kind === "kubernetes") {
    const pod = nodePod(deployment.pod, node);
    const volume = disk.folder?.match(/\bdisk-\d+\b/)?.[0] ?? "DISK";
    return (
      <p>
        In the release's namespace, delete the disk's volume claim and the pod. Unless <code>node.replaceLost</code> is
        off, the node uses the new volume automatically.
        <Command>
          kubectl delete pvc {volume}-{pod} --wait=false
        </Command>
        <Command>kubectl delete pod {pod}</Command>
      </p>
    );
  }
  return (
    <ol>
      <li>
        On the host {nodeHosts(node)}, create a file system on a new disk, and mount it where the old one was mounted.
      </li>
      {disk.folder && (
        <li>
          Create the node's directory on it:
          <Command>install -d -m 700 -o tenfour -g tenfour {shellQuote(disk.folder)}</Command>
        </li>
      )}
      <li>
        If {deployment.kind === "shared-file" ? <code>{deployment.file}</code> : "the node's configuration file"} on
        that host sets the disk id {disk.id}, remove that setting.
      </li>
      <li>
        {disk.state === "lost"
          ? "Restart the node:"
          : "Wait until this page shows the disk as lost, which can take ten minutes. Then restart the node:"}
        <Command>systemctl restart tenfour@node</Command>
      </li>
      <li>When the new disk appears on this page, add it to the cluster.</li>
    </ol>
  );
}

function JoinSteps({
  deployment,
  replicaAddress,
  joinFlags,
}: {
  deployment: Deployment;
  replicaAddress: string;
  joinFlags: string;
}) {
  return (
    <>
      <li>
        On this gateway's host, create a token:
        <Command>tenfour admin token create{clusterOption(deployment)}</Command>
      </li>
      <li>
        On the new machine, install the package and mount its disks. Then run, as root:
        <Command>
          tenfour join {shellQuote(replicaAddress)} --token TOKEN {joinFlags}
        </Command>
      </li>
    </>
  );
}

/** `replicaAddress` is the address of a reachable metadata replica. */
export function AddNodeAdvice({ replicaAddress = "METADATA_HOST" }: { replicaAddress?: string | undefined }) {
  const deployment = useDeployment();
  if (!deployment) return null;
  return (
    <ol>
      {deployment.kind === "local" ? (
        <li>
          This cluster runs on one machine, so more nodes add no capacity. To start one:
          <Command>tenfour admin node add --count 1 --hold{clusterOption(deployment)}</Command>
        </li>
      ) : deployment.kind === "kubernetes" ? (
        <li>
          Raise <code>node.count</code> in the chart's values, and run <code>helm upgrade</code>.
        </li>
      ) : (
        <JoinSteps deployment={deployment} replicaAddress={replicaAddress} joinFlags="--start" />
      )}
      <li>New nodes appear under Hosts, waiting to be added. Add them together, so that data moves only once.</li>
    </ol>
  );
}

export function ReplicaDownAdvice({ replicaAddress = "METADATA_HOST" }: { replicaAddress?: string | undefined }) {
  const deployment = useDeployment();
  if (!deployment) return null;
  if (deployment.kind === "local") {
    return (
      <p>
        <code>tenfour up</code> restarts a replica that exits, so this replica is hung or cannot start. Its log is in{" "}
        <code>{deployment.directory}/logs</code>.
      </p>
    );
  }
  if (deployment.kind === "kubernetes") {
    return (
      <p>
        Check the replica's pod. If its volume is lost, delete the volume claim and the pod: the new pod copies
        everything from the other replicas.
      </p>
    );
  }
  return (
    <>
      <p>
        Restart the replica on its host, with <code>systemctl restart tenfour@meta</code>. If the host is permanently
        lost, replace it before another one fails:
      </p>
      <ol>
        <JoinSteps deployment={deployment} replicaAddress={replicaAddress} joinFlags="--replace OLD_HOST --start" />
      </ol>
    </>
  );
}

/** A `tenfour admin` command, with the option that finds this cluster. */
export function AdminCommand({ words }: { words: string[] }) {
  const deployment = useDeployment();
  return deployment ? (
    <Command>
      tenfour admin {words.map(shellQuote).join(" ")}
      {clusterOption(deployment)}
    </Command>
  ) : null;
}

export function AddEventTargetAdvice({ currentUser }: { currentUser: Whoami }) {
  return (
    <div class="notice">
      <p>
        No event target is configured.{" "}
        {isAllowed(currentUser, "tenfour:GetCluster") ? <EventTargetLocation /> : "Ask an operator to add one."}
      </p>
    </div>
  );
}

function EventTargetLocation() {
  const deployment = useDeployment();
  if (!deployment) return null;
  const [configSection, instructions] =
    deployment.kind === "local"
      ? [
          "[[events]]",
          <>
            a file, and restart the cluster with <code>tenfour up --events FILE</code>
          </>,
        ]
      : deployment.kind === "kubernetes"
        ? [
            "events",
            <>
              <code>gateway.options</code> in the chart's values, and run <code>helm upgrade</code>
            </>,
          ]
        : [
            deployment.kind === "shared-file" ? "[[gateway.events]]" : "[[events]]",
            <>
              {"file" in deployment ? <code>{deployment.file}</code> : "the configuration"} on every gateway's host, and
              restart the gateways
            </>,
          ];
  return (
    <>
      Add <code>{configSection}</code> to {instructions}.
    </>
  );
}
