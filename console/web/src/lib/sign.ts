// AWS Signature Version 4. Avoids WebCrypto, which is available only on secure origins, because the console is also
// opened at addresses like http://10.0.0.7:9001.
import { hmac } from "@noble/hashes/hmac.js";
import { sha256 } from "@noble/hashes/sha2.js";
import { hex, uriEncode, utf8 } from "./encode.ts";

export interface Credentials {
  accessKey: string;
  secretKey: string;
  /** The session token of temporary credentials. */
  token?: string;
}

export type Service = "s3" | "iam" | "sts" | "tenfour";

export interface SigningContext {
  credentials: Credentials;
  region: string;
  service: Service;
  now: Date;
}

export interface SignableRequest {
  method: string;
  host: string;
  /** Already percent-encoded. */
  path: string;
  query: [string, string][];
}

export const UNSIGNED_PAYLOAD = "UNSIGNED-PAYLOAD";
/** SigV4's limit on the lifetime of a presigned URL. */
export const PRESIGNED_SECONDS_MAX = 7 * 24 * 3600;

export const sha256Hex = (text: string): string => hex(sha256(utf8(text)));

const amzDate = (now: Date): string => now.toISOString().replace(/[-:]|\.\d+/g, "");

/** Caches the last signing key, because a share page needs thousands of signatures with the same key. */
let cachedKey: { cacheKey: string; key: Uint8Array } | undefined;

function signingKey({ credentials, region, service }: SigningContext, date: string): Uint8Array {
  const cacheKey = JSON.stringify([credentials.secretKey, date, region, service]);
  if (cachedKey?.cacheKey === cacheKey) return cachedKey.key;
  let key: Uint8Array = utf8(`AWS4${credentials.secretKey}`);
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

function computeSignature(
  context: SigningContext,
  request: SignableRequest,
  headers: [string, string][],
  payloadHash: string,
): string {
  const timestamp = amzDate(context.now);
  const date = timestamp.slice(0, 8);
  const canonicalRequest = [
    request.method,
    request.path,
    canonicalQuery(request.query),
    ...headers.map(([name, value]) => `${name}:${value.trim().replace(/ +/g, " ")}`),
    "",
    headers.map(([name]) => name).join(";"),
    payloadHash,
  ].join("\n");
  const stringToSign = `AWS4-HMAC-SHA256\n${timestamp}\n${date}/${context.region}/${context.service}/aws4_request\n${sha256Hex(canonicalRequest)}`;
  return hex(hmac(sha256, signingKey(context, date), utf8(stringToSign)));
}

const credentialField = ({ credentials, region, service, now }: SigningContext): string =>
  `${credentials.accessKey}/${amzDate(now).slice(0, 8)}/${region}/${service}/aws4_request`;

/** Returns `extraHeaders` plus the authorization header and the headers that it requires. */
export function signHeaders(
  context: SigningContext,
  request: SignableRequest,
  extraHeaders: Record<string, string>,
  payloadHash: string,
): Record<string, string> {
  const headers: Record<string, string> = {
    ...extraHeaders,
    "x-amz-date": amzDate(context.now),
    "x-amz-content-sha256": payloadHash,
  };
  if (context.credentials.token) headers["x-amz-security-token"] = context.credentials.token;
  const signedHeaders: [string, string][] = Object.entries({ ...headers, host: request.host })
    .map(([name, value]): [string, string] => [name.toLowerCase(), value])
    .sort((a, b) => (a[0] < b[0] ? -1 : 1));
  const names = signedHeaders.map(([name]) => name).join(";");
  const signatureHex = computeSignature(context, request, signedHeaders, payloadHash);
  headers.authorization = `AWS4-HMAC-SHA256 Credential=${credentialField(context)}, SignedHeaders=${names}, Signature=${signatureHex}`;
  return headers;
}

/** Returns the path and query of a presigned URL. */
export function presignUrl(context: SigningContext, request: SignableRequest, lifetimeSeconds: number): string {
  const query: [string, string][] = [
    ...request.query,
    ["X-Amz-Algorithm", "AWS4-HMAC-SHA256"],
    ["X-Amz-Credential", credentialField(context)],
    ["X-Amz-Date", amzDate(context.now)],
    ["X-Amz-Expires", String(Math.floor(lifetimeSeconds))],
    ["X-Amz-SignedHeaders", "host"],
  ];
  if (context.credentials.token) query.push(["X-Amz-Security-Token", context.credentials.token]);
  const signatureHex = computeSignature(context, { ...request, query }, [["host", request.host]], UNSIGNED_PAYLOAD);
  return `${request.path}?${canonicalQuery(query)}&X-Amz-Signature=${signatureHex}`;
}
