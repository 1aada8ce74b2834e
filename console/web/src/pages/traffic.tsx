// What the gateway is asked for, now: rates are differences of what it has counted.
import { useEffect, useRef, useState } from "preact/hooks";
import { type Traffic, traffic } from "../lib/admin.ts";
import { moved, type Rate, rates } from "../lib/rates.ts";
import { bytes, latency, rate } from "../lib/words.ts";
import { useLoad } from "../ui/load.ts";
import { Failure } from "../ui/parts.tsx";

const EVERY_MS = 2000;
const POINTS = 60;

function Line({ values, label }: { values: number[]; label: string }) {
  const top = Math.max(1, ...values);
  const at = (value: number, index: number) =>
    `${((index + POINTS - values.length) / (POINTS - 1)) * 300},${(58 - (value / top) * 54).toFixed(1)}`;
  return (
    <svg class="line" viewBox="0 0 300 60" preserveAspectRatio="none" role="img" aria-label={label}>
      <polyline points={values.map(at).join(" ")} vector-effect="non-scaling-stroke" />
    </svg>
  );
}

export function TrafficPart() {
  const { value, error } = useLoad(traffic, ["traffic"], EVERY_MS);
  const last = useRef<Traffic>(undefined);
  const [shown, setShown] = useState<{ rows: Rate[]; history: number[]; moved?: ReturnType<typeof moved> }>({
    rows: [],
    history: [],
  });
  useEffect(() => {
    if (!value || value === last.current) return;
    const rows = rates(last.current, value);
    const sum = rows.reduce((all, row) => all + row.perSecond, 0);
    const isFirst = !last.current;
    const flow = moved(last.current, value);
    last.current = value;
    setShown(({ history }) => ({ rows, moved: flow, history: isFirst ? [] : [...history, sum].slice(-POINTS) }));
  }, [value]);
  if (error) return <Failure error={error} />;
  if (!value) return null;
  const now = shown.history.at(-1);
  const isTimed = shown.rows.some(({ p50 }) => p50 !== null);
  return (
    <section aria-labelledby="traffic">
      <h2 id="traffic">Requests</h2>
      <p class="quiet">
        {now === undefined ? "Measuring" : `${rate(now)} requests/s`} at {value.gateway}. The chart shows the last two
        minutes.{" "}
        {shown.moved &&
          `Writing ${bytes(shown.moved.written)}/s to nodes and reading ${bytes(shown.moved.read)}/s from them.`}
      </p>
      <Line values={shown.history} label={`Requests per second, currently ${rate(now ?? 0)}`} />
      <div class="scrolls">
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
              {isTimed && (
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
            {shown.rows.slice(0, 12).map((row) => (
              <tr key={row.operation}>
                <th scope="row">{row.operation}</th>
                <td class="number">{rate(row.perSecond)}</td>
                <td class="number">{row.errorsPerSecond ? rate(row.errorsPerSecond) : "–"}</td>
                {isTimed && <td class="number">{latency(row.p50)}</td>}
                {isTimed && <td class="number">{latency(row.p99)}</td>}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </section>
  );
}
