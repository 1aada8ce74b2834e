// Uploads one file, with a single PUT or in parts that are retried individually. Only a few chunks are in memory at a
// time.

import { crc32Base64 } from "./crc32.ts";
import { ApiError, parseError } from "./errors.ts";
import { type ApiRequest, s3, signS3Request } from "./request.ts";
import { s3Xml } from "./s3.ts";
import { rethrowAndCheckSession } from "./session.ts";
import { parseXml } from "./xml.ts";

const MIB = 1 << 20;
/**
 * The default part size; larger files use a multipart upload. The part size grows if a file would need more than
 * `PARTS_MAX` parts.
 */
const PART_BYTES = 16 * MIB;
const PARTS_MAX = 10_000;
const MAX_ATTEMPTS = 5;
/** Limit across all files. Browsers open six connections per host, and the page needs some for its other requests. */
const MAX_CONCURRENT_REQUESTS = 4;

export interface UploadedPart {
  partNumber: number;
  etag: string;
  crc: string;
}

/**
 * The state needed to resume a multipart upload. After a page reload, it is recovered when the user selects the same
 * file again.
 */
export interface MultipartState {
  uploadId: string;
  partBytes: number;
  uploadedParts: Map<number, UploadedPart>;
}

export interface UploadJob {
  bucket: string;
  key: string;
  file: File;
  signal: AbortSignal;
  /** Whether to replace an existing object. If false, the upload fails when the key exists. */
  mayOverwrite: boolean;
  /** The state left by an earlier, failed attempt. */
  multipart?: MultipartState | undefined;
  /** Receives the total bytes sent, including those of parts in flight. */
  onProgress: (bytes: number) => void;
}

let freeRequestSlots = MAX_CONCURRENT_REQUESTS;
const slotWaiters: (() => void)[] = [];

/** Runs `work` once fewer than `MAX_CONCURRENT_REQUESTS` upload requests are in flight. */
async function withRequestSlot<T>(work: () => Promise<T>): Promise<T> {
  if (freeRequestSlots > 0) freeRequestSlots--;
  else await new Promise<void>((resolve) => slotWaiters.push(resolve));
  try {
    return await work();
  } finally {
    const wakeNextWaiter = slotWaiters.shift();
    if (wakeNextWaiter) wakeNextWaiter();
    else freeRequestSlots++;
  }
}

/** Uses XMLHttpRequest, since `fetch` cannot report upload progress. */
async function sendOnce(
  apiRequest: ApiRequest,
  body: Blob,
  signal: AbortSignal,
  onProgress: (sentBytes: number) => void,
): Promise<Headers> {
  const { method, url, headers } = await signS3Request({ ...apiRequest, body });
  return new Promise((resolve, reject) => {
    const xhr = new XMLHttpRequest();
    const abortRequest = () => xhr.abort();
    signal.addEventListener("abort", abortRequest, { once: true });
    xhr.open(method, url);
    for (const [name, value] of Object.entries(headers)) xhr.setRequestHeader(name, value);
    xhr.upload.onprogress = (event) => onProgress(event.loaded);
    xhr.onloadend = () => signal.removeEventListener("abort", abortRequest);
    xhr.onabort = () => reject(new DOMException("cancelled", "AbortError"));
    xhr.onerror = () => reject(new ApiError("NetworkError", "The connection to the gateway was lost.", 0));
    xhr.onload = () => {
      if (xhr.status !== 200) return reject(parseError(xhr.status, xhr.responseText));
      const lines = xhr.getAllResponseHeaders().trim().split("\r\n");
      resolve(
        new Headers(
          lines.map((line): [string, string] => {
            const colon = line.indexOf(":");
            return [line.slice(0, colon), line.slice(colon + 1).trim()];
          }),
        ),
      );
    };
    xhr.send(body);
  });
}

function sleep(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      resolve();
    };
    const timer = setTimeout(wake, ms);
    signal.addEventListener("abort", wake, { once: true });
  });
}

