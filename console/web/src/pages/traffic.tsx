// Charts of the gateway's S3 traffic and the cluster's capacity, and the current rate of each operation.
import { useRef, useState } from "preact/hooks";
import { getHistory, getTraffic, type HistoryPoint, type Traffic } from "../lib/admin.ts";
import { formatBytes, formatLatency, formatRate } from "../lib/format.ts";
import { requestRates } from "../lib/rates.ts";
import { Chart } from "../ui/chart.tsx";
import { LoadStatus, Section, Select } from "../ui/components.tsx";
import { useLoad } from "../ui/load.ts";
import { Table } from "../ui/table.tsx";

/** Matches the interval at which the gateway takes samples. */
const POLL_INTERVAL_MS = 5000;
const PERIODS = { 900: "15 minutes", 3600: "1 hour", 86400: "1 day", 604800: "1 week" };
/** Minimum time span of a chart, for a gateway that has just started. */
const SPAN_MIN_MS = 120_000;
const SHOWN_OPERATIONS_MAX = 12;

export function TrafficSection() {
  const [periodSeconds, setPeriodSeconds] = useState("900");
  const history = useLoad(
    (signal) => getHistory(Number(periodSeconds), signal),
    ["history", periodSeconds],
    POLL_INTERVAL_MS,
  );
  const lastSample = useRef<Traffic>(undefined);
  const loadRates = async (signal: AbortSignal) => {
    const [before, after] = [lastSample.current, await getTraffic(signal)];
    lastSample.current = after;
    return { gateway: after.gateway, rates: requestRates(before, after) };
  };
  const traffic = useLoad(loadRates, ["traffic"], POLL_INTERVAL_MS).value;
  return (
    <Section title="Activity">
      <div class="toolbar spread">
        <p class="muted">
          S3 requests to this gateway{traffic && ` (${traffic.gateway})`}, since it started. The capacity chart covers
          the whole cluster.
        </p>
        <Select label="Period" value={periodSeconds} options={Object.entries(PERIODS)} onChange={setPeriodSeconds} />
      </div>
      <LoadStatus load={history} />
      {history.value && <Charts points={history.value} />}
      <Table
        rows={traffic?.rates.slice(0, SHOWN_OPERATIONS_MAX) ?? []}
        rowKey={(rate) => rate.operation}
        columns={[
          { label: "Operation", cell: (rate) => rate.operation },
          { label: "Requests/s", class: "number", cell: (rate) => formatRate(rate.perSecond) },
          { label: "5xx/s", class: "number", cell: (rate) => formatRate(rate.errorsPerSecond) },
          { label: "p50 since start", class: "number wide-only", cell: (rate) => formatLatency(rate.p50) },
          { label: "p99 since start", class: "number wide-only", cell: (rate) => formatLatency(rate.p99) },
        ]}
      />
    </Section>
  );
}

function Charts({ points }: { points: HistoryPoint[] }) {
  const [first, last] = [points[0], points.at(-1)];
  if (!first || !last) return <p class="empty">The gateway is collecting its first samples.</p>;
  const sharedProps = { points, startMs: Math.min(first.time_ms, last.time_ms - SPAN_MIN_MS), endMs: last.time_ms };
  const series = (labels: Partial<Record<keyof HistoryPoint, string>>) =>
    Object.entries(labels).map(([field, label]) => ({
      label,
      value: (point: HistoryPoint) => point[field as keyof HistoryPoint],
    }));
  return (
    <div class="charts">
      <Chart
        {...sharedProps}
        title="Throughput"
        series={series({ bytes_in: "Received", bytes_out: "Sent" })}
        format={(bytes) => `${formatBytes(bytes)}/s`}
        minRange={4096}
        isBinary
      />
      <Chart
        {...sharedProps}
        title="Requests"
        series={series({ requests: "All", client_errors: "4xx", server_errors: "5xx" })}
        format={(rate) => `${formatRate(rate)}/s`}
        minRange={2}
      />
      <Chart
        {...sharedProps}
        title="Latency"
        series={series({ p50: "p50", p99: "p99" })}
        format={formatLatency}
        minRange={0.002}
      />
      <Chart
        {...sharedProps}
        title="Capacity"
        series={series({ used_bytes: "Used, with parity", capacity_bytes: "Total" })}
        format={formatBytes}
        minRange={4096}
        isBinary
      />
    </div>
  );
}
