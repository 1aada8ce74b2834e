// Uploads one file, with a single PUT or in parts that are retried individually. Only a few chunks are in memory at a
// time.

import { checksum } from "./crc32.ts";
import { ApiError, parseError } from "./errors.ts";
import { type ApiRequest, s3, signS3Request } from "./request.ts";
import { s3Xml } from "./s3.ts";
import { rethrowAndCheckSession } from "./session.ts";
import { parseXml } from "./xml.ts";

const MIB = 1 << 20;
/** The multipart threshold and the part size. Parts are larger if there would be more than `PARTS_MAX`. */
const PART_BYTES = 16 * MIB;
const PARTS_MAX = 10_000;
const MAX_ATTEMPTS = 5;
/** Limit across all files. Browsers open six connections per host, and the page needs some for its other requests. */
const MAX_CONCURRENT_REQUESTS = 4;

export interface UploadedPart {
  number: number;
  etag: string;
  crc: string;
}

/**
 * The state needed to resume a multipart upload, even after a page reload, once the user selects the same file again.
 */
export interface MultipartState {
  id: string;
  partBytes: number;
  done: Map<number, UploadedPart>;
}

export interface Job {
  bucket: string;
  key: string;
  file: File;
  signal: AbortSignal;
  /** Whether to replace an existing object. If false, the upload fails when the key exists. */
  mayOverwrite: boolean;
  /** The state left by an earlier, failed attempt. */
  progress?: MultipartState | undefined;
  /** Receives the total bytes sent, including those of parts in flight. */
  onProgress: (bytes: number) => void;
}

let freeSlots = MAX_CONCURRENT_REQUESTS;
const slotWaiters: (() => void)[] = [];

async function withSlot<T>(work: () => Promise<T>): Promise<T> {
  if (freeSlots > 0) freeSlots--;
  else await new Promise<void>((resolve) => slotWaiters.push(resolve));
  try {
    return await work();
  } finally {
    const next = slotWaiters.shift();
    if (next) next();
    else freeSlots++;
  }
}

/** Uses XMLHttpRequest, since `fetch` cannot report upload progress. */
async function sendOnce(
  apiRequest: ApiRequest,
  body: Blob,
  signal: AbortSignal,
  onProgress: (sent: number) => void,
): Promise<Headers> {
  const { method, url, headers } = await signS3Request({ ...apiRequest, body });
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    const abortRequest = () => request.abort();
    signal.addEventListener("abort", abortRequest, { once: true });
    request.open(method, url);
    for (const [name, value] of Object.entries(headers)) request.setRequestHeader(name, value);
    request.upload.onprogress = (event) => onProgress(event.loaded);
    request.onloadend = () => signal.removeEventListener("abort", abortRequest);
    request.onabort = () => reject(new DOMException("cancelled", "AbortError"));
    request.onerror = () => reject(new ApiError("NetworkError", "The connection to the gateway was lost.", 0));
    request.onload = () => {
      if (request.status !== 200) return reject(parseError(request.status, request.responseText));
      const lines = request.getAllResponseHeaders().trim().split("\r\n");
      resolve(
        new Headers(
          lines.map((line): [string, string] => {
            const colon = line.indexOf(":");
            return [line.slice(0, colon), line.slice(colon + 1).trim()];
          }),
        ),
      );
    };
    request.send(body);
  });
}

function sleep(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const done = () => {
      clearTimeout(timer);
      resolve();
    };
    const timer = setTimeout(done, ms);
    signal.addEventListener("abort", done, { once: true });
  });
}

/** Retries transient errors with exponential backoff. */
async function sendWithRetries(
  apiRequest: ApiRequest,
  body: Blob,
  signal: AbortSignal,
  onProgress: (sent: number) => void,
): Promise<Headers> {
  for (let attempt = 1; ; attempt++) {
    signal.throwIfAborted();
    try {
      return await sendOnce(apiRequest, body, signal, onProgress);
    } catch (error) {
      onProgress(0);
      const isRetryable = error instanceof ApiError && (error.isRetryable || error.code === "BadDigest");
      if (!isRetryable || attempt === MAX_ATTEMPTS) return rethrowAndCheckSession(error);
      await sleep(2 ** attempt * 500, signal);
    }
  }
}

const precondition = (job: Job): Record<string, string> => (job.mayOverwrite ? {} : { "if-none-match": "*" });

async function putObject(job: Job): Promise<void> {
  const { bucket, key, file } = job;
  const headers = {
    "content-type": file.type || "application/octet-stream",
    "x-amz-checksum-crc32": await readChecksum(file),
    ...precondition(job),
  };
  await withSlot(() => sendWithRetries({ method: "PUT", bucket, key, headers }, file, job.signal, job.onProgress));
}

async function readChecksum(part: Blob): Promise<string> {
  return checksum(part).catch(() => {
    throw new ApiError(
      "Unreadable",
      "The file can no longer be read. It may have been changed, moved or deleted.",
      400,
    );
  });
}

const storageKey = ({ bucket, key, file }: Pick<Job, "bucket" | "key" | "file">): string =>
  `tenfour.upload:${JSON.stringify([bucket, key, file.size, file.lastModified])}`;

