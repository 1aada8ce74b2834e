// Request rates, computed from samples of a gateway's counters.
import type { Traffic } from "./admin.ts";

export interface OperationRate {
  operation: string;
  perSecond: number;
  errorsPerSecond: number;
  p50: number | null;
  p99: number | null;
  requestCount: number;
}

/** Statistics per S3 operation. If the gateway reports no such statistics, uses its total GET and PUT counters. */
function requestStats({ requests, counters }: Traffic): NonNullable<Traffic["requests"]> {
  const seconds = { mean: null, p50: null, p99: null };
  const fallback = [
    { operation: "GetObject", status: "2xx", count: counters.gets ?? 0, seconds },
    { operation: "PutObject", status: "2xx", count: counters.puts ?? 0, seconds },
  ];
  // Exclude `Other` and `Iam`. They count the admin API, health checks, IAM and STS, including the console's polling.
  return (requests ?? fallback).filter(({ operation }) => operation !== "Other" && operation !== "Iam");
}

/**
 * Rates by operation, busiest first. If there is no earlier sample from the same process, the rates are averages since
 * the gateway started.
 */
export function requestRates(before: Traffic | undefined, after: Traffic): OperationRate[] {
  const isSameProcess = before && before.gateway === after.gateway && before.uptime_seconds < after.uptime_seconds;
  const seconds = isSameProcess ? after.uptime_seconds - before.uptime_seconds : after.uptime_seconds;
  const byOperation = new Map<string, OperationRate>();
  for (const { operation, status, count, seconds: latency } of requestStats(after)) {
    const previous =
      isSameProcess && requestStats(before).find((stats) => stats.operation === operation && stats.status === status);
    const perSecond = Math.max(0, count - (previous ? previous.count : 0)) / Math.max(seconds, 0.001);
    const rate = byOperation.get(operation) ?? {
      operation,
      perSecond: 0,
      errorsPerSecond: 0,
      p50: null,
      p99: null,
      requestCount: 0,
    };
    rate.perSecond += perSecond;
    rate.requestCount += count;
    if (status.startsWith("5")) rate.errorsPerSecond += perSecond;
    if (status.startsWith("2")) [rate.p50, rate.p99] = [latency.p50, latency.p99];
    byOperation.set(operation, rate);
  }
  return [...byOperation.values()].sort((a, b) => b.perSecond - a.perSecond || b.requestCount - a.requestCount);
}
