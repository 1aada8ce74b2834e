// Asks for the secret key, which the console no longer has after a page reload.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { reauthenticate, session } from "../lib/session.ts";
import { ErrorNotice, Field } from "./components.tsx";

export function SecretKeyPrompt({ reason, onDone }: { reason: ComponentChildren; onDone: () => void }) {
  const [secretKey, setSecretKey] = useState("");
  const [error, setError] = useState<unknown>();
  const submit = async (event: Event) => {
    event.preventDefault();
    event.stopPropagation();
    setError(undefined);
    await reauthenticate(secretKey).then(onDone, setError);
  };
  return (
    <form class="unlock" onSubmit={submit}>
      <p>{reason}</p>
      <Field
        label={`Secret key for ${session.value?.accessKey ?? ""}`}
        type="password"
        autocomplete="current-password"
        value={secretKey}
        onInput={setSecretKey}
        required
      />
      <ErrorNotice error={error} />
      <button type="submit" class="primary">
        Continue
      </button>
    </form>
  );
}
