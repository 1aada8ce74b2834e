// Signed requests to the gateway that serves this page.

import { isAddressable, s3Path } from "./encode.ts";
import { ApiError, fetchGateway, parseError } from "./errors.ts";
import { currentSession, gatewayNow, rethrowAndCheckSession, session, signInInfo } from "./session.ts";
import {
  type Credentials,
  canonicalQuery,
  presignUrl,
  type Service,
  type SigningContext,
  sha256Hex,
  signHeaders,
  UNSIGNED_PAYLOAD,
} from "./sign.ts";

export interface ApiRequest {
  method?: string;
  bucket?: string;
  key?: string;
  query?: Record<string, string | undefined>;
  headers?: Record<string, string>;
  body?: string | Blob;
  signal?: AbortSignal;
}

export interface SignedRequest {
  method: string;
  url: string;
  headers: Record<string, string>;
}

const queryPairs = (query: ApiRequest["query"]): [string, string][] =>
  Object.entries(query ?? {}).filter((pair): pair is [string, string] => pair[1] !== undefined);

function assertAddressable(key: string | undefined): void {
  if (key !== undefined && !isAddressable(key)) {
    throw new ApiError(
      "UnreachableKey",
      "Browsers remove “.” and “..” from URLs, so the console cannot open this key. Use another client, such as aws s3 cp.",
      400,
    );
  }
}

async function signRequest(request: ApiRequest, service: Service, path: string): Promise<SignedRequest> {
  const { keys: credentials, region } = await currentSession();
  const method = request.method ?? "GET";
  const query = queryPairs(request.query);
  const payloadHash = request.body instanceof Blob ? UNSIGNED_PAYLOAD : sha256Hex(request.body ?? "");
  const context: SigningContext = { credentials, region, service, now: gatewayNow() };
  const headers = signHeaders(
    context,
    { method, host: location.host, path, query },
    request.headers ?? {},
    payloadHash,
  );
  return { method, url: query.length ? `${path}?${canonicalQuery(query)}` : path, headers };
}

async function send(request: ApiRequest, { method, url, headers }: SignedRequest): Promise<Response> {
  const init: RequestInit = { method, headers };
  if (request.body !== undefined) init.body = request.body;
  if (request.signal) init.signal = request.signal;
  const response = await fetchGateway(url, init);
  if (response.ok) return response;
  throw parseError(response.status, method === "HEAD" ? "" : await response.text());
}

/** Signs an S3 request without sending it, for callers that do not use `fetch`. */
export async function signS3Request(request: ApiRequest): Promise<SignedRequest> {
  assertAddressable(request.key);
  return signRequest(request, "s3", s3Path(request.bucket, request.key));
}

export async function s3(request: ApiRequest): Promise<Response> {
  return send(request, await signS3Request(request)).catch(rethrowAndCheckSession);
}

/** Sends a request to the admin API: a POST if there is a body, otherwise a GET. */
export async function admin<T>(path: string, body?: unknown, signal?: AbortSignal): Promise<T> {
  const [resourcePath, query] = path.split(/\?(.*)/s);
  const request: ApiRequest = { query: Object.fromEntries(new URLSearchParams(query ?? "")) };
  if (signal) request.signal = signal;
  if (body !== undefined) {
    request.method = "POST";
    request.headers = { "content-type": "application/json" };
    request.body = JSON.stringify(body);
  }
  const response = await send(request, await signRequest(request, "tenfour", `/-/admin/v1/${resourcePath}`)).catch(
    rethrowAndCheckSession,
  );
  return (await response.json()) as T;
}

export interface ObjectRef {
  bucket: string;
  key: string;
  query?: ApiRequest["query"];
}

function presign(
  credentials: Credentials | undefined,
  host: string,
  object: ObjectRef,
  lifetimeSeconds: number,
): string {
  assertAddressable(object.key);
  if (!credentials) throw new ApiError("SignedOut", "You are signed out.", 403);
  const context: SigningContext = {
    credentials,
    region: session.value?.region ?? "us-east-1",
    service: "s3",
    now: gatewayNow(),
  };
  const request = { method: "GET", host, path: s3Path(object.bucket, object.key), query: queryPairs(object.query) };
  return presignUrl(context, request, lifetimeSeconds);
}

/** A presigned URL for images, videos and downloads. Expires after an hour, or with the session. */
export const sameOriginLink = (object: ObjectRef): string => presign(session.value?.keys, location.host, object, 3600);

/** The gateway's public S3 endpoint. */
export function s3Endpoint(): { origin: string; host: string } {
  const endpoint = signInInfo.value?.s3;
  if (!endpoint) return { origin: location.origin, host: location.host };
  const { origin, host } = new URL(`${endpoint.tls ? "https" : "http"}://${location.hostname}:${endpoint.port}`);
  return { origin, host };
}

/** A presigned GET URL at the public S3 endpoint. */
export function shareLink(object: ObjectRef, lifetimeSeconds: number, credentials: Credentials): string {
  const { origin, host } = s3Endpoint();
  return origin + presign(credentials, host, object, lifetimeSeconds);
}
