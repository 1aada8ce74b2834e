// Signing in, with keys or by a provider of OpenID Connect.
import { useEffect, useState } from "preact/hooks";
import { enter, entrance, farewell, signIn, signInWithToken } from "../lib/session.ts";
import { useStore } from "../lib/store.ts";
import { Failure, Field, Heading, Waiting } from "../ui/parts.tsx";

/** What a provider has sent back, which is taken out of the address at once. */
function returned(): URLSearchParams | undefined {
  if (!/^#(id_token|error)=/.test(location.hash)) return undefined;
  const told = new URLSearchParams(location.hash.slice(1));
  history.replaceState(null, "", location.pathname);
  return told;
}

const comingBack = returned();

async function byProvider(told: URLSearchParams): Promise<void> {
  const error = told.get("error");
  if (error) throw new Error(error);
  const provider = entrance.value?.providers.find(({ name }) => name === told.get("provider"));
  if (!provider) throw new Error("This identity provider is no longer configured on the gateway. Sign in again.");
  await signInWithToken(told.get("id_token") ?? "", provider.role_arn);
}

export function SignIn() {
  const known = useStore(entrance);
  const why = useStore(farewell);
  const [accessKey, setAccessKey] = useState("");
  const [secretKey, setSecretKey] = useState("");
  const [token, setToken] = useState("");
  const [error, setError] = useState<unknown>();
  const [isBusy, setBusy] = useState(Boolean(comingBack));

  const attempt = async (work: () => Promise<void>) => {
    setBusy(true);
    setError(undefined);
    await work().catch(setError);
    setBusy(false);
  };
  useEffect(() => {
    document.title = "Sign in – tenfour";
    void attempt(async () => {
      await enter();
      if (comingBack?.size) {
        const told = new URLSearchParams(comingBack);
        for (const name of [...comingBack.keys()]) comingBack.delete(name);
        await byProvider(told);
      }
    });
  }, []);

  const submit = (event: Event) => {
    event.preventDefault();
    const keys = { accessKey: accessKey.trim(), secretKey: secretKey.trim() };
    void attempt(() => signIn(token.trim() ? { ...keys, token: token.trim() } : keys));
  };
  return (
    <main class="alone">
      <p class="brand">
        <img src="icon.svg" alt="" width="28" height="28" />
        tenfour
      </p>
      <Heading>Sign in</Heading>
      {why && (
        <p class="notice" role="status">
          {why}
        </p>
      )}
      <form onSubmit={submit}>
        <Field
          label="Access key"
          name="username"
          autocomplete="username"
          value={accessKey}
          onInput={setAccessKey}
          required
          autofocus
        />
        <Field
          label="Secret key"
          type="password"
          name="password"
          autocomplete="current-password"
          value={secretKey}
          onInput={setSecretKey}
          required
        />
        <details>
          <summary>Temporary credentials</summary>
          <Field
            label="Session token"
            value={token}
            onInput={setToken}
            hint="AWS_SESSION_TOKEN, if your credentials include one."
          />
        </details>
        <Failure error={error} />
        <button type="submit" class="main" disabled={isBusy}>
          {isBusy ? "Please wait…" : "Sign in"}
        </button>
      </form>
      {!known && !error && <Waiting what="Connecting to the gateway" />}
      {known && known.providers.length > 0 && (
        <div class="providers">
          <p class="quiet">or</p>
          {known.providers.map(({ name }) => (
            <a class="button" key={name} href={`sign-in/begin?${new URLSearchParams({ provider: name })}`}>
              Sign in with {name}
            </a>
          ))}
        </div>
      )}
      <p class="quiet small">
        Use the same credentials as in your S3 client: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
      </p>
    </main>
  );
}
