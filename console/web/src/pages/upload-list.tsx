// The upload progress panel, shown on every page.
import { useEffect, useRef, useState } from "preact/hooks";
import { formatBytes, formatDuration, pluralize } from "../lib/format.ts";
import { useStore } from "../lib/store.ts";
import { cancel, clearFinished, isActive, resume, type Upload, uploads } from "../lib/uploads.ts";

/** Maximum number of uploads shown, so that the panel stays usable when thousands of files are queued. */
const MAX_LISTED = 50;
/** The panel closes this long after all uploads have succeeded. */
const AUTO_CLOSE_MS = 10_000;
const STATE_ORDER = { failed: 0, running: 1, waiting: 2, cancelled: 3, done: 4 };

/** Bytes per second over the last ten seconds. */
function useSpeed(sent: number): number {
  const samples = useRef<[number, number][]>([]);
  const now = Date.now();
  samples.current = [...samples.current.filter(([time]) => now - time < 10_000), [now, sent]];
  const [first] = samples.current;
  return first && now - first[0] > 1000 ? Math.max(0, ((sent - first[1]) * 1000) / (now - first[0])) : 0;
}

export function UploadList() {
  const all = useStore(uploads);
  const [isCollapsed, setCollapsed] = useState(false);
  const active = all.filter(isActive);
  const failed = all.filter(({ state }) => state === "failed").length;
  const done = all.filter(({ state }) => state === "done").length;
  const total = all.reduce((sum, { file }) => sum + file.size, 0);
  const sent = all.reduce((sum, upload) => sum + upload.sent, 0);
  const speed = useSpeed(sent);
  const isFinished = all.length > 0 && active.length + failed === 0;
  useEffect(() => {
    const timer = isFinished ? setTimeout(clearFinished, AUTO_CLOSE_MS) : undefined;
    return () => clearTimeout(timer);
  }, [isFinished]);
  if (!all.length) return null;
  const timeLeft = speed > 0 && active.length ? `, ${formatDuration((total - sent) / speed)} left` : "";
  const summary = active.length
    ? `Uploading ${pluralize(active.length, "file")}${timeLeft}`
    : failed
      ? `${pluralize(failed, "file")} failed`
      : `${pluralize(done, "file")} uploaded`;
  const sorted = [...all].sort((a, b) => STATE_ORDER[a.state] - STATE_ORDER[b.state] || a.number - b.number);
  return (
    <aside class="uploads" aria-label="Uploads">
      <p class="sr-only" role="status">
        {active.length ? "" : summary}
      </p>
      <header>
        <strong>{summary}</strong>
        <span>
          <button type="button" class="plain" aria-expanded={!isCollapsed} onClick={() => setCollapsed(!isCollapsed)}>
            {isCollapsed ? "Show" : "Hide"}
          </button>
          {!active.length && (
            <button type="button" class="plain" onClick={clearFinished}>
              Close
            </button>
          )}
        </span>
      </header>
      {active.length > 0 && all.length > 1 && <progress max={total || 1} value={sent} aria-label="Total progress" />}
      {!isCollapsed && (
        <ul>
          {sorted.slice(0, MAX_LISTED).map((upload) => (
            <UploadRow key={upload.number} upload={upload} />
          ))}
          {sorted.length > MAX_LISTED && (
            <li class="muted">and {pluralize(sorted.length - MAX_LISTED, "other file")}</li>
          )}
        </ul>
      )}
    </aside>
  );
}

function UploadRow({ upload }: { upload: Upload }) {
  const { file, key, sent, state, error } = upload;
  const size = file.size;
  const labels = {
    waiting: "queued",
    running: `${formatBytes(sent)} of ${formatBytes(size)}`,
    done: "uploaded",
    failed: upload.hasConflict ? "not uploaded" : `failed at ${formatBytes(sent)} of ${formatBytes(size)}`,
    cancelled: "cancelled",
  };
  return (
    <li>
      <span class="key">{key}</span>
      <span class="small muted">{labels[state]}</span>
      {state === "failed" && (
        <button type="button" onClick={() => resume(upload)}>
          {upload.hasConflict ? "Replace" : "Resume"}
        </button>
      )}
      {(isActive(upload) || state === "failed") && (
        <button type="button" class="plain" aria-label={`Cancel ${key}`} onClick={() => cancel(upload)}>
          ✕
        </button>
      )}
      {state === "running" && <progress max={size || 1} value={sent} aria-label={key} />}
      {state === "failed" && <p class="small error">{error}</p>}
    </li>
  );
}
