// Shares one session among a browser's tabs. A new tab requests the session from the other tabs. Signing out applies to
// all tabs.
import { clearSession, type Session, session, setSession } from "./session.ts";

type Message = { sessionRequest: true } | { session: Session } | { signedOut: true };

const REPLY_TIMEOUT_MS = 150;
const channel = new BroadcastChannel("tenfour");

channel.onmessage = ({ data }: MessageEvent<Message>) => {
  const current = session.value;
  if ("sessionRequest" in data && current) channel.postMessage({ session: current } satisfies Message);
  if ("session" in data && !current) setSession(data.session);
  if ("signedOut" in data && current) clearSession("You signed out in another tab.");
};

/** If this tab has no session, briefly waits for another tab to send one. */
export async function requestSession(): Promise<void> {
  if (session.value) return;
  channel.postMessage({ sessionRequest: true } satisfies Message);
  await new Promise((resolve) => setTimeout(resolve, REPLY_TIMEOUT_MS));
}

export function signOut(): void {
  clearSession();
  channel.postMessage({ signedOut: true } satisfies Message);
}
