// Asks for the secret key that a page which was loaded anew does not have.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { session, unlock } from "../lib/session.ts";
import { Failure, Field } from "./parts.tsx";

export function Unlock({ why, onDone }: { why: ComponentChildren; onDone: () => void }) {
  const [secret, setSecret] = useState("");
  const [error, setError] = useState<unknown>();
  const submit = async (event: Event) => {
    event.preventDefault();
    event.stopPropagation();
    setError(undefined);
    await unlock(secret).then(onDone, setError);
  };
  return (
    <form class="unlock" onSubmit={submit}>
      <p>{why}</p>
      <Field
        label={`Secret key for ${session.value?.accessKey ?? ""}`}
        type="password"
        autocomplete="current-password"
        value={secret}
        onInput={setSecret}
        required
      />
      <Failure error={error} />
      <button type="submit" class="main">
        Continue
      </button>
    </form>
  );
}
