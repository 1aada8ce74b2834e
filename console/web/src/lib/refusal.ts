// Why a request was refused or failed, in words for who looks at the page.
import { parsed } from "./xml.ts";

export class Refusal extends Error {
  constructor(
    readonly code: string,
    message: string,
    readonly status = 0,
    /** What has to be said for it to be done nevertheless, such as `force`. */
    readonly overriddenBy?: string,
  ) {
    super(message);
  }

  get isDenied(): boolean {
    return this.status === 403 || this.code === "AccessDenied";
  }

  /** Another attempt may succeed. */
  get isPassing(): boolean {
    return this.status === 0 || this.status >= 500 || this.status === 429 || this.code === "RequestTimeout";
  }
}

const ENDED = ["InvalidAccessKeyId", "InvalidClientTokenId", "ExpiredToken", "InvalidToken"];

/** The keys are not good any more: disabled, deleted, or their time is over. */
export const hasEnded = (error: unknown): boolean => error instanceof Refusal && ENDED.includes(error.code);

/** What an answer says that is not the one that was wanted. */
export function refusalOf(status: number, text: string): Refusal {
  if (text.startsWith("{")) {
    try {
      const told = JSON.parse(text) as { code?: string; message?: string; overridden_by?: string };
      if (told.code) return new Refusal(told.code, told.message ?? told.code, status, told.overridden_by);
    } catch {
      // It is told as an answer without a reason.
    }
  }
  const root = parsed(text);
  const error = root.name === "ErrorResponse" ? root.child("Error") : root;
  const code = error.text("Code");
  if (code) return new Refusal(code, error.text("Message") || code, status);
  const reason = { 403: "access denied", 404: "not found", 503: "the gateway is busy" }[status];
  return new Refusal(String(status), `The gateway returned HTTP ${status}${reason ? `: ${reason}` : ""}.`, status);
}

export const inWords = (error: unknown): string => {
  if (!(error instanceof Error)) return String(error);
  return error instanceof Refusal && error.isDenied && !/not authorized|not allowed|may not|denied/i.test(error.message)
    ? `Access denied: ${error.message}`
    : error.message;
};

/** Asks the gateway, and says in words when nobody answers. */
export async function reach(url: string, init: RequestInit): Promise<Response> {
  return fetch(url, { cache: "no-store", credentials: "omit", ...init }).catch((error: unknown) => {
    if (init.signal?.aborted) throw error;
    throw new Refusal(
      "NoAnswer",
      "Cannot reach the gateway. Check that it is running and that your network connection works.",
      0,
    );
  });
}