/** Retries transient errors with exponential backoff. */
async function sendWithRetries(
  apiRequest: ApiRequest,
  body: Blob,
  signal: AbortSignal,
  onProgress: (sentBytes: number) => void,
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

const preconditionHeaders = (job: UploadJob): Record<string, string> =>
  job.mayOverwrite ? {} : { "if-none-match": "*" };

async function putObject(job: UploadJob): Promise<void> {
  const { bucket, key, file } = job;
  const headers = {
    "content-type": file.type || "application/octet-stream",
    "x-amz-checksum-crc32": await readChecksum(file),
    ...preconditionHeaders(job),
  };
  await withRequestSlot(() =>
    sendWithRetries({ method: "PUT", bucket, key, headers }, file, job.signal, job.onProgress),
  );
}

async function readChecksum(part: Blob): Promise<string> {
  return crc32Base64(part).catch(() => {
    throw new ApiError(
      "Unreadable",
      "The file can no longer be read. It may have been changed, moved or deleted.",
      400,
    );
  });
}

const localStorageKey = ({ bucket, key, file }: Pick<UploadJob, "bucket" | "key" | "file">): string =>
  `tenfour.upload:${JSON.stringify([bucket, key, file.size, file.lastModified])}`;

/** Recovers an unfinished upload of the same file from local storage and ListParts. */
async function loadMultipartState(job: UploadJob): Promise<MultipartState | undefined> {
  const [uploadId, partBytes] = JSON.parse(localStorage.getItem(localStorageKey(job)) ?? "[]") as [string?, number?];
  if (!uploadId || !partBytes) return undefined;
  const uploadedParts = new Map<number, UploadedPart>();
  for (let marker = ""; ; ) {
    const query = { uploadId, "part-number-marker": marker || undefined };
    const response = await s3Xml({ bucket: job.bucket, key: job.key, query }).catch(() => undefined);
    if (!response) return undefined;
    for (const part of response.children("Part")) {
      const partNumber = Number(part.text("PartNumber"));
      const isComplete =
        Number(part.text("Size")) === Math.min(partBytes, job.file.size - (partNumber - 1) * partBytes);
      const crc = part.text("ChecksumCRC32");
      if (isComplete && crc) uploadedParts.set(partNumber, { partNumber, etag: part.text("ETag"), crc });
    }
    if (response.text("IsTruncated") !== "true") return { uploadId, partBytes, uploadedParts };
    marker = response.text("NextPartNumberMarker");
  }
}

async function createMultipartUpload(job: UploadJob): Promise<MultipartState> {
  const { bucket, key, file } = job;
  const headers = { "content-type": file.type || "application/octet-stream", "x-amz-checksum-algorithm": "CRC32" };
  const response = await s3Xml({ method: "POST", bucket, key, query: { uploads: "" }, headers });
  const partBytes = Math.max(PART_BYTES, Math.ceil(file.size / PARTS_MAX / MIB) * MIB);
  const multipart = { uploadId: response.text("UploadId"), partBytes, uploadedParts: new Map<number, UploadedPart>() };
  localStorage.setItem(localStorageKey(job), JSON.stringify([multipart.uploadId, partBytes]));
  return multipart;
}

async function uploadInParts(job: UploadJob): Promise<void> {
  const { bucket, key, file, signal } = job;
  job.multipart ??= (await loadMultipartState(job)) ?? (await createMultipartUpload(job));
  const { uploadId, partBytes, uploadedParts } = job.multipart;
  const sentBytesByPart = new Map<number, number>();
  const partSize = (partNumber: number) => Math.min(partBytes, file.size - (partNumber - 1) * partBytes);
  const reportProgress = () => {
    const completedBytes = [...uploadedParts.keys()].reduce((sum, partNumber) => sum + partSize(partNumber), 0);
    job.onProgress([...sentBytesByPart.values()].reduce((sum, sentBytes) => sum + sentBytes, completedBytes));
  };
  reportProgress();
  const partNumbers = Array.from({ length: Math.ceil(file.size / partBytes) }, (_, index) => index + 1);
  const pendingParts = partNumbers.filter((partNumber) => !uploadedParts.has(partNumber));
  const uploadPart = async (partNumber: number) => {
    const part = file.slice((partNumber - 1) * partBytes, (partNumber - 1) * partBytes + partSize(partNumber));
    const crc = await readChecksum(part);
    const query = { partNumber: String(partNumber), uploadId };
    const apiRequest = { method: "PUT", bucket, key, query, headers: { "x-amz-checksum-crc32": crc } };
    const responseHeaders = await sendWithRetries(apiRequest, part, signal, (sentBytes) => {
      sentBytesByPart.set(partNumber, Math.min(sentBytes, part.size));
      reportProgress();
    });
    sentBytesByPart.delete(partNumber);
    uploadedParts.set(partNumber, { partNumber, etag: responseHeaders.get("etag") ?? "", crc });
    reportProgress();
  };
  let firstError: unknown;
  const worker = async () => {
    for (
      let partNumber = pendingParts.shift();
      partNumber !== undefined && !firstError;
      partNumber = pendingParts.shift()
    ) {
      const currentPartNumber = partNumber;
      await withRequestSlot(() => uploadPart(currentPartNumber)).catch((error: unknown) => {
        firstError ??= error;
        sentBytesByPart.delete(currentPartNumber);
      });
    }
  };
  await Promise.all(Array.from({ length: MAX_CONCURRENT_REQUESTS }, worker));
  if (firstError) throw firstError;
  await completeMultipartUpload(job, uploadId, uploadedParts);
}

async function completeMultipartUpload(
  job: UploadJob,
  uploadId: string,
  uploadedParts: Map<number, UploadedPart>,
): Promise<void> {
  const parts = [...uploadedParts.values()].sort((a, b) => a.partNumber - b.partNumber);
  const elements = parts.map(({ partNumber, etag, crc }) => {
    return `<Part><PartNumber>${partNumber}</PartNumber><ETag>${etag.replaceAll('"', "&quot;")}</ETag><ChecksumCRC32>${crc}</ChecksumCRC32></Part>`;
  });
  const body = `<CompleteMultipartUpload xmlns="http://s3.amazonaws.com/doc/2006-03-01/">${elements.join("")}</CompleteMultipartUpload>`;
  const apiRequest = { method: "POST", bucket: job.bucket, key: job.key, query: { uploadId }, body };
  const text = await (
    await s3({ ...apiRequest, headers: { "content-type": "application/xml", ...preconditionHeaders(job) } })
  ).text();
  // A slow completion returns 200 before it finishes, so the body may hold an error.
  if (parseXml(text).name === "Error") throw parseError(500, text);
  localStorage.removeItem(localStorageKey(job));
}

export async function uploadFile(job: UploadJob): Promise<void> {
  try {
    await (job.file.size <= PART_BYTES ? putObject(job) : uploadInParts(job));
  } catch (error) {
    // The upload no longer exists, so the next attempt starts from scratch.
    if (error instanceof ApiError && error.code === "NoSuchUpload") {
      job.multipart = undefined;
      localStorage.removeItem(localStorageKey(job));
    }
    throw error;
  }
}

/** Aborts a cancelled multipart upload and discards its saved state. */
export async function abortUpload(job: Pick<UploadJob, "bucket" | "key" | "file" | "multipart">): Promise<void> {
  const uploadId = job.multipart?.uploadId;
  localStorage.removeItem(localStorageKey(job));
  if (uploadId) await s3({ method: "DELETE", bucket: job.bucket, key: job.key, query: { uploadId } });
}
