// The Services page: metadata replicas, gateways, links, backups, event delivery and shares.

import { useState } from "preact/hooks";
import { type Backup, backUpMetadata, type Cluster, getServices, type Replica } from "../lib/admin.ts";
import { formatBytes, formatCount, formatDuration, formatTimestamp, pluralize } from "../lib/format.ts";
import { gatewayNow } from "../lib/session.ts";
import { ErrorNotice, Heading, LoadStatus, Pager, Section, Status, showToast } from "../ui/components.tsx";
import { useAction, useLoad, useLocalPages } from "../ui/load.ts";
import { Table } from "../ui/table.tsx";
import { AdminCommand, ReplicaDownAdvice } from "./advice.tsx";
import { LinksAndClocks } from "./links.tsx";
import { useCluster } from "./overview.tsx";
import { isAllowed, type PageProps } from "./props.ts";
import { Shares } from "./shares.tsx";

const POLL_INTERVAL_MS = 5000;
/**
 * A gateway without a heartbeat for this long is shown as not responding, as in `tenfour status`. Gateways send a
 * heartbeat every ten seconds.
 */
const GATEWAY_SILENCE_MS = 45_000;
const BACKUPS_PER_PAGE = 10;

export function Services({ currentUser }: PageProps) {
  const cluster = useCluster();
  const services = useLoad(getServices, ["services"], POLL_INTERVAL_MS);
  return (
    <>
      <Heading>Services</Heading>
      <LoadStatus load={cluster.error ? cluster : services} />
      {services.value && !services.error && <Replicas replicas={services.value.replicas} />}
      {services.value && cluster.value && (
        <>
          <MetadataGroups cluster={cluster.value} />
          <Gateways cluster={cluster.value} />
          <LinksAndClocks cluster={cluster.value} />
          <Backups
            backups={services.value.backups}
            canBackUp={isAllowed(currentUser, "tenfour:UpdateCluster")}
            reload={services.reload}
          />
          <EventTargets cluster={cluster.value} />
          <Shares />
        </>
      )}
    </>
  );
}

function replicaStatus({ id, groups }: Replica) {
  if (id === null) return <Status kind="critical">not responding</Status>;
  const entriesBehind = Math.max(0, ...groups.map((group) => group.entries_behind));
  if (entriesBehind > 0) return <Status kind="warning">{pluralize(entriesBehind, "entry", "entries")} behind</Status>;
  return groups.some(({ voter }) => voter) ? (
    <Status kind="ok">up</Status>
  ) : (
    <Status kind="plain">up, not a voter</Status>
  );
}

function Replicas({ replicas }: { replicas: Replica[] }) {
  const formatGroupIds = (groups: Replica["groups"]) => groups.map(({ group }) => group).join(", ") || "–";
  return (
    <Section title="Metadata replicas">
      <Table
        rows={replicas}
        rowKey={({ address }) => address}
        columns={[
          { label: "Replica", class: "nowrap", cell: ({ id }) => (id === null ? "–" : `meta-${id}`) },
          { label: "State", cell: replicaStatus },
          { label: "Address", class: "key", cell: ({ address }) => address },
          { label: "Groups", class: "wide-only", cell: ({ groups }) => formatGroupIds(groups) },
          {
            label: "Leader of",
            class: "wide-only",
            cell: ({ groups }) => formatGroupIds(groups.filter(({ leader }) => leader)),
          },
        ]}
      />
      {replicas.some(({ id }) => id === null) && (
        <div class="guide">
          <ReplicaDownAdvice replicaAddress={replicas.find(({ id }) => id !== null)?.address} />
        </div>
      )}
    </Section>
  );
}

function MetadataGroups({ cluster }: { cluster: Cluster }) {
  return (
    <Section title="Metadata groups">
      <p class="muted">Group 0 holds the cluster map, buckets and users. The others hold the objects' metadata.</p>
      <Table
        rows={cluster.metadata_groups}
        rowKey={(group) => group.group_id}
        columns={[
          { label: "Group", cell: (group) => group.group_id },
          {
            label: "Leader",
            cell: (group) => (group.leader_id === null ? <Status kind="critical">none</Status> : group.leader),
          },
          {
            label: "Voters up to date",
            cell: (group) => (
              <Status kind={group.voters_there === group.voters_total ? "ok" : "warning"}>{group.voters}</Status>
            ),
          },
          { label: "Failure tolerance", cell: (group) => pluralize(group.may_lose, "replica") },
        ]}
      />
    </Section>
  );
}

