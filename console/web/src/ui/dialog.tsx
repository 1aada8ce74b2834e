// Modal dialogs. The native element traps the focus and closes on Escape.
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
    // `showModal` focuses the close button, so move the focus to the autofocus field. That field could not take the
    // focus while the dialog was closed.
    ref.current?.querySelector<HTMLElement>("[data-autofocus]")?.focus();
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
  /** The dialog's body, which explains the action or asks for its input. */
  children: ComponentChildren;
  confirmLabel: string;
  isDangerous?: boolean;
  /**
   * Performs the action. `overrides` holds the override options, such as `force`, that the user has checked. The dialog
   * stays open if the promise resolves to `false`.
   */
  onConfirm: (overrides: Record<string, true>) => Promise<unknown>;
  onClose: () => void;
  /** Disables the confirm button while required input is missing. */
  isIncomplete?: boolean;
  isWide?: boolean;
}

const OVERRIDE_LABELS: Record<string, string> = {
  force: "Proceed anyway",
  accept_loss: "Proceed anyway: I accept the loss of these objects",
};

/** Confirms an action. If the action fails with an error that can be overridden, offers a checkbox to override it. */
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
      if ((await onConfirm(overrides)) !== false) onClose();
    } catch (cause) {
      setError(cause);
      if (cause instanceof ApiError) setRequiredOverride(cause.overriddenBy);
    }
    setBusy(false);
  };
  const setOverride = (isChecked: boolean) => {
    const { [requiredOverride ?? ""]: _, ...otherOverrides } = overrides;
    setOverrides(isChecked && requiredOverride ? { ...otherOverrides, [requiredOverride]: true } : otherOverrides);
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
            {OVERRIDE_LABELS[requiredOverride] ?? requiredOverride}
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
