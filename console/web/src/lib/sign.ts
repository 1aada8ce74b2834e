// AWS Signature Version 4. Avoids WebCrypto, which is available only on secure origins, because the console is also
// opened at addresses like http://10.0.0.7:9001.
import { hmac } from "@noble/hashes/hmac.js";
import { sha256 } from "@noble/hashes/sha2.js";
import { hex, uriEncode, utf8 } from "./encode.ts";

export interface Keys {
  accessKey: string;
  secretKey: string;
  /** The session token of temporary credentials. */
  token?: string;
}

export type Service = "s3" | "iam" | "sts" | "tenfour";

export interface Scope {
  keys: Keys;
  region: string;
  service: Service;
  now: Date;
}

export interface Signable {
  method: string;
  host: string;
  /** Already percent-encoded. */
  path: string;
  query: [string, string][];
}

export const UNSIGNED = "UNSIGNED-PAYLOAD";
/** SigV4's limit on the lifetime of a presigned URL. */
export const PRESIGNED_SECONDS_MAX = 7 * 24 * 3600;

export const sha256Hex = (text: string): string => hex(sha256(utf8(text)));

const amzDate = (now: Date): string => now.toISOString().replace(/[-:]|\.\d+/g, "");

/** Caches the last signing key, because a share page needs thousands of signatures with the same key. */
let cachedKey: { cacheKey: string; key: Uint8Array } | undefined;

function signingKey({ keys, region, service }: Scope, date: string): Uint8Array {
  const cacheKey = JSON.stringify([keys.secretKey, date, region, service]);
  if (cachedKey?.cacheKey === cacheKey) return cachedKey.key;
  let key: Uint8Array = utf8(`AWS4${keys.secretKey}`);
  for (const part of [date, region, service, "aws4_request"]) key = hmac(sha256, key, utf8(part));
  cachedKey = { cacheKey, key };
  return key;
}

export function canonicalQuery(query: [string, string][]): string {
  const pairs = query.map(([name, value]) => [uriEncode(name), uriEncode(value)] as const);
  const compare = (a: string, b: string) => (a < b ? -1 : a > b ? 1 : 0);
  return pairs
    .sort((a, b) => compare(a[0], b[0]) || compare(a[1], b[1]))
    .map(([name, value]) => `${name}=${value}`)
    .join("&");
}

function signature(scope: Scope, request: Signable, headers: [string, string][], payload: string): string {
  const timestamp = amzDate(scope.now);
  const date = timestamp.slice(0, 8);
  const canonicalRequest = [
    request.method,
    request.path,
    canonicalQuery(request.query),
    ...headers.map(([name, value]) => `${name}:${value.trim().replace(/ +/g, " ")}`),
    "",
    headers.map(([name]) => name).join(";"),
    payload,
  ].join("\n");
  const text = `AWS4-HMAC-SHA256\n${timestamp}\n${date}/${scope.region}/${scope.service}/aws4_request\n${sha256Hex(canonicalRequest)}`;
  return hex(hmac(sha256, signingKey(scope, date), utf8(text)));
}

const credential = ({ keys, region, service, now }: Scope): string =>
  `${keys.accessKey}/${amzDate(now).slice(0, 8)}/${region}/${service}/aws4_request`;

/** Returns `extraHeaders` plus the authorization header and the headers that it requires. */
export function signHeaders(
  scope: Scope,
  request: Signable,
  extraHeaders: Record<string, string>,
  payload: string,
): Record<string, string> {
  const headers: Record<string, string> = {
    ...extraHeaders,
    "x-amz-date": amzDate(scope.now),
    "x-amz-content-sha256": payload,
  };
  if (scope.keys.token) headers["x-amz-security-token"] = scope.keys.token;
  const signedHeaders: [string, string][] = Object.entries({ ...headers, host: request.host })
    .map(([name, value]): [string, string] => [name.toLowerCase(), value])
    .sort((a, b) => (a[0] < b[0] ? -1 : 1));
  const names = signedHeaders.map(([name]) => name).join(";");
  const signatureHex = signature(scope, request, signedHeaders, payload);
  headers.authorization = `AWS4-HMAC-SHA256 Credential=${credential(scope)}, SignedHeaders=${names}, Signature=${signatureHex}`;
  return headers;
}

/** Returns the path and query of a presigned URL. */
export function presignUrl(scope: Scope, request: Signable, seconds: number): string {
  const query: [string, string][] = [
    ...request.query,
    ["X-Amz-Algorithm", "AWS4-HMAC-SHA256"],
    ["X-Amz-Credential", credential(scope)],
    ["X-Amz-Date", amzDate(scope.now)],
    ["X-Amz-Expires", String(Math.floor(seconds))],
    ["X-Amz-SignedHeaders", "host"],
  ];
  if (scope.keys.token) query.push(["X-Amz-Security-Token", scope.keys.token]);
  const signatureHex = signature(scope, { ...request, query }, [["host", request.host]], UNSIGNED);
  return `${request.path}?${canonicalQuery(query)}&X-Amz-Signature=${signatureHex}`;
}
