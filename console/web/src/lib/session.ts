// Who is signed in. The tab keeps temporary credentials alone; the user's own key is in memory until the page is left or loaded anew.

import { hasEnded, Refusal, reach, refusalOf } from "./refusal.ts";
import { digest, type Keys, type Service, signed } from "./sign.ts";
import { Store } from "./store.ts";
import { parsed, type Tree } from "./xml.ts";

export interface Session {
  keys: Keys;
  /** When the keys end, ms since 1970; unknown of temporary credentials that the user brought. */
  endsMs?: number;
  region: string;
  /** The key that was signed in with. */
  accessKey: string;
}

/** What the gateway tells before anybody signs in. */
export interface Entrance {
  region: string;
  /** Where S3 is served to everybody: this page's own port may be closed to others. */
  s3: { port: number; tls: boolean };
  providers: { name: string; url: string; role_arn: string }[];
}

const PLACE = "tenfour.session";
const HOURS_12 = 43_200;
/** A session is renewed when less is left, ms. */
const RENEWED_BEFORE = 5 * 60_000;

export const session = new Store<Session | undefined>(kept());
/** Why there is none, for who is asked to sign in again. */
export const farewell = new Store("");

export const entrance = new Store<Entrance | undefined>(undefined);

/** The user's own key. */
let own: Keys | undefined;
/** The gateway's clock less this computer's, ms. */
let clockOffset = 0;
let renewing: Promise<void> | undefined;

export const now = (): Date => new Date(Date.now() + clockOffset);

/** Asks for what is known before anybody signs in, and for the time: signatures go by the gateway's clock, for this computer's may be wrong. */
export async function enter(): Promise<void> {
  const answer = await reach("sign-in", {});
  if (!answer.ok) throw refusalOf(answer.status, await answer.text());
  const difference = Date.parse(answer.headers.get("date") ?? "") - Date.now();
  if (Math.abs(difference) > 30_000) clockOffset = difference;
  entrance.value = (await answer.json()) as Entrance;
}

function kept(): Session | undefined {
  try {
    return JSON.parse(sessionStorage.getItem(PLACE) ?? "null") ?? undefined;
  } catch {
    return undefined;
  }
}

/** Takes a session, also that of another tab. */
export function adopt(next: Session): void {
  sessionStorage.setItem(PLACE, JSON.stringify(next));
  session.value = next;
}

/** Ends the session in this tab. */
export function leave(why = ""): void {
  own = undefined;
  sessionStorage.removeItem(PLACE);
  farewell.value = why;
  session.value = undefined;
}

/** A call of IAM or STS. */
export async function form(
  service: Service,
  action: string,
  parameters: Record<string, string>,
  keys: Keys | undefined,
): Promise<Tree> {
  const version = service === "iam" ? "2010-05-08" : "2011-06-15";
  const body = new URLSearchParams({ Action: action, Version: version, ...parameters }).toString();
  const type = { "content-type": "application/x-www-form-urlencoded" };
  const scope = keys && { keys, region: "us-east-1", service, now: now() };
  const of = { method: "POST", host: location.host, path: "/", query: [] };
  const headers = scope ? signed(scope, of, type, digest(body)) : type;
  const answer = await reach("/", { method: "POST", headers, body });
  const text = await answer.text();
  if (!answer.ok) throw refusalOf(answer.status, text);
  return parsed(text).child(`${action}Result`);
}

function credentials(result: Tree): { keys: Keys; endsMs: number } {
  const given = result.child("Credentials");
  const keys = {
    accessKey: given.text("AccessKeyId"),
    secretKey: given.text("SecretAccessKey"),
    token: given.text("SessionToken"),
  };
  return { keys, endsMs: Date.parse(given.text("Expiration")) - clockOffset };
}

async function begin(keys: Keys, region: string): Promise<void> {
  const given = await form("sts", "GetSessionToken", { DurationSeconds: String(HOURS_12) }, keys);
  adopt({ ...credentials(given), region, accessKey: keys.accessKey });
}