/** Recovers an unfinished upload of the same file from local storage and ListParts. */
async function loadMultipartState(job: Job): Promise<MultipartState | undefined> {
  const [id, partBytes] = JSON.parse(localStorage.getItem(storageKey(job)) ?? "[]") as [string?, number?];
  if (!id || !partBytes) return undefined;
  const done = new Map<number, UploadedPart>();
  for (let marker = ""; ; ) {
    const query = { uploadId: id, "part-number-marker": marker || undefined };
    const response = await s3Xml({ bucket: job.bucket, key: job.key, query }).catch(() => undefined);
    if (!response) return undefined;
    for (const part of response.children("Part")) {
      const number = Number(part.text("PartNumber"));
      const isComplete = Number(part.text("Size")) === Math.min(partBytes, job.file.size - (number - 1) * partBytes);
      const crc = part.text("ChecksumCRC32");
      if (isComplete && crc) done.set(number, { number, etag: part.text("ETag"), crc });
    }
    if (response.text("IsTruncated") !== "true") return { id, partBytes, done };
    marker = response.text("NextPartNumberMarker");
  }
}

async function createMultipartUpload(job: Job): Promise<MultipartState> {
  const { bucket, key, file } = job;
  const headers = { "content-type": file.type || "application/octet-stream", "x-amz-checksum-algorithm": "CRC32" };
  const response = await s3Xml({ method: "POST", bucket, key, query: { uploads: "" }, headers });
  const partBytes = Math.max(PART_BYTES, Math.ceil(file.size / PARTS_MAX / MIB) * MIB);
  const progress = { id: response.text("UploadId"), partBytes, done: new Map<number, UploadedPart>() };
  localStorage.setItem(storageKey(job), JSON.stringify([progress.id, partBytes]));
  return progress;
}

async function uploadInParts(job: Job): Promise<void> {
  const { bucket, key, file, signal } = job;
  job.progress ??= (await loadMultipartState(job)) ?? (await createMultipartUpload(job));
  const { id, partBytes, done } = job.progress;
  const sentBytesByPart = new Map<number, number>();
  const sizeOf = (number: number) => Math.min(partBytes, file.size - (number - 1) * partBytes);
  const reportProgress = () => {
    const completedBytes = [...done.keys()].reduce((sum, number) => sum + sizeOf(number), 0);
    job.onProgress([...sentBytesByPart.values()].reduce((sum, sent) => sum + sent, completedBytes));
  };
  reportProgress();
  const partNumbers = Array.from({ length: Math.ceil(file.size / partBytes) }, (_, index) => index + 1);
  const pendingParts = partNumbers.filter((number) => !done.has(number));
  const uploadPart = async (number: number) => {
    const bytes = file.slice((number - 1) * partBytes, (number - 1) * partBytes + sizeOf(number));
    const crc = await readChecksum(bytes);
    const query = { partNumber: String(number), uploadId: id };
    const apiRequest = { method: "PUT", bucket, key, query, headers: { "x-amz-checksum-crc32": crc } };
    const response = await sendWithRetries(apiRequest, bytes, signal, (sent) => {
      sentBytesByPart.set(number, Math.min(sent, bytes.size));
      reportProgress();
    });
    sentBytesByPart.delete(number);
    done.set(number, { number, etag: response.get("etag") ?? "", crc });
    reportProgress();
  };
  let failure: unknown;
  const worker = async () => {
    for (let number = pendingParts.shift(); number !== undefined && !failure; number = pendingParts.shift()) {
      const next = number;
      await withSlot(() => uploadPart(next)).catch((error: unknown) => {
        failure ??= error;
        sentBytesByPart.delete(next);
      });
    }
  };
  await Promise.all(Array.from({ length: MAX_CONCURRENT_REQUESTS }, worker));
  if (failure) throw failure;
  await completeMultipartUpload(job, id, done);
}

async function completeMultipartUpload(job: Job, id: string, done: Map<number, UploadedPart>): Promise<void> {
  const parts = [...done.values()].sort((a, b) => a.number - b.number);
  const elements = parts.map(({ number, etag, crc }) => {
    return `<Part><PartNumber>${number}</PartNumber><ETag>${etag.replaceAll('"', "&quot;")}</ETag><ChecksumCRC32>${crc}</ChecksumCRC32></Part>`;
  });
  const body = `<CompleteMultipartUpload xmlns="http://s3.amazonaws.com/doc/2006-03-01/">${elements.join("")}</CompleteMultipartUpload>`;
  const apiRequest = { method: "POST", bucket: job.bucket, key: job.key, query: { uploadId: id }, body };
  const text = await (
    await s3({ ...apiRequest, headers: { "content-type": "application/xml", ...precondition(job) } })
  ).text();
  // A slow completion returns 200 before it finishes, so the body may hold an error.
  if (parseXml(text).name === "Error") throw parseError(500, text);
  localStorage.removeItem(storageKey(job));
}

export async function uploadFile(job: Job): Promise<void> {
  try {
    await (job.file.size <= PART_BYTES ? putObject(job) : uploadInParts(job));
  } catch (error) {
    // The upload no longer exists, so the next attempt starts from scratch.
    if (error instanceof ApiError && error.code === "NoSuchUpload") {
      job.progress = undefined;
      localStorage.removeItem(storageKey(job));
    }
    throw error;
  }
}

/** Aborts a cancelled multipart upload and discards its saved state. */
export async function abortUpload(job: Pick<Job, "bucket" | "key" | "file" | "progress">): Promise<void> {
  const id = job.progress?.id;
  localStorage.removeItem(storageKey(job));
  if (id) await s3({ method: "DELETE", bucket: job.bucket, key: job.key, query: { uploadId: id } });
}
