// Who is signed in. The tab keeps temporary credentials alone; the user's own key is in memory until the page is left or loaded anew.

import { ApiError, fetchGateway, isCredentialError, parseError } from "./errors.ts";
import { type Keys, type Service, sha256Hex, signHeaders } from "./sign.ts";
import { Store } from "./store.ts";
import { parseXml, type XmlNode } from "./xml.ts";

export interface Session {
  keys: Keys;
  /** When the keys end, ms since 1970; unknown of temporary credentials that the user brought. */
  endsMs?: number;
  region: string;
  /** The key that was signed in with. */
  accessKey: string;
}

/** What the gateway tells before anybody signs in. */
export interface SignInInfo {
  region: string;
  /** Where S3 is served to everybody: this page's own port may be closed to others. */
  s3: { port: number; tls: boolean };
  providers: { name: string; url: string; role_arn: string }[];
}

const STORAGE_KEY = "tenfour.session";
const SESSION_SECONDS = 43_200;
/** A session is renewed when less is left, ms. */
const RENEWAL_MARGIN_MS = 5 * 60_000;

export const session = new Store<Session | undefined>(loadSession());
/** Why there is none, for who is asked to sign in again. */
export const signOutReason = new Store("");

export const signInInfo = new Store<SignInInfo | undefined>(undefined);

/** The user's own key. */
let signInKeys: Keys | undefined;
/** The gateway's clock less this computer's, ms. */
let clockOffsetMs = 0;
let renewing: Promise<void> | undefined;

export const now = (): Date => new Date(Date.now() + clockOffsetMs);

/** Asks for what is known before anybody signs in, and for the time: signatures go by the gateway's clock, for this computer's may be wrong. */
export async function loadSignInInfo(): Promise<void> {
  const response = await fetchGateway("sign-in", {});
  if (!response.ok) throw parseError(response.status, await response.text());
  const difference = Date.parse(response.headers.get("date") ?? "") - Date.now();
  if (Math.abs(difference) > 30_000) clockOffsetMs = difference;
  signInInfo.value = (await response.json()) as SignInInfo;
}

function loadSession(): Session | undefined {
  try {
    return JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "null") ?? undefined;
  } catch {
    return undefined;
  }
}

/** Takes a session, also that of another tab. */
export function setSession(next: Session): void {
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(next));
  session.value = next;
}

/** Ends the session in this tab. */
export function clearSession(reason = ""): void {
  signInKeys = undefined;
  sessionStorage.removeItem(STORAGE_KEY);
  signOutReason.value = reason;
  session.value = undefined;
}

/** A call of IAM or STS. */
export async function callQueryApi(
  service: Service,
  action: string,
  parameters: Record<string, string>,
  keys: Keys | undefined,
): Promise<XmlNode> {
  const version = service === "iam" ? "2010-05-08" : "2011-06-15";
  const body = new URLSearchParams({ Action: action, Version: version, ...parameters }).toString();
  const type = { "content-type": "application/x-www-form-urlencoded" };
  const scope = keys && { keys, region: "us-east-1", service, now: now() };
  const request = { method: "POST", host: location.host, path: "/", query: [] };
  const headers = scope ? signHeaders(scope, request, type, sha256Hex(body)) : type;
  const response = await fetchGateway("/", { method: "POST", headers, body });
  const text = await response.text();
  if (!response.ok) throw parseError(response.status, text);
  return parseXml(text).child(`${action}Result`);
}

function parseCredentials(result: XmlNode): { keys: Keys; endsMs: number } {
  const issued = result.child("Credentials");
  const keys = {
    accessKey: issued.text("AccessKeyId"),
    secretKey: issued.text("SecretAccessKey"),
    token: issued.text("SessionToken"),
  };
  return { keys, endsMs: Date.parse(issued.text("Expiration")) - clockOffsetMs };
}

async function startSession(keys: Keys, region: string): Promise<void> {
  const issued = await callQueryApi("sts", "GetSessionToken", { DurationSeconds: String(SESSION_SECONDS) }, keys);
  setSession({ ...parseCredentials(issued), region, accessKey: keys.accessKey });
}

