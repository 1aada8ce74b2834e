// The signed-in session. Only temporary credentials go into session storage; the long-term key stays in memory until
// the page is closed or reloaded.

import { ApiError, fetchGateway, isCredentialError, parseError } from "./errors.ts";
import { type Credentials, type Service, sha256Hex, signHeaders } from "./sign.ts";
import { Store } from "./store.ts";
import { parseXml, type XmlNode } from "./xml.ts";

export interface Session {
  /** The temporary credentials that sign requests. */
  keys: Credentials;
  /** Expiry in milliseconds since the epoch; unknown if the user signed in with temporary credentials. */
  expiresAtMs?: number;
  region: string;
  /** The access key that the user signed in with. */
  accessKey: string;
}

/** Information that the gateway provides without authentication. */
export interface SignInInfo {
  region: string;
  /** The public S3 endpoint. Share links use it, because their recipients may be unable to reach the console's port. */
  s3: { port: number; tls: boolean };
  providers: { name: string; url: string; role_arn: string }[];
}

const STORAGE_KEY = "tenfour.session";
const SESSION_SECONDS = 43_200;
/** A session is renewed this long before it expires. */
const RENEWAL_MARGIN_MS = 5 * 60_000;

export const session = new Store<Session | undefined>(loadSession());
/** Why the session ended; shown on the sign-in page. */
export const signOutReason = new Store("");

export const signInInfo = new Store<SignInInfo | undefined>(undefined);

/** The credentials that the user entered. A long-term key is kept only here, in memory. */
let signInCredentials: Credentials | undefined;
/** The gateway's clock minus the local clock. */
let clockOffsetMs = 0;
let pendingRenewal: Promise<void> | undefined;

export const gatewayNow = (): Date => new Date(Date.now() + clockOffsetMs);

/**
 * Fetches the sign-in information and measures the clock offset. Signatures use the gateway's time, since the local
 * clock may be wrong.
 */
export async function loadSignInInfo(): Promise<void> {
  const response = await fetchGateway("sign-in", {});
  if (!response.ok) throw parseError(response.status, await response.text());
  const measuredOffsetMs = Date.parse(response.headers.get("date") ?? "") - Date.now();
  if (Math.abs(measuredOffsetMs) > 30_000) clockOffsetMs = measuredOffsetMs;
  signInInfo.value = (await response.json()) as SignInInfo;
}

function loadSession(): Session | undefined {
  try {
    return JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "null") ?? undefined;
  } catch {
    return undefined;
  }
}

/** Activates a session, which may come from another tab. */
export function setSession(newSession: Session): void {
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(newSession));
  session.value = newSession;
}

/** Ends the session in this tab. */
export function clearSession(reason = ""): void {
  signInCredentials = undefined;
  sessionStorage.removeItem(STORAGE_KEY);
  signOutReason.value = reason;
  session.value = undefined;
}

/** Calls IAM or STS, and returns the response's result element. */
export async function callQueryApi(
  service: Service,
  action: string,
  parameters: Record<string, string>,
  credentials: Credentials | undefined,
): Promise<XmlNode> {
  const version = service === "iam" ? "2010-05-08" : "2011-06-15";
  const body = new URLSearchParams({ Action: action, Version: version, ...parameters }).toString();
  const contentTypeHeader = { "content-type": "application/x-www-form-urlencoded" };
  const signingContext = credentials && { credentials, region: "us-east-1", service, now: gatewayNow() };
  const request = { method: "POST", host: location.host, path: "/", query: [] };
  const headers = signingContext
    ? signHeaders(signingContext, request, contentTypeHeader, sha256Hex(body))
    : contentTypeHeader;
  const response = await fetchGateway("/", { method: "POST", headers, body });
  const text = await response.text();
  if (!response.ok) throw parseError(response.status, text);
  return parseXml(text).child(`${action}Result`);
}

function parseCredentials(result: XmlNode): { keys: Credentials; expiresAtMs: number } {
  const issued = result.child("Credentials");
  const credentials = {
    accessKey: issued.text("AccessKeyId"),
    secretKey: issued.text("SecretAccessKey"),
    token: issued.text("SessionToken"),
  };
  return { keys: credentials, expiresAtMs: Date.parse(issued.text("Expiration")) - clockOffsetMs };
}

async function startSession(credentials: Credentials, region: string): Promise<void> {
  const issued = await callQueryApi(
    "sts",
    "GetSessionToken",
    { DurationSeconds: String(SESSION_SECONDS) },
    credentials,
  );
  setSession({ ...parseCredentials(issued), region, accessKey: credentials.accessKey });
}

