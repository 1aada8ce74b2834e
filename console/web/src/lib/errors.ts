// API errors and their user-facing messages.
import { parseXml } from "./xml.ts";

export class ApiError extends Error {
  constructor(
    readonly code: string,
    message: string,
    readonly status = 0,
    /** The option, such as `force`, that skips the failed check if the request is repeated with it. */
    readonly overriddenBy?: string,
  ) {
    super(message);
  }

  get isDenied(): boolean {
    return this.status === 403 || this.code === "AccessDenied";
  }

  get isPreconditionFailed(): boolean {
    return this.status === 412 || this.code === "PreconditionFailed";
  }

  get isRetryable(): boolean {
    return this.status === 0 || this.status >= 500 || this.status === 429 || this.code === "RequestTimeout";
  }
}

const CREDENTIAL_ERRORS = ["InvalidAccessKeyId", "InvalidClientTokenId", "ExpiredToken", "InvalidToken"];

/** Whether the credentials are disabled, deleted or expired. */
export const isCredentialError = (error: unknown): boolean =>
  error instanceof ApiError && CREDENTIAL_ERRORS.includes(error.code);

/** Parses an error response of the admin API (JSON) or of S3, IAM or STS (XML). */
export function parseError(status: number, text: string): ApiError {
  if (text.startsWith("{")) {
    try {
      const body = JSON.parse(text) as { code?: string; message?: string; overridden_by?: string };
      if (body.code) return new ApiError(body.code, body.message ?? body.code, status, body.overridden_by);
    } catch {
      // Not valid JSON: fall back to the status code.
    }
  }
  const root = parseXml(text);
  const error = root.name === "ErrorResponse" ? root.child("Error") : root;
  const code = error.text("Code");
  if (code) return new ApiError(code, error.text("Message") || code, status);
  const reason = { 403: "access denied", 404: "not found", 503: "the gateway is busy" }[status];
  return new ApiError(String(status), `The gateway returned HTTP ${status}${reason ? `: ${reason}` : ""}.`, status);
}

export const errorMessage = (error: unknown): string => {
  if (!(error instanceof Error)) return String(error);
  return error instanceof ApiError &&
    error.isDenied &&
    !/not authorized|not allowed|may not|denied/i.test(error.message)
    ? `Access denied: ${error.message}`
    : error.message;
};

/** Like `fetch`, but turns network failures into an `ApiError` with a readable message. */
export async function fetchGateway(url: string, init: RequestInit): Promise<Response> {
  return fetch(url, { cache: "no-store", credentials: "omit", ...init }).catch((error: unknown) => {
    if (init.signal?.aborted) throw error;
    throw new ApiError(
      "NetworkError",
      "Cannot reach the gateway. Check that it is running and that your network connection works.",
      0,
    );
  });
}