/** Why keys were not taken, where the gateway's own words are for programmers. */
function explainSignInError(error: unknown): unknown {
  if (!(error instanceof ApiError)) return error;
  if (isCredentialError(error)) return new ApiError(error.code, "The access key does not exist or is disabled.", 403);
  if (error.code === "SignatureDoesNotMatch" && !/expired|current/i.test(error.message)) {
    return new ApiError(error.code, "The secret key does not match this access key.", 403);
  }
  return error;
}

export async function signIn(keys: Keys): Promise<void> {
  const region = signInInfo.value?.region ?? "us-east-1";
  try {
    if (keys.token) {
      // Who has no keys cannot ask for others: it is tried whether these are good.
      await callQueryApi("sts", "GetCallerIdentity", {}, keys);
      setSession({ keys, region, accessKey: keys.accessKey });
    } else {
      await startSession(keys, region);
    }
    signInKeys = keys;
    signOutReason.value = "";
  } catch (error) {
    throw explainSignInError(error);
  }
}

/** By the token of an OpenID Connect provider. */
export async function signInWithToken(token: string, role: string): Promise<void> {
  const region = signInInfo.value?.region ?? "us-east-1";
  const parameters = { RoleArn: role, RoleSessionName: "console", WebIdentityToken: token, DurationSeconds: "3600" };
  const issued = parseCredentials(await callQueryApi("sts", "AssumeRoleWithWebIdentity", parameters, undefined));
  signInKeys = issued.keys;
  setSession({ ...issued, region, accessKey: issued.keys.accessKey });
}

/** Enters the secret key again, which a page that was loaded anew does not have. */
export async function unlock(secretKey: string): Promise<void> {
  const active = session.value;
  if (!active) return;
  const keys = { accessKey: active.accessKey, secretKey };
  try {
    await startSession(keys, active.region);
    signInKeys = keys;
  } catch (error) {
    throw explainSignInError(error);
  }
}

/** The user's own key, if it is still in memory: IAM wants it, and so do links that outlast a session. */
export const getSignInKeys = (): Keys | undefined =>
  signInKeys ?? (session.value?.keys.accessKey === session.value?.accessKey ? session.value?.keys : undefined);

/** The session that signs requests. It is renewed as long as the user's own key is there. */
export async function currentSession(): Promise<Session> {
  const active = session.value;
  if (!active) throw new ApiError("SignedOut", "You are signed out.", 403);
  const remainingMs = (active.endsMs ?? Number.POSITIVE_INFINITY) - Date.now();
  if (remainingMs < RENEWAL_MARGIN_MS && signInKeys && !signInKeys.token) {
    renewing ??= startSession(signInKeys, active.region).finally(() => {
      renewing = undefined;
    });
    await renewing.catch(rethrowAndCheckSession);
  } else if (remainingMs <= 0) {
    clearSession("Your session has expired. Sign in again to continue.");
  }
  if (!session.value) throw new ApiError("SignedOut", "Your session has expired.", 403);
  return session.value;
}

/** How often it is looked whether the keys are still good, at most, ms. */
const CREDENTIAL_CHECK_INTERVAL_MS = 10_000;
let lastCheckMs = 0;

/** S3 says of a disabled key no more than that access is denied: STS knows why. */
function checkCredentials(): void {
  const keys = session.value?.keys;
  if (!keys || Date.now() - lastCheckMs < CREDENTIAL_CHECK_INTERVAL_MS) return;
  lastCheckMs = Date.now();
  callQueryApi("sts", "GetCallerIdentity", {}, keys)
    .catch((error: unknown) => isCredentialError(error) && rethrowAndCheckSession(error))
    .catch(() => undefined);
}

/** Takes an error of a request; keys that are not good any more end the session. */
export function rethrowAndCheckSession(error: unknown): never {
  if (error instanceof ApiError && error.code === "AccessDenied") checkCredentials();
  if (isCredentialError(error) && session.value) {
    clearSession(
      `The access key ${session.value.accessKey} is no longer valid: its session expired, or the key was disabled or deleted.`,
    );
  }
  throw error;
}

// Who looks at a page that asks for nothing is signed out in time, too.
setInterval(() => {
  if (session.value) currentSession().catch(() => undefined);
}, 30_000);
