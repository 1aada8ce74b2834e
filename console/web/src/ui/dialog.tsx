// Questions. The browser's own dialog keeps the focus in it, and Escape closes it.
import type { ComponentChildren } from "preact";
import { useEffect, useId, useRef, useState } from "preact/hooks";
import { ApiError } from "../lib/errors.ts";
import { ErrorNotice } from "./components.tsx";

interface DialogProps {
  title: string;
  onClose: () => void;
  children: ComponentChildren;
  isWide?: boolean;
}

export function Dialog({ title, onClose, children, isWide }: DialogProps) {
  const ref = useRef<HTMLDialogElement>(null);
  const id = useId();
  useEffect(() => {
    const opener = document.activeElement;
    ref.current?.showModal();
    return () => {
      if (opener instanceof HTMLElement) opener.focus();
    };
  }, []);
  return (
    <dialog ref={ref} class={isWide ? "wide" : ""} aria-labelledby={id} onClose={onClose}>
      <header>
        <h2 id={id}>{title}</h2>
        <button type="button" class="plain" aria-label="Close" onClick={() => ref.current?.close()}>
          ✕
        </button>
      </header>
      {children}
    </dialog>
  );
}

interface ConfirmDialogProps {
  title: string;
  /** What will happen. */
  children: ComponentChildren;
  /** What the button says that does it. */
  confirmLabel: string;
  isDangerous?: boolean;
  /** Does it; what a refusal says can be overridden comes as options. */
  onConfirm: (overrides: Record<string, true>) => Promise<void>;
  onClose: () => void;
  /** It cannot be done yet: something is not filled in. */
  isIncomplete?: boolean;
  isWide?: boolean;
}

const OVERRIDES: Record<string, string> = {
  force: "Proceed anyway",
  accept_loss: "Proceed anyway: I accept the loss of these objects",
};

/** Asks before something is done. A refusal that the user may override is shown with a box to tick. */
export function ConfirmDialog({
  title,
  children,
  confirmLabel,
  isDangerous,
  onConfirm,
  onClose,
  isIncomplete,
  isWide,
}: ConfirmDialogProps) {
  const [error, setError] = useState<unknown>();
  const [isBusy, setBusy] = useState(false);
  const [overrides, setOverrides] = useState<Record<string, true>>({});
  const [requiredOverride, setRequiredOverride] = useState<string>();
  const submit = async (event: Event) => {
    event.preventDefault();
    setBusy(true);
    setError(undefined);
    try {
      await onConfirm(overrides);
      onClose();
    } catch (cause) {
      setError(cause);
      if (cause instanceof ApiError) setRequiredOverride(cause.overriddenBy);
    }
    setBusy(false);
  };
  const setOverride = (isChecked: boolean) => {
    const { [requiredOverride ?? ""]: _, ...others } = overrides;
    setOverrides(isChecked && requiredOverride ? { ...others, [requiredOverride]: true } : others);
  };
  const needsOverride = Boolean(requiredOverride && !overrides[requiredOverride]);
  return (
    <Dialog title={title} onClose={onClose} {...(isWide && { isWide })}>
      <form onSubmit={submit}>
        {children}
        <ErrorNotice error={error} />
        {requiredOverride && (
          <label class="checkbox">
            <input
              type="checkbox"
              checked={Boolean(overrides[requiredOverride])}
              onChange={(event) => setOverride(event.currentTarget.checked)}
            />
            {OVERRIDES[requiredOverride] ?? requiredOverride}
          </label>
        )}
        <div class="actions">
          <button type="button" onClick={onClose}>
            Cancel
          </button>
          <button
            type="submit"
            class={isDangerous ? "danger" : "primary"}
            disabled={isBusy || isIncomplete || needsOverride}
          >
            {isBusy ? "Please wait…" : confirmLabel}
          </button>
        </div>
      </form>
    </Dialog>
  );
}
