// Signed requests to the gateway that serves this page.

import { isReachable, pathOf } from "./encode.ts";
import { Refusal, reach, refusalOf } from "./refusal.ts";
import { current, ended, entrance, now, session } from "./session.ts";
import { canonicalQuery, digest, type Keys, presigned, type Scope, type Service, signed, UNSIGNED } from "./sign.ts";

export interface Call {
  method?: string;
  bucket?: string;
  key?: string;
  query?: Record<string, string | undefined>;
  headers?: Record<string, string>;
  body?: string | Blob;
  signal?: AbortSignal;
}

export interface Prepared {
  method: string;
  url: string;
  headers: Record<string, string>;
}

const pairs = (query: Call["query"]): [string, string][] =>
  Object.entries(query ?? {}).filter((pair): pair is [string, string] => pair[1] !== undefined);

/** Browsers cannot ask for every key. */
function reachable(key: string | undefined): void {
  if (key !== undefined && !isReachable(key)) {
    throw new Refusal(
      "UnreachableKey",
      "Browsers remove “.” and “..” from URLs, so the console cannot open this key. Use another client, such as aws s3 cp.",
      400,
    );
  }
}

async function prepared(call: Call, service: Service, path: string): Promise<Prepared> {
  const { keys, region } = await current();
  const method = call.method ?? "GET";
  const query = pairs(call.query);
  const payload = call.body instanceof Blob ? UNSIGNED : digest(call.body ?? "");
  const scope: Scope = { keys, region, service, now: now() };
  const headers = signed(scope, { method, host: location.host, path, query }, call.headers ?? {}, payload);
  return { method, url: query.length ? `${path}?${canonicalQuery(query)}` : path, headers };
}

async function send(call: Call, { method, url, headers }: Prepared): Promise<Response> {
  const init: RequestInit = { method, headers };
  if (call.body !== undefined) init.body = call.body;
  if (call.signal) init.signal = call.signal;
  const answer = await reach(url, init);
  if (answer.ok) return answer;
  throw refusalOf(answer.status, method === "HEAD" ? "" : await answer.text());
}

/** How a request of S3 is sent, for who sends it otherwise. */
export async function prepareS3(call: Call): Promise<Prepared> {
  reachable(call.key);
  return prepared(call, "s3", pathOf(call.bucket, call.key));
}

export async function s3(call: Call): Promise<Response> {
  return send(call, await prepareS3(call)).catch(ended);
}

/** The cluster's own API. */
export async function admin<T>(path: string, body?: unknown, signal?: AbortSignal): Promise<T> {
  const [name, query] = path.split("?");
  const call: Call = { query: Object.fromEntries(new URLSearchParams(query ?? "")) };
  if (signal) call.signal = signal;
  if (body !== undefined) {
    call.method = "POST";
    call.headers = { "content-type": "application/json" };
    call.body = JSON.stringify(body);
  }
  const answer = await send(call, await prepared(call, "tenfour", `/-/admin/v1/${name}`)).catch(ended);
  return (await answer.json()) as T;
}

export interface Target {
  bucket: string;
  key: string;
  query?: Call["query"];
}

function presignedBy(keys: Keys | undefined, host: string, target: Target, seconds: number): string {
  reachable(target.key);
  if (!keys) throw new Refusal("SignedOut", "You are signed out.", 403);
  const scope: Scope = { keys, region: session.value?.region ?? "us-east-1", service: "s3", now: now() };
  const of = { method: "GET", host, path: pathOf(target.bucket, target.key), query: pairs(target.query) };
  return presigned(scope, of, seconds);
}

/** An address in this origin, for images, videos and downloads: good for an hour, or as long as the session. */
export const ownLink = (target: Target): string => presignedBy(session.value?.keys, location.host, target, 3600);

/** Where S3 is served to everybody. */
export function shop(): { origin: string; host: string } {
  const s3 = entrance.value?.s3;
  if (!s3) return { origin: location.origin, host: location.host };
  const { origin, host } = new URL(`${s3.tls ? "https" : "http"}://${location.hostname}:${s3.port}`);
  return { origin, host };
}

/** An address by which anybody can GET an object for so many seconds. */
export function shareLink(target: Target, seconds: number, keys: Keys): string {
  const { origin, host } = shop();
  return origin + presignedBy(keys, host, target, seconds);
}
