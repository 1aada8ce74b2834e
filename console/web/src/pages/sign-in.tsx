// The sign-in page, for access keys and OpenID Connect providers.
import { useEffect, useState } from "preact/hooks";
import { loadSignInInfo, signIn, signInInfo, signInWithIdToken, signOutReason } from "../lib/session.ts";
import { useStore } from "../lib/store.ts";
import { ErrorNotice, Field, Heading, Loading } from "../ui/components.tsx";

/** Reads the result of an OpenID Connect sign-in from the URL's fragment, and removes it from the URL. */
function takeCallbackParams(): URLSearchParams | undefined {
  if (!/^#(id_token|error)=/.test(location.hash)) return undefined;
  const params = new URLSearchParams(location.hash.slice(1));
  history.replaceState(null, "", location.pathname);
  return params;
}

const callbackParams = takeCallbackParams();

async function finishProviderSignIn(params: URLSearchParams): Promise<void> {
  const error = params.get("error");
  if (error) throw new Error(error);
  const provider = signInInfo.value?.providers.find(({ name }) => name === params.get("provider"));
  if (!provider) throw new Error("This identity provider is no longer configured on the gateway. Sign in again.");
  await signInWithIdToken(params.get("id_token") ?? "", provider.role_arn);
}

export function SignIn() {
  const info = useStore(signInInfo);
  const signOutMessage = useStore(signOutReason);
  const [accessKey, setAccessKey] = useState("");
  const [secretKey, setSecretKey] = useState("");
  const [sessionToken, setSessionToken] = useState("");
  const [error, setError] = useState<unknown>();
  const [isBusy, setBusy] = useState(Boolean(callbackParams));

  const runSignInStep = async (work: () => Promise<void>) => {
    setBusy(true);
    setError(undefined);
    await work().catch(setError);
    setBusy(false);
  };
  useEffect(() => {
    document.title = "Sign in – tenfour";
    void runSignInStep(async () => {
      await loadSignInInfo();
      if (callbackParams?.size) {
        const params = new URLSearchParams(callbackParams);
        for (const name of [...callbackParams.keys()]) callbackParams.delete(name);
        await finishProviderSignIn(params);
      }
    });
  }, []);

  const submit = (event: Event) => {
    event.preventDefault();
    const credentials = { accessKey: accessKey.trim(), secretKey: secretKey.trim() };
    void runSignInStep(() =>
      signIn(sessionToken.trim() ? { ...credentials, token: sessionToken.trim() } : credentials),
    );
  };
  return (
    <main class="standalone">
      <p class="brand">
        <img src="icon.svg" alt="" width="28" height="28" />
        tenfour
      </p>
      <Heading>Sign in</Heading>
      {signOutMessage && (
        <p class="notice" role="status">
          {signOutMessage}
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
            value={sessionToken}
            onInput={setSessionToken}
            hint="AWS_SESSION_TOKEN, if your credentials include one."
          />
        </details>
        <ErrorNotice error={error} />
        <button type="submit" class="primary" disabled={isBusy}>
          {isBusy ? "Please wait…" : "Sign in"}
        </button>
      </form>
      {!info && !error && <Loading label="Connecting to the gateway" />}
      {info && info.providers.length > 0 && (
        <div class="providers">
          <p class="muted">or</p>
          {info.providers.map(({ name }) => (
            <a class="button" key={name} href={`sign-in/begin?${new URLSearchParams({ provider: name })}`}>
              Sign in with {name}
            </a>
          ))}
        </div>
      )}
      <p class="muted small">
        Use the same credentials as in your S3 client: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
      </p>
    </main>
  );
}
