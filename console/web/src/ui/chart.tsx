// A line chart over time. The legend shows the newest values, or those under the pointer.
import { useEffect, useRef, useState } from "preact/hooks";
import { timeTicks, valueTicks } from "../lib/axes.ts";
import { formatTimestamp } from "../lib/format.ts";

const HEIGHT = 170;
const MARGIN = { top: 10, right: 16, bottom: 24, left: 76 };
const TIME_LABEL_WIDTH = 80;
const DAY_MS = 86_400_000;

interface ChartProps<Point> {
  title: string;
  points: Point[];
  /** The lines to draw. A null value leaves a gap in its line. */
  series: { label: string; value: (point: Point) => number | null }[];
  format: (value: number) => string;
  /**
   * The value axis covers at least 0 to this value, so that small fluctuations on an idle system do not fill the chart.
   */
  minRange: number;
  /** Whether the ticks are round numbers of KiB, MiB and so on. */
  isBinary?: boolean;
  startMs: number;
  endMs: number;
}

function useWidth() {
  const ref = useRef<HTMLElement>(null);
  const [width, setWidth] = useState(0);
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(entry?.contentRect.width ?? 0));
    if (ref.current) observer.observe(ref.current);
    return () => observer.disconnect();
  }, []);
  return { ref, width };
}

function formatTick(timeMs: number, spanMs: number): string {
  const date = new Date(timeMs);
  const isMidnight = date.getHours() === 0 && date.getMinutes() === 0;
  return isMidnight && spanMs > DAY_MS / 2
    ? date.toLocaleDateString("en-GB", { day: "numeric", month: "short" })
    : date.toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit" });
}

export function Chart<Point extends { time_ms: number }>(props: ChartProps<Point>) {
  const { title, points, series, format, minRange, isBinary, startMs, endMs } = props;
  const { ref, width } = useWidth();
  const [pointerMs, setPointerMs] = useState<number>();
  const values = series.flatMap(({ value }) => points.map((point) => value(point) ?? 0));
  const ticks = valueTicks(Math.max(minRange, ...values), isBinary);
  const [plotWidth, plotBottom] = [width - MARGIN.left - MARGIN.right, HEIGHT - MARGIN.bottom];
  const timeToX = (timeMs: number) => MARGIN.left + ((timeMs - startMs) / (endMs - startMs)) * plotWidth;
  const valueToY = (value: number) => plotBottom - (value / (ticks.at(-1) ?? 1)) * (plotBottom - MARGIN.top);
  const distanceMs = (point: Point) => Math.abs(point.time_ms - (pointerMs ?? endMs));
  const focusedPoint = points.reduce<Point | undefined>(
    (nearest, point) => (nearest && distanceMs(nearest) < distanceMs(point) ? nearest : point),
    undefined,
  );
  // Start each unbroken segment with a zero-length line, so that a single value between two gaps shows as a dot.
  const linePath = (value: (point: Point) => number | null) =>
    points
      .map((point, index) => {
        const [current, previous] = [value(point), points[index - 1]];
        if (current === null) return "";
        const position = `${timeToX(point.time_ms).toFixed(1)} ${valueToY(current).toFixed(1)}`;
        return previous && value(previous) !== null ? `L${position}` : `M${position}h0`;
      })
      .join("");
  const handlePointer = (event: PointerEvent & { currentTarget: Element }) => {
    const offset = event.clientX - event.currentTarget.getBoundingClientRect().left - MARGIN.left;
    setPointerMs(startMs + (offset / plotWidth) * (endMs - startMs));
  };
  const zoneOffsetMs = -new Date(endMs).getTimezoneOffset() * 60_000;
  const isPointing = focusedPoint && pointerMs !== undefined;
  return (
    <figure class="chart" ref={ref}>
      <figcaption>
        <strong>{title}</strong>
        {isPointing && <span class="muted small">{formatTimestamp(new Date(focusedPoint.time_ms))}</span>}
      </figcaption>
      <svg
        height={HEIGHT}
        role="img"
        aria-label={`${title} over time`}
        onPointerMove={handlePointer}
        onPointerLeave={() => setPointerMs(undefined)}
      >
        {plotWidth > 0 && (
          <>
            {ticks.map((tick) => (
              <g key={tick} class="value-tick" transform={`translate(${MARGIN.left} ${valueToY(tick)})`}>
                <line x2={plotWidth} />
                <text x={-8} dy="0.32em">
                  {tick ? format(tick) : "0"}
                </text>
              </g>
            ))}
            {timeTicks(startMs, endMs, Math.max(5, plotWidth / TIME_LABEL_WIDTH), zoneOffsetMs).map((tick) => (
              <g key={tick} class="time-tick" transform={`translate(${timeToX(tick)} ${plotBottom})`}>
                <line y2={4} />
                <text y={18}>{formatTick(tick, endMs - startMs)}</text>
              </g>
            ))}
            {series
              .map(({ label, value }, index) => <path key={label} class={`series-${index}`} d={linePath(value)} />)
              .reverse()}
            {isPointing && (
              <line
                class="cursor"
                x1={timeToX(focusedPoint.time_ms)}
                x2={timeToX(focusedPoint.time_ms)}
                y1={MARGIN.top}
                y2={plotBottom}
              />
            )}
          </>
        )}
      </svg>
      <ul class="legend">
        {series.map(({ label, value }, index) => {
          const current = focusedPoint ? value(focusedPoint) : null;
          return (
            <li key={label} class={`series-${index}`}>
              {label} <strong>{current === null ? "–" : format(current)}</strong>
            </li>
          );
        })}
      </ul>
    </figure>
  );
}
