// Questions. The browser's own dialog keeps the focus in it, and Escape closes it.
import type { ComponentChildren } from "preact";
import { useEffect, useId, useRef, useState } from "preact/hooks";
import { Refusal } from "../lib/refusal.ts";
import { Failure } from "./parts.tsx";

interface DialogProps {
  title: string;
  onClose: () => void;
  children: ComponentChildren;
  isWide?: boolean;
}

export function Dialog({ title, onClose, children, isWide }: DialogProps) {
  const place = useRef<HTMLDialogElement>(null);
  const id = useId();
  useEffect(() => {
    const opener = document.activeElement;
    place.current?.showModal();
    return () => {
      if (opener instanceof HTMLElement) opener.focus();
    };
  }, []);
  return (
    <dialog ref={place} class={isWide ? "wide" : ""} aria-labelledby={id} onClose={onClose}>
      <header>
        <h2 id={id}>{title}</h2>
        <button type="button" class="plain" aria-label="Close" onClick={() => place.current?.close()}>
          ✕
        </button>
      </header>
      {children}
    </dialog>
  );
}

interface AskProps {
  title: string;
  /** What will happen. */
  children: ComponentChildren;
  /** What the button says that does it. */
  verb: string;
  isDangerous?: boolean;
  /** Does it; what a refusal says can be overridden comes as options. */
  act: (overridden: Record<string, true>) => Promise<void>;
  onClose: () => void;
  /** It cannot be done yet: something is not filled in. */
  isMissing?: boolean;
  isWide?: boolean;
}

const OVERRIDES: Record<string, string> = {
  force: "Proceed anyway",
  accept_loss: "Proceed anyway: I accept the loss of these objects",
};

/** Asks before something is done. A refusal that the user may override is shown with a box to tick. */
export function Ask({ title, children, verb, isDangerous, act, onClose, isMissing, isWide }: AskProps) {
  const [error, setError] = useState<unknown>();
  const [isBusy, setBusy] = useState(false);
  const [overridden, setOverridden] = useState<Record<string, true>>({});
  const [wanted, setWanted] = useState<string>();
  const submit = async (event: Event) => {
    event.preventDefault();
    setBusy(true);
    setError(undefined);
    try {
      await act(overridden);
      onClose();
    } catch (refused) {
      setError(refused);
      if (refused instanceof Refusal) setWanted(refused.overriddenBy);
    }
    setBusy(false);
  };
  const tick = (isTicked: boolean) => {
    const { [wanted ?? ""]: _, ...others } = overridden;
    setOverridden(isTicked && wanted ? { ...others, [wanted]: true } : others);
  };
  const isHeldBack = Boolean(wanted && !overridden[wanted]);
  return (
    <Dialog title={title} onClose={onClose} {...(isWide && { isWide })}>
      <form onSubmit={submit}>
        {children}
        <Failure error={error} />
        {wanted && (
          <label class="tick">
            <input
              type="checkbox"
              checked={Boolean(overridden[wanted])}
              onChange={(event) => tick(event.currentTarget.checked)}
            />
            {OVERRIDES[wanted] ?? wanted}
          </label>
        )}
        <div class="actions">
          <button type="button" onClick={onClose}>
            Cancel
          </button>
          <button type="submit" class={isDangerous ? "danger" : "main"} disabled={isBusy || isMissing || isHeldBack}>
            {isBusy ? "Please wait…" : verb}
          </button>
        </div>
      </form>
    </Dialog>
  );
}
