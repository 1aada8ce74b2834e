// Sends one file: at once, or in parts that are sent again alone when they fail. No more of it is in memory than a few pieces.
import { type Call, prepareS3, s3 } from "./call.ts";
import { checksum } from "./crc32.ts";
import { Refusal, refusalOf } from "./refusal.ts";
import { xml } from "./s3.ts";
import { ended } from "./session.ts";
import { parsed } from "./xml.ts";

const MIB = 1 << 20;
/** Files up to this size are sent at once, and larger ones in parts of it, or of more where there would be too many. */
const PART = 16 * MIB;
const PARTS_MAX = 10_000;
const ATTEMPTS = 5;
/** All files together. A browser has six connections to a gateway, and the page needs some itself. */
const SENT_AT_ONCE = 4;

export interface Sent {
  number: number;
  etag: string;
  crc: string;
}

/** What is known of an upload in parts, so that it can go on: also tomorrow, when the same file is chosen again. */
export interface Progress {
  id: string;
  partBytes: number;
  done: Map<number, Sent>;
}

export interface Job {
  bucket: string;
  key: string;
  file: File;
  signal: AbortSignal;
  /** What had been sent before it failed. */
  progress?: Progress | undefined;
  /** Told of the bytes that are there, with those on their way. */
  told: (bytes: number) => void;
}

let free = SENT_AT_ONCE;
const queue: (() => void)[] = [];

async function inTurn<T>(work: () => Promise<T>): Promise<T> {
  if (free > 0) free--;
  else await new Promise<void>((resolve) => queue.push(resolve));
  try {
    return await work();
  } finally {
    const next = queue.shift();
    if (next) next();
    else free++;
  }
}

/** Sends a body and tells how much of it is gone, which `fetch` cannot. */
async function sendOnce(call: Call, body: Blob, signal: AbortSignal, told: (sent: number) => void): Promise<Headers> {
  const { method, url, headers } = await prepareS3({ ...call, body });
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    const stop = () => request.abort();
    signal.addEventListener("abort", stop, { once: true });
    request.open(method, url);
    for (const [name, value] of Object.entries(headers)) request.setRequestHeader(name, value);
    request.upload.onprogress = (event) => told(event.loaded);
    request.onloadend = () => signal.removeEventListener("abort", stop);
    request.onabort = () => reject(new DOMException("cancelled", "AbortError"));
    request.onerror = () => reject(new Refusal("NoAnswer", "The connection to the gateway was lost.", 0));
    request.onload = () => {
      if (request.status !== 200) return reject(refusalOf(request.status, request.responseText));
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

function pause(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const done = () => {
      clearTimeout(timer);
      resolve();
    };
    const timer = setTimeout(done, ms);
    signal.addEventListener("abort", done, { once: true });
  });
}

/** Sends a body, and again after a while when that may help. */
async function send(call: Call, body: Blob, signal: AbortSignal, told: (sent: number) => void): Promise<Headers> {
  for (let attempt = 1; ; attempt++) {
    signal.throwIfAborted();
    try {
      return await sendOnce(call, body, signal, told);
    } catch (error) {
      told(0);
      const helps = error instanceof Refusal && (error.isPassing || error.code === "BadDigest");
      if (!helps || attempt === ATTEMPTS) return ended(error);
      await pause(2 ** attempt * 500, signal);
    }
  }
}

async function whole(job: Job): Promise<void> {
  const { bucket, key, file } = job;
  const headers = { "content-type": file.type || "application/octet-stream", "x-amz-checksum-crc32": await read(file) };
  await inTurn(() => send({ method: "PUT", bucket, key, headers }, file, job.signal, job.told));
}

/** The checksum of a file or a part of it. */
async function read(part: Blob): Promise<string> {
  return checksum(part).catch(() => {
    throw new Refusal("Unreadable", "The file can no longer be read. It may have been changed, moved or deleted.", 400);
  });
}

const place = ({ bucket, key, file }: Job): string =>
  `tenfour.upload:${JSON.stringify([bucket, key, file.size, file.lastModified])}`;

/** The same file was being sent before the page was closed. */
async function remembered(job: Job): Promise<Progress | undefined> {
  const [id, partBytes] = JSON.parse(localStorage.getItem(place(job)) ?? "[]") as [string?, number?];
  if (!id || !partBytes) return undefined;
  const done = new Map<number, Sent>();
  for (let after = ""; ; ) {
    const query = { uploadId: id, "part-number-marker": after || undefined };
    const answer = await xml({ bucket: job.bucket, key: job.key, query }).catch(() => undefined);
    if (!answer) return undefined;
    for (const part of answer.children("Part")) {
      const number = Number(part.text("PartNumber"));
      const isWhole = Number(part.text("Size")) === Math.min(partBytes, job.file.size - (number - 1) * partBytes);
      const crc = part.text("ChecksumCRC32");
      if (isWhole && crc) done.set(number, { number, etag: part.text("ETag"), crc });
    }
    if (answer.text("IsTruncated") !== "true") return { id, partBytes, done };
    after = answer.text("NextPartNumberMarker");
  }
}

