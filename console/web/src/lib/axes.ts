// Chooses round numbers for the ticks of chart axes.

/** Ticks from 0 to at least `max`. With `isBinary`, the ticks are round numbers of KiB, MiB and so on. */
export function valueTicks(max: number, isBinary = false): number[] {
  const unit = isBinary ? 1024 ** Math.max(0, Math.floor(Math.log2(max) / 10)) : 1;
  const minStep = max / unit / 4;
  const magnitude = 10 ** Math.floor(Math.log10(minStep));
  const candidates = isBinary && minStep > 100 ? [128, 256] : [1, 2, 5, 10].map((factor) => factor * magnitude);
  const step = (candidates.find((candidate) => candidate >= minStep) ?? minStep) * unit;
  // `toPrecision` removes rounding errors, as in 3 * 0.1.
  return Array.from({ length: Math.ceil(max / step - 1e-9) + 1 }, (_, index) => Number((index * step).toPrecision(15)));
}

const STEP_MINUTES = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880, 5760];

/** At most `maxCount` ticks between `startMs` and `endMs`, aligned to round clock times in the given time zone. */
export function timeTicks(startMs: number, endMs: number, maxCount: number, zoneOffsetMs: number): number[] {
  const stepMs = (STEP_MINUTES.find((minutes) => (endMs - startMs) / (minutes * 60_000) < maxCount) ?? 10_080) * 60_000;
  const ticks = [];
  const firstMs = Math.ceil((startMs + zoneOffsetMs) / stepMs) * stepMs - zoneOffsetMs;
  for (let time = firstMs; time <= endMs; time += stepMs) ticks.push(time);
  return ticks;
}
