// The upload progress panel, shown on every page.
import { useEffect, useRef, useState } from "preact/hooks";
import { formatBytes, formatDuration, pluralize } from "../lib/format.ts";
import { useStore } from "../lib/store.ts";
import { cancelUpload, clearFinished, isActive, resumeUpload, type Upload, uploads } from "../lib/uploads.ts";

/** Maximum number of uploads shown, so that the panel stays usable when thousands of files are queued. */
const MAX_LISTED = 50;
/** The panel closes this long after all uploads have succeeded. */
const AUTO_CLOSE_MS = 10_000;
const STATE_ORDER = { failed: 0, running: 1, waiting: 2, cancelled: 3, done: 4 };

/** Bytes per second over the last ten seconds. */
function useSpeed(sentBytes: number): number {
  const samples = useRef<[number, number][]>([]);
  const now = Date.now();
  samples.current = [...samples.current.filter(([time]) => now - time < 10_000), [now, sentBytes]];
  const [oldestSample] = samples.current;
  return oldestSample && now - oldestSample[0] > 1000
    ? Math.max(0, ((sentBytes - oldestSample[1]) * 1000) / (now - oldestSample[0]))
    : 0;
}

export function UploadList() {
  const allUploads = useStore(uploads);
  const [isCollapsed, setCollapsed] = useState(false);
  const activeUploads = allUploads.filter(isActive);
  const failedCount = allUploads.filter(({ state }) => state === "failed").length;
  const doneCount = allUploads.filter(({ state }) => state === "done").length;
  const totalBytes = allUploads.reduce((sum, { file }) => sum + file.size, 0);
  const sentBytes = allUploads.reduce((sum, upload) => sum + upload.sentBytes, 0);
  const bytesPerSecond = useSpeed(sentBytes);
  const isFinished = allUploads.length > 0 && activeUploads.length + failedCount === 0;
  useEffect(() => {
    const timer = isFinished ? setTimeout(clearFinished, AUTO_CLOSE_MS) : undefined;
    return () => clearTimeout(timer);
  }, [isFinished]);
  if (!allUploads.length) return null;
  const timeLeft =
    bytesPerSecond > 0 && activeUploads.length
      ? `, ${formatDuration((totalBytes - sentBytes) / bytesPerSecond)} left`
      : "";
  const summary = activeUploads.length
    ? `Uploading ${pluralize(activeUploads.length, "file")}${timeLeft}`
    : failedCount
      ? `${pluralize(failedCount, "file")} failed`
      : `${pluralize(doneCount, "file")} uploaded`;
  const sortedUploads = [...allUploads].sort((a, b) => STATE_ORDER[a.state] - STATE_ORDER[b.state] || a.id - b.id);
  return (
    <aside class="uploads" aria-label="Uploads">
      <p class="sr-only" role="status">
        {activeUploads.length ? "" : summary}
      </p>
      <header>
        <strong>{summary}</strong>
        <span>
          <button type="button" class="plain" aria-expanded={!isCollapsed} onClick={() => setCollapsed(!isCollapsed)}>
            {isCollapsed ? "Show" : "Hide"}
          </button>
          {!activeUploads.length && (
            <button type="button" class="plain" onClick={clearFinished}>
              Close
            </button>
          )}
        </span>
      </header>
      {activeUploads.length > 0 && allUploads.length > 1 && (
        <progress max={totalBytes || 1} value={sentBytes} aria-label="Total progress" />
      )}
      {!isCollapsed && (
        <ul>
          {sortedUploads.slice(0, MAX_LISTED).map((upload) => (
            <UploadRow key={upload.id} upload={upload} />
          ))}
          {sortedUploads.length > MAX_LISTED && (
            <li class="muted">and {pluralize(sortedUploads.length - MAX_LISTED, "other file")}</li>
          )}
        </ul>
      )}
    </aside>
  );
}

function UploadRow({ upload }: { upload: Upload }) {
  const { file, key, sentBytes, state, error } = upload;
  const size = file.size;
  const labels = {
    waiting: "queued",
    running: `${formatBytes(sentBytes)} of ${formatBytes(size)}`,
    done: "uploaded",
    failed: upload.hasConflict ? "not uploaded" : `failed at ${formatBytes(sentBytes)} of ${formatBytes(size)}`,
    cancelled: "cancelled",
  };
  return (
    <li>
      <span class="key">{key}</span>
      <span class="small muted">{labels[state]}</span>
      {state === "failed" && (
        <button type="button" onClick={() => resumeUpload(upload)}>
          {upload.hasConflict ? "Replace" : "Resume"}
        </button>
      )}
      {(isActive(upload) || state === "failed") && (
        <button type="button" class="plain" aria-label={`Cancel ${key}`} onClick={() => cancelUpload(upload)}>
          ✕
        </button>
      )}
      {state === "running" && <progress max={size || 1} value={sentBytes} aria-label={key} />}
      {state === "failed" && <p class="small error">{error}</p>}
    </li>
  );
}