/** Why keys were not taken, where the gateway's own words are for programmers. */
function mistyped(error: unknown): unknown {
  if (!(error instanceof Refusal)) return error;
  if (hasEnded(error)) return new Refusal(error.code, "The access key does not exist or is disabled.", 403);
  if (error.code === "SignatureDoesNotMatch" && !/expired|current/i.test(error.message)) {
    return new Refusal(error.code, "The secret key does not match this access key.", 403);
  }
  return error;
}

export async function signIn(keys: Keys): Promise<void> {
  const region = entrance.value?.region ?? "us-east-1";
  try {
    if (keys.token) {
      // Who has no keys cannot ask for others: it is tried whether these are good.
      await form("sts", "GetCallerIdentity", {}, keys);
      adopt({ keys, region, accessKey: keys.accessKey });
    } else {
      await begin(keys, region);
    }
    own = keys;
    farewell.value = "";
  } catch (error) {
    throw mistyped(error);
  }
}

/** By the token of an OpenID Connect provider. */
export async function signInWithToken(token: string, role: string): Promise<void> {
  const region = entrance.value?.region ?? "us-east-1";
  const parameters = { RoleArn: role, RoleSessionName: "console", WebIdentityToken: token, DurationSeconds: "3600" };
  const given = credentials(await form("sts", "AssumeRoleWithWebIdentity", parameters, undefined));
  own = given.keys;
  adopt({ ...given, region, accessKey: given.keys.accessKey });
}

/** Enters the secret key again, which a page that was loaded anew does not have. */
export async function unlock(secretKey: string): Promise<void> {
  const known = session.value;
  if (!known) return;
  const keys = { accessKey: known.accessKey, secretKey };
  try {
    await begin(keys, known.region);
    own = keys;
  } catch (error) {
    throw mistyped(error);
  }
}

/** The user's own key, if it is still in memory: IAM wants it, and so do links that outlast a session. */
export const ownKeys = (): Keys | undefined =>
  own ?? (session.value?.keys.accessKey === session.value?.accessKey ? session.value?.keys : undefined);

/** The session that signs requests. It is renewed as long as the user's own key is there. */
export async function current(): Promise<Session> {
  const known = session.value;
  if (!known) throw new Refusal("SignedOut", "You are signed out.", 403);
  const left = (known.endsMs ?? Number.POSITIVE_INFINITY) - Date.now();
  if (left < RENEWED_BEFORE && own && !own.token) {
    renewing ??= begin(own, known.region).finally(() => {
      renewing = undefined;
    });
    await renewing.catch(ended);
  } else if (left <= 0) {
    leave("Your session has expired. Sign in again to continue.");
  }
  if (!session.value) throw new Refusal("SignedOut", "Your session has expired.", 403);
  return session.value;
}

/** How often it is looked whether the keys are still good, at most, ms. */
const LOOKED_EVERY = 10_000;
let lookedMs = 0;

/** S3 says of a disabled key no more than that access is denied: STS knows why. */
function look(): void {
  const keys = session.value?.keys;
  if (!keys || Date.now() - lookedMs < LOOKED_EVERY) return;
  lookedMs = Date.now();
  form("sts", "GetCallerIdentity", {}, keys)
    .catch((error: unknown) => hasEnded(error) && ended(error))
    .catch(() => undefined);
}

/** Takes an error of a request; keys that are not good any more end the session. */
export function ended(error: unknown): never {
  if (error instanceof Refusal && error.code === "AccessDenied") look();
  if (hasEnded(error) && session.value) {
    leave(
      `The access key ${session.value.accessKey} is no longer valid: its session expired, or the key was disabled or deleted.`,
    );
  }
  throw error;
}

// Who looks at a page that asks for nothing is signed out in time, too.
setInterval(() => {
  if (session.value) current().catch(() => undefined);
}, 30_000);
