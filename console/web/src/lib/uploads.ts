// The upload queue, which persists across page navigation.
import { ApiError, errorMessage } from "./errors.ts";
import { Store } from "./store.ts";
import { abortUpload, type MultipartState, type UploadJob, uploadFile } from "./transfer.ts";

export type UploadState = "waiting" | "running" | "done" | "failed" | "cancelled";

export interface Upload {
  id: number;
  bucket: string;
  key: string;
  file: File;
  state: UploadState;
  sentBytes: number;
  error: string;
  mayOverwrite: boolean;
  /** Whether the upload failed because the key exists. */
  hasConflict?: boolean;
  controller: AbortController;
  multipart?: MultipartState | undefined;
}

/** Maximum number of files uploaded at once. `MAX_CONCURRENT_REQUESTS` in transfer.ts limits their total requests. */
const MAX_CONCURRENT_FILES = 4;
/** Limits re-rendering to a rate that people can read. */
const NOTIFY_INTERVAL_MS = 200;

export const uploads = new Store<Upload[]>([]);
/** Incremented after each successful upload, so that listings can refresh. */
export const completedUploadCount = new Store(0);
let lastUploadId = 0;
let isNotifyScheduled = false;

function scheduleNotify(): void {
  if (isNotifyScheduled) return;
  isNotifyScheduled = true;
  setTimeout(() => {
    isNotifyScheduled = false;
    uploads.notify();
  }, NOTIFY_INTERVAL_MS);
}

export const isActive = ({ state }: Upload): boolean => state === "waiting" || state === "running";

async function runUpload(upload: Upload): Promise<void> {
  upload.state = "running";
  const { bucket, key, file, multipart, controller, mayOverwrite } = upload;
  const onProgress = (sentBytes: number) => {
    upload.sentBytes = sentBytes;
    scheduleNotify();
  };
  const job: UploadJob = { bucket, key, file, multipart, mayOverwrite, signal: controller.signal, onProgress };
  try {
    await uploadFile(job);
    upload.state = "done";
    upload.sentBytes = file.size;
    completedUploadCount.value++;
  } catch (error) {
    upload.multipart = job.multipart;
    if (controller.signal.aborted) {
      upload.state = "cancelled";
      await abortUpload(job).catch(() => undefined);
    } else {
      upload.state = "failed";
      upload.hasConflict = error instanceof ApiError && error.isPreconditionFailed;
      upload.error = upload.hasConflict ? "A file with this name already exists." : errorMessage(error);
    }
  }
  scheduleNotify();
  startQueued();
}

function startQueued(): void {
  const runningCount = uploads.value.filter(({ state }) => state === "running").length;
  const uploadsToStart = uploads.value
    .filter(({ state }) => state === "waiting")
    .slice(0, MAX_CONCURRENT_FILES - runningCount);
  for (const upload of uploadsToStart) void runUpload(upload);
  scheduleNotify();
}

export interface SelectedFile {
  /** Relative path, including the file's parent directories. */
  path: string;
  file: File;
}

/** Queues files for upload. Only `replaceableKeys` may be overwritten. */
export function enqueueUploads(
  bucket: string,
  prefix: string,
  files: SelectedFile[],
  replaceableKeys: Set<string>,
): void {
  const added = files.map(({ path, file }): Upload => {
    const id = ++lastUploadId;
    const key = prefix + path;
    const mayOverwrite = replaceableKeys.has(key);
    return {
      id,
      bucket,
      key,
      file,
      mayOverwrite,
      state: "waiting",
      sentBytes: 0,
      error: "",
      controller: new AbortController(),
    };
  });
  uploads.value = [...uploads.value, ...added];
  startQueued();
}

/**
 * Retries a failed upload, sending only the missing parts. If it failed because the key exists, the retry overwrites
 * the object.
 */
export function resumeUpload(upload: Upload): void {
  upload.mayOverwrite ||= Boolean(upload.hasConflict);
  upload.state = "waiting";
  upload.error = "";
  startQueued();
}

export function cancelUpload(upload: Upload): void {
  upload.controller.abort();
  if (upload.state !== "running") {
    if (upload.multipart) void abortUpload(upload).catch(() => undefined);
    uploads.value = uploads.value.filter((other) => other !== upload);
  }
  scheduleNotify();
}

export function clearFinished(): void {
  uploads.value = uploads.value.filter(isActive);
}

window.addEventListener("beforeunload", (event) => {
  if (uploads.value.some(isActive)) event.preventDefault();
});

const readDirectory = (directory: FileSystemDirectoryEntry): Promise<FileSystemEntry[]> => {
  const reader = directory.createReader();
  const entries: FileSystemEntry[] = [];
  return new Promise((resolve, reject) => {
    // `readEntries` returns up to 100 entries per call, and none at the end.
    const readBatch = () =>
      reader.readEntries((batch) => {
        entries.push(...batch);
        batch.length ? readBatch() : resolve(entries);
      }, reject);
    readBatch();
  });
};

async function collectFiles(entry: FileSystemEntry): Promise<SelectedFile[]> {
  if (entry.isDirectory) {
    const files: SelectedFile[] = [];
    for (const child of await readDirectory(entry as FileSystemDirectoryEntry))
      files.push(...(await collectFiles(child)));
    return files;
  }
  const file = await new Promise<File>((resolve, reject) => (entry as FileSystemFileEntry).file(resolve, reject));
  return [{ path: entry.fullPath.replace(/^\//, ""), file }];
}

/** The files dropped on the page, including those in directories. */
export async function droppedFiles(data: DataTransfer): Promise<SelectedFile[]> {
  // Read `data.items` now, because the browser invalidates it at the first `await`.
  const entries = [...data.items].map((item) => item.webkitGetAsEntry()).filter((entry) => entry !== null);
  if (!entries.length) return [...data.files].map((file) => ({ path: file.name, file }));
  return (await Promise.all(entries.map(collectFiles))).flat();
}

export const selectedFiles = (files: FileList | null): SelectedFile[] =>
  [...(files ?? [])].map((file) => ({ path: file.webkitRelativePath || file.name, file }));
