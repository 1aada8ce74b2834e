// The files that are being sent, on every page.
import { useEffect, useRef, useState } from "preact/hooks";
import { useStore } from "../lib/store.ts";
import { cancel, clear, isOpen, resume, type Upload, uploads } from "../lib/uploads.ts";
import { bytes, counted, duration } from "../lib/words.ts";

/** Of thousands of files, only those are listed that one can read. */
const LISTED = 50;
/** A list of files that have all arrived goes by itself, ms. */
const SHOWN_MS = 10_000;
const ORDER = { failed: 0, running: 1, waiting: 2, cancelled: 3, done: 4 };

/** Bytes a second, of the last moments. */
function useSpeed(sent: number): number {
  const past = useRef<[number, number][]>([]);
  const now = Date.now();
  past.current = [...past.current.filter(([at]) => now - at < 10_000), [now, sent]];
  const [first] = past.current;
  return first && now - first[0] > 1000 ? Math.max(0, ((sent - first[1]) * 1000) / (now - first[0])) : 0;
}

export function UploadList() {
  const all = useStore(uploads);
  const [isSmall, setSmall] = useState(false);
  const open = all.filter(isOpen);
  const failed = all.filter(({ state }) => state === "failed").length;
  const done = all.filter(({ state }) => state === "done").length;
  const total = all.reduce((sum, { file }) => sum + file.size, 0);
  const sent = all.reduce((sum, upload) => sum + upload.sent, 0);
  const speed = useSpeed(sent);
  const isOver = all.length > 0 && open.length + failed === 0;
  useEffect(() => {
    const timer = isOver ? setTimeout(clear, SHOWN_MS) : undefined;
    return () => clearTimeout(timer);
  }, [isOver]);
  if (!all.length) return null;
  const left = speed > 0 && open.length ? `, ${duration((total - sent) / speed)} left` : "";
  const words = open.length
    ? `Uploading ${counted(open.length, "file")}${left}`
    : failed
      ? `${counted(failed, "file")} failed`
      : `${counted(done, "file")} uploaded`;
  const listed = [...all].sort((a, b) => ORDER[a.state] - ORDER[b.state] || a.number - b.number);
  return (
    <aside class="uploads" aria-label="Uploads">
      <p class="heard" role="status">
        {open.length ? "" : words}
      </p>
      <header>
        <strong>{words}</strong>
        <span>
          <button type="button" class="plain" aria-expanded={!isSmall} onClick={() => setSmall(!isSmall)}>
            {isSmall ? "Show" : "Hide"}
          </button>
          {!open.length && (
            <button type="button" class="plain" onClick={clear}>
              Close
            </button>
          )}
        </span>
      </header>
      {open.length > 0 && all.length > 1 && <progress max={total || 1} value={sent} aria-label="Total progress" />}
      {!isSmall && (
        <ul>
          {listed.slice(0, LISTED).map((upload) => (
            <Row key={upload.number} upload={upload} />
          ))}
          {listed.length > LISTED && <li class="quiet">and {counted(listed.length - LISTED, "other file")}</li>}
        </ul>
      )}
    </aside>
  );
}

function Row({ upload }: { upload: Upload }) {
  const { file, key, sent, state, error } = upload;
  const size = file.size;
  const words = {
    waiting: "queued",
    running: `${bytes(sent)} of ${bytes(size)}`,
    done: "uploaded",
    failed: `failed at ${bytes(sent)} of ${bytes(size)}`,
    cancelled: "cancelled",
  };
  return (
    <li>
      <span class="key">{key}</span>
      <span class="small quiet">{words[state]}</span>
      {state === "failed" && (
        <button type="button" onClick={() => resume(upload)}>
          Resume
        </button>
      )}
      {(isOpen(upload) || state === "failed") && (
        <button type="button" class="plain" aria-label={`Cancel ${key}`} onClick={() => cancel(upload)}>
          ✕
        </button>
      )}
      {state === "running" && <progress max={size || 1} value={sent} aria-label={key} />}
      {state === "failed" && <p class="small bad">{error}</p>}
    </li>
  );
}
