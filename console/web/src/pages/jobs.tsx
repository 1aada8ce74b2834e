// The Jobs page: background jobs and planned maintenance.
import { useState } from "preact/hooks";
import { endMaintenance, type Job, setJobPaused, startMaintenance } from "../lib/admin.ts";
import { formatBytes, formatCount, formatDuration, pluralize } from "../lib/format.ts";
import { ErrorNotice, Heading, LoadStatus, Section, Select, Status, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useAction } from "../ui/load.ts";
import { actionsColumn, Table } from "../ui/table.tsx";
import { useCluster } from "./overview.tsx";
import { isAllowed, type PageProps } from "./props.ts";

const JOB_STATUS_KINDS = {
  enabled: "ok",
  paused: "warning",
  failing: "warning",
  "waiting for space": "warning",
  "not started": "plain",
} as const;

const MAINTENANCE_PERIODS: [string, string][] = [
  ["30m", "30 minutes"],
  ["2h", "2 hours"],
  ["8h", "8 hours"],
  ["1d", "1 day"],
];

interface ControlProps {
  canUpdate: boolean;
  reload: () => void;
}

export function Jobs({ currentUser }: PageProps) {
  const cluster = useCluster();
  const controls = { canUpdate: isAllowed(currentUser, "tenfour:UpdateCluster"), reload: cluster.reload };
  return (
    <>
      <Heading>Jobs and maintenance</Heading>
      <LoadStatus load={cluster} />
      {cluster.value && (
        <>
          <Maintenance secondsLeft={cluster.value.maintenance_seconds_left} {...controls} />
          <JobTable
            jobs={cluster.value.jobs}
            isRepairStalled={cluster.value.repair.state === "stalled"}
            {...controls}
          />
        </>
      )}
    </>
  );
}

function Maintenance({ secondsLeft, canUpdate, reload }: ControlProps & { secondsLeft: number }) {
  const [isConfirming, setConfirming] = useState(false);
  const [period, setPeriod] = useState("2h");
  const [error, runAction] = useAction(reload);
  const isActive = secondsLeft > 0;
  return (
    <Section title="Maintenance">
      <p>
        {isActive ? (
          <Status kind="warning">
            Maintenance lasts another {formatDuration(secondsLeft)}. Until then, nodes that are down are not rebuilt.
          </Status>
        ) : (
          "No maintenance is in progress."
        )}
      </p>
      <ErrorNotice error={error} />
      {canUpdate && (
        <button type="button" onClick={() => (isActive ? runAction(endMaintenance) : setConfirming(true))}>
          {isActive ? "End maintenance" : "Start maintenance"}
        </button>
      )}
      {isConfirming && (
        <ConfirmDialog
          title="Start maintenance?"
          confirmLabel="Start"
          onConfirm={() => startMaintenance(period).then(reload)}
          onClose={() => setConfirming(false)}
        >
          <p>During maintenance, a node that is down is not taken out of the cluster, so its data is not rebuilt.</p>
          <Select label="Duration" value={period} options={MAINTENANCE_PERIODS} onChange={setPeriod} />
        </ConfirmDialog>
      )}
    </Section>
  );
}

function formatJobRate({ unit }: Job, perSecond: number): string {
  if (unit === null) return "–";
  return unit === "bytes" ? `${formatBytes(perSecond)}/s` : `${formatCount(perSecond)} ${unit}/s`;
}

function formatLimit(job: Job): string {
  if (job.unit === null) return "–";
  if (job.limit_per_second === null) return "default";
  return job.limit_per_second === 0 ? "unlimited" : formatJobRate(job, job.limit_per_second);
}

function JobState({ job, isStalled }: { job: Job; isStalled: boolean }) {
  return (
    <>
      {isStalled ? (
        <Status kind="warning">no progress</Status>
      ) : (
        <Status kind={JOB_STATUS_KINDS[job.state]}>{job.state}</Status>
      )}
      {job.failure && (
        <p class="small muted">
          On {job.failure.process}: {job.failure.reason}
        </p>
      )}
      {job.panics.length > 0 && (
        <details class="small">
          <summary>Panicked in {pluralize(job.panics.length, "process", "processes")}</summary>
          {job.panics.map(({ process, message, seconds_ago: secondsAgo }) => (
            <p key={process} class="muted">
              {process}, {formatDuration(secondsAgo)} ago: {message}
            </p>
          ))}
        </details>
      )}
    </>
  );
}

function JobTable({
  jobs,
  isRepairStalled,
  canUpdate,
  reload,
}: ControlProps & { jobs: Job[]; isRepairStalled: boolean }) {
  const [jobToPause, setJobToPause] = useState<Job>();
  const [error, runAction] = useAction(reload);
  const resume = ({ name }: Job) =>
    runAction(() => setJobPaused(name, false).then(() => showToast(`Resumed ${name}.`)));
  const jobButton = (job: Job) => {
    if (job.name === "housekeeping") return null;
    const label = job.state === "paused" ? "Resume" : "Pause";
    return (
      <button
        type="button"
        aria-label={`${label} ${job.name}`}
        onClick={() => (job.state === "paused" ? resume(job) : setJobToPause(job))}
      >
        {label}
      </button>
    );
  };
  return (
    <Section title="Background jobs">
      <ErrorNotice error={error} />
      <Table
        rows={jobs}
        rowKey={({ name }) => name}
        columns={[
          { label: "Job", cell: ({ name }) => name },
          {
            label: "State",
            cell: (job) => <JobState job={job} isStalled={isRepairStalled && job.name === "repair"} />,
          },
          { label: "Processes", class: "number wide-only", cell: ({ processes }) => formatCount(processes) },
          { label: "Rate", class: "number wide-only", cell: (job) => formatJobRate(job, job.per_second) },
          { label: "Limit per process", class: "number wide-only", cell: formatLimit },
          canUpdate && actionsColumn(jobButton),
        ]}
      />
      {jobToPause && (
        <ConfirmDialog
          title={`Pause ${jobToPause.name}?`}
          confirmLabel="Pause"
          onConfirm={() => setJobPaused(jobToPause.name, true).then(reload)}
          onClose={() => setJobToPause(undefined)}
        >
          <p>Until you resume it, {jobToPause.effect_of_pause.replaceAll("`", "")}.</p>
        </ConfirmDialog>
      )}
    </Section>
  );
}