function Gateways({ cluster: { leases } }: { cluster: Cluster }) {
  const silentLeases = leases.filter((lease) => (lease.silent_ms ?? 0) > GATEWAY_SILENCE_MS);
  return (
    <Section title="Gateways">
      <Table
        rows={leases}
        rowKey={(_, index) => index}
        columns={[
          { label: "Name", class: "key", cell: (lease) => lease.gateway },
          {
            label: "State",
            cell: (lease) =>
              silentLeases.includes(lease) ? (
                <Status kind="critical">not responding</Status>
              ) : (
                <Status kind="ok">up</Status>
              ),
          },
          {
            label: "Last heartbeat",
            cell: (lease) => (lease.silent_ms === null ? "–" : `${formatDuration(lease.silent_ms / 1000)} ago`),
          },
        ]}
      />
      {silentLeases.length > 0 && (
        <div class="guide">
          <p>
            While a gateway is not responding, the space of deleted objects is not freed. Restart the gateway. If it is
            permanently gone, run:
            {silentLeases.map(({ gateway }) => (
              <AdminCommand key={gateway} words={["gateway", "forget", gateway]} />
            ))}
          </p>
        </div>
      )}
    </Section>
  );
}

function Backups({ backups, canBackUp, reload }: { backups: Backup[]; canBackUp: boolean; reload: () => void }) {
  const [isBusy, setBusy] = useState(false);
  const [error, runAction] = useAction(reload);
  const backUp = async () => {
    setBusy(true);
    await runAction(() => backUpMetadata().then(() => showToast("Backup complete.")));
    setBusy(false);
  };
  const pages = useLocalPages(backups, BACKUPS_PER_PAGE, []);
  const formatAge = (backup: Backup) => formatDuration((gatewayNow().getTime() - backup.taken_ms) / 1000);
  return (
    <Section title="Metadata backups">
      <p class="muted">
        Gateways back up the metadata to the nodes' disks. Restoring a backup requires the cluster key, so keep a copy
        of the key elsewhere.
      </p>
      {backups.length === 0 && (
        <p>
          <Status kind="warning">There is no backup that can be restored.</Status>
        </p>
      )}
      <Table
        rows={pages.items}
        rowKey={(backup) => backup.number}
        columns={[
          { label: "Taken", class: "nowrap", cell: (backup) => formatTimestamp(new Date(backup.taken_ms)) },
          { label: "Age", cell: formatAge },
          { label: "Number", class: "number wide-only", cell: (backup) => backup.number },
          { label: "Size", class: "number", cell: (backup) => formatBytes(backup.bytes) },
        ]}
      />
      <Pager pages={pages} subject="backups" />
      <ErrorNotice error={error} />
      {canBackUp && (
        <button type="button" disabled={isBusy} onClick={backUp}>
          {isBusy ? "Backing up…" : "Back up now"}
        </button>
      )}
    </Section>
  );
}

function EventTargets({ cluster }: { cluster: Cluster }) {
  const targets = Object.entries(cluster.events).map(([name, backlog]) => ({ name, ...backlog }));
  if (!targets.length) return null;
  return (
    <Section title="Event delivery">
      <Table
        rows={targets}
        rowKey={({ name }) => name}
        columns={[
          { label: "Target", cell: ({ name }) => name },
          {
            label: "State",
            cell: ({ error }) => <Status kind={error ? "critical" : "ok"}>{error || "delivering"}</Status>,
          },
          { label: "Pending", class: "number", cell: ({ waiting }) => formatCount(waiting) },
          { label: "Dropped", class: "number", cell: ({ dropped }) => formatCount(dropped) },
        ]}
      />
    </Section>
  );
}