async function begun(job: Job): Promise<Progress> {
  const { bucket, key, file } = job;
  const headers = { "content-type": file.type || "application/octet-stream", "x-amz-checksum-algorithm": "CRC32" };
  const answer = await xml({ method: "POST", bucket, key, query: { uploads: "" }, headers });
  const partBytes = Math.max(PART, Math.ceil(file.size / PARTS_MAX / MIB) * MIB);
  const progress = { id: answer.text("UploadId"), partBytes, done: new Map<number, Sent>() };
  localStorage.setItem(place(job), JSON.stringify([progress.id, partBytes]));
  return progress;
}

async function inParts(job: Job): Promise<void> {
  const { bucket, key, file, signal } = job;
  job.progress ??= (await remembered(job)) ?? (await begun(job));
  const { id, partBytes, done } = job.progress;
  const underway = new Map<number, number>();
  const sizeOf = (number: number) => Math.min(partBytes, file.size - (number - 1) * partBytes);
  const tell = () => {
    const there = [...done.keys()].reduce((sum, number) => sum + sizeOf(number), 0);
    job.told([...underway.values()].reduce((sum, sent) => sum + sent, there));
  };
  tell();
  const missing = Array.from({ length: Math.ceil(file.size / partBytes) }, (_, index) => index + 1);
  const left = missing.filter((number) => !done.has(number));
  const part = async (number: number) => {
    const bytes = file.slice((number - 1) * partBytes, (number - 1) * partBytes + sizeOf(number));
    const crc = await read(bytes);
    const query = { partNumber: String(number), uploadId: id };
    const call = { method: "PUT", bucket, key, query, headers: { "x-amz-checksum-crc32": crc } };
    const answer = await send(call, bytes, signal, (sent) => {
      underway.set(number, Math.min(sent, bytes.size));
      tell();
    });
    underway.delete(number);
    done.set(number, { number, etag: answer.get("etag") ?? "", crc });
    tell();
  };
  let failure: unknown;
  const worker = async () => {
    for (let number = left.shift(); number !== undefined && !failure; number = left.shift()) {
      const next = number;
      await inTurn(() => part(next)).catch((error: unknown) => {
        failure ??= error;
        underway.delete(next);
      });
    }
  };
  await Promise.all(Array.from({ length: SENT_AT_ONCE }, worker));
  if (failure) throw failure;
  await completed(job, id, done);
}

async function completed(job: Job, id: string, done: Map<number, Sent>): Promise<void> {
  const parts = [...done.values()].sort((a, b) => a.number - b.number);
  const named = parts.map(({ number, etag, crc }) => {
    return `<Part><PartNumber>${number}</PartNumber><ETag>${etag.replaceAll('"', "&quot;")}</ETag><ChecksumCRC32>${crc}</ChecksumCRC32></Part>`;
  });
  const body = `<CompleteMultipartUpload xmlns="http://s3.amazonaws.com/doc/2006-03-01/">${named.join("")}</CompleteMultipartUpload>`;
  const call = { method: "POST", bucket: job.bucket, key: job.key, query: { uploadId: id }, body };
  const text = await (await s3({ ...call, headers: { "content-type": "application/xml" } })).text();
  // What takes long is answered before it is done, so an error may stand behind a 200.
  if (parsed(text).name === "Error") throw refusalOf(500, text);
  localStorage.removeItem(place(job));
}

export async function transfer(job: Job): Promise<void> {
  try {
    await (job.file.size <= PART ? whole(job) : inParts(job));
  } catch (error) {
    // The cluster has forgotten the upload: the next attempt begins anew.
    if (error instanceof Refusal && error.code === "NoSuchUpload") {
      job.progress = undefined;
      localStorage.removeItem(place(job));
    }
    throw error;
  }
}

/** Forgets what was sent of a file whose upload was cancelled. */
export async function forget(job: Job): Promise<void> {
  const id = job.progress?.id;
  localStorage.removeItem(place(job));
  if (id) await s3({ method: "DELETE", bucket: job.bucket, key: job.key, query: { uploadId: id } });
}
