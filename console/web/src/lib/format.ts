// Formatting of numbers, sizes and times.

const UNITS = ["bytes", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

export function formatBytes(bytes: number): string {
  let unitIndex = 0;
  let value = bytes;
  while (value >= 1024 && unitIndex < UNITS.length - 1) {
    value /= 1024;
    unitIndex++;
  }
  if (unitIndex === 0) return Math.round(bytes) === 1 ? "1 byte" : `${Math.round(bytes)} bytes`;
  return `${value < 10 ? value.toFixed(1) : Math.round(value)} ${UNITS[unitIndex]}`;
}

export const formatCount = (value: number): string => value.toLocaleString("en-US");

export const pluralize = (count: number, singular: string, plural = `${singular}s`): string =>
  `${formatCount(count)} ${count === 1 ? singular : plural}`;

/** Formats a duration, rounding up so that estimates are not too optimistic. */
export function formatDuration(seconds: number): string {
  if (seconds < 90) return pluralize(Math.max(1, Math.ceil(seconds)), "second");
  if (seconds < 5400) return pluralize(Math.ceil(seconds / 60), "minute");
  if (seconds < 172_800) return pluralize(Math.ceil(seconds / 3600), "hour");
  return pluralize(Math.ceil(seconds / 86_400), "day");
}

export function formatLatency(seconds: number | null | undefined): string {
  if (seconds === null || seconds === undefined) return "–";
  const ms = seconds * 1000;
  if (ms < 10) return `${ms.toFixed(1)} ms`;
  return ms < 1000 ? `${Math.round(ms)} ms` : `${(ms / 1000).toFixed(1)} s`;
}

export const formatRate = (value: number): string =>
  value > 0 && value < 10 ? value.toFixed(1) : formatCount(Math.round(value));

const DATE_FORMAT: Intl.DateTimeFormatOptions = { day: "numeric", month: "short", year: "numeric" };
const TIME_FORMAT: Intl.DateTimeFormatOptions = { hour: "2-digit", minute: "2-digit", hour12: false };

/** Servers report an unknown time as the start of the epoch. */
const isKnown = (date: Date | undefined): date is Date => date !== undefined && date.getTime() > 0;

export const formatDateTime = (date: Date | undefined): string =>
  isKnown(date) ? date.toLocaleString("en-GB", { ...DATE_FORMAT, ...TIME_FORMAT }) : "–";

/** Formats a date and time with seconds, so that object versions can be told apart. */
export const formatTimestamp = (date: Date | undefined): string =>
  isKnown(date) ? date.toLocaleString("en-GB", { ...DATE_FORMAT, ...TIME_FORMAT, second: "2-digit" }) : "–";

/** Formats an expiry time with the weekday and without the year. */
export const formatExpiry = (date: Date): string =>
  date.toLocaleString("en-GB", { weekday: "long", day: "numeric", month: "long", ...TIME_FORMAT });

export const formatTime = (date: Date): string =>
  date.toLocaleTimeString("en-GB", { hour12: false, hour: "2-digit", minute: "2-digit", second: "2-digit" });

/** The last segment of a key. */
export function baseName(key: string): string {
  const parts = key.split("/");
  return parts.pop() || `${parts.pop() ?? ""}/`;
}