/** Replaces the gateway's developer-oriented authentication errors with messages for users. */
function explainSignInError(error: unknown): unknown {
  if (!(error instanceof ApiError)) return error;
  if (isCredentialError(error)) return new ApiError(error.code, "The access key does not exist or is disabled.", 403);
  if (error.code === "SignatureDoesNotMatch" && !/expired|current/i.test(error.message)) {
    return new ApiError(error.code, "The secret key does not match this access key.", 403);
  }
  return error;
}

export async function signIn(credentials: Credentials): Promise<void> {
  const region = signInInfo.value?.region ?? "us-east-1";
  try {
    if (credentials.token) {
      // Temporary credentials cannot request a session token, so only validate them.
      await callQueryApi("sts", "GetCallerIdentity", {}, credentials);
      setSession({ keys: credentials, region, accessKey: credentials.accessKey });
    } else {
      await startSession(credentials, region);
    }
    signInCredentials = credentials;
    signOutReason.value = "";
  } catch (error) {
    throw explainSignInError(error);
  }
}

/** Signs in with an OpenID Connect ID token. */
export async function signInWithIdToken(idToken: string, roleArn: string): Promise<void> {
  const region = signInInfo.value?.region ?? "us-east-1";
  const parameters = {
    RoleArn: roleArn,
    RoleSessionName: "console",
    WebIdentityToken: idToken,
    DurationSeconds: "3600",
  };
  const issued = parseCredentials(await callQueryApi("sts", "AssumeRoleWithWebIdentity", parameters, undefined));
  signInCredentials = issued.keys;
  setSession({ ...issued, region, accessKey: issued.keys.accessKey });
}

/** Starts a new session with the secret key that the user entered again after a page reload. */
export async function reauthenticate(secretKey: string): Promise<void> {
  const activeSession = session.value;
  if (!activeSession) return;
  const credentials = { accessKey: activeSession.accessKey, secretKey };
  try {
    await startSession(credentials, activeSession.region);
    signInCredentials = credentials;
  } catch (error) {
    throw explainSignInError(error);
  }
}

/**
 * The credentials that the user entered, if still available. They are needed for IAM, and for links that outlast the
 * session. Temporary credentials remain available after a page reload, because the session itself uses them.
 */
export const getSignInCredentials = (): Credentials | undefined =>
  signInCredentials ?? (session.value?.keys.accessKey === session.value?.accessKey ? session.value?.keys : undefined);

/**
 * Returns the session that signs requests. Renews the session if it expires soon and the long-term key is in memory.
 */
export async function currentSession(): Promise<Session> {
  const activeSession = session.value;
  if (!activeSession) throw new ApiError("SignedOut", "You are signed out.", 403);
  const remainingMs = (activeSession.expiresAtMs ?? Number.POSITIVE_INFINITY) - Date.now();
  if (remainingMs < RENEWAL_MARGIN_MS && signInCredentials && !signInCredentials.token) {
    pendingRenewal ??= startSession(signInCredentials, activeSession.region).finally(() => {
      pendingRenewal = undefined;
    });
    await pendingRenewal.catch(rethrowAndCheckSession);
  } else if (remainingMs <= 0) {
    clearSession("Your session has expired. Sign in again to continue.");
  }
  if (!session.value) throw new ApiError("SignedOut", "Your session has expired.", 403);
  return session.value;
}

/** Minimum interval between checks of whether the credentials are still valid. */
const CREDENTIAL_CHECK_INTERVAL_MS = 10_000;
let lastCheckMs = 0;

/** Asks STS whether the credentials are still valid, because S3 reports a disabled key only as AccessDenied. */
function endSessionIfRevoked(): void {
  const credentials = session.value?.keys;
  if (!credentials || Date.now() - lastCheckMs < CREDENTIAL_CHECK_INTERVAL_MS) return;
  lastCheckMs = Date.now();
  callQueryApi("sts", "GetCallerIdentity", {}, credentials)
    .catch((error: unknown) => isCredentialError(error) && rethrowAndCheckSession(error))
    .catch(() => undefined);
}

/** Rethrows a request's error, and ends the session if its credentials are no longer valid. */
export function rethrowAndCheckSession(error: unknown): never {
  if (error instanceof ApiError && error.code === "AccessDenied") endSessionIfRevoked();
  if (isCredentialError(error) && session.value) {
    clearSession(
      `The access key ${session.value.accessKey} is no longer valid: its session expired, or the key was disabled or deleted.`,
    );
  }
  throw error;
}

// Renew or end the session even on pages that send no requests.
setInterval(() => {
  if (session.value) currentSession().catch(() => undefined);
}, 30_000);
