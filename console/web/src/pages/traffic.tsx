// The gateway's current request rates and latencies.
import { useEffect, useRef, useState } from "preact/hooks";
import { getTraffic, type Traffic } from "../lib/admin.ts";
import { formatBytes, formatLatency, formatRate } from "../lib/format.ts";
import { nodeThroughput, type Rate, requestRates } from "../lib/rates.ts";
import { ErrorNotice } from "../ui/components.tsx";
import { useLoad } from "../ui/load.ts";

const POLL_INTERVAL_MS = 2000;
const POINTS = 60;

function Sparkline({ values, label }: { values: number[]; label: string }) {
  const peak = Math.max(1, ...values);
  const point = (value: number, index: number) =>
    `${((index + POINTS - values.length) / (POINTS - 1)) * 300},${(58 - (value / peak) * 54).toFixed(1)}`;
  return (
    <svg class="sparkline" viewBox="0 0 300 60" preserveAspectRatio="none" role="img" aria-label={label}>
      <polyline points={values.map(point).join(" ")} vector-effect="non-scaling-stroke" />
    </svg>
  );
}

export function TrafficSection() {
  const { value, error } = useLoad(getTraffic, ["traffic"], POLL_INTERVAL_MS);
  const last = useRef<Traffic>(undefined);
  const [view, setView] = useState<{ rows: Rate[]; history: number[]; moved?: ReturnType<typeof nodeThroughput> }>({
    rows: [],
    history: [],
  });
  useEffect(() => {
    if (!value || value === last.current) return;
    const rows = requestRates(last.current, value);
    const sum = rows.reduce((total, row) => total + row.perSecond, 0);
    const isFirst = !last.current;
    const throughput = nodeThroughput(last.current, value);
    last.current = value;
    setView(({ history }) => ({ rows, moved: throughput, history: isFirst ? [] : [...history, sum].slice(-POINTS) }));
  }, [value]);
  if (error) return <ErrorNotice error={error} />;
  if (!value) return null;
  const currentRate = view.history.at(-1);
  const hasLatencies = view.rows.some(({ p50 }) => p50 !== null);
  return (
    <section aria-labelledby="traffic">
      <h2 id="traffic">Requests</h2>
      <p class="muted">
        {currentRate === undefined ? "Measuring" : `${formatRate(currentRate)} requests/s`} at {value.gateway}. The
        chart shows the last two minutes.{" "}
        {view.moved &&
          `Writing ${formatBytes(view.moved.written)}/s to nodes and reading ${formatBytes(view.moved.read)}/s from them.`}
      </p>
      <Sparkline values={view.history} label={`Requests per second, currently ${formatRate(currentRate ?? 0)}`} />
      <div class="scrollable">
        <table>
          <thead>
            <tr>
              <th scope="col">Operation</th>
              <th scope="col" class="number">
                Requests/s
              </th>
              <th scope="col" class="number">
                Errors/s
              </th>
              {hasLatencies && (
                <>
                  <th scope="col" class="number">
                    p50
                  </th>
                  <th scope="col" class="number">
                    p99
                  </th>
                </>
              )}
            </tr>
          </thead>
          <tbody>
            {view.rows.slice(0, 12).map((row) => (
              <tr key={row.operation}>
                <th scope="row">{row.operation}</th>
                <td class="number">{formatRate(row.perSecond)}</td>
                <td class="number">{row.errorsPerSecond ? formatRate(row.errorsPerSecond) : "–"}</td>
                {hasLatencies && <td class="number">{formatLatency(row.p50)}</td>}
                {hasLatencies && <td class="number">{formatLatency(row.p99)}</td>}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </section>
  );
}
