// Small components shared by all pages.
import type { ComponentChildren } from "preact";
import { useEffect, useId, useRef } from "preact/hooks";
import { errorMessage } from "../lib/errors.ts";
import { Store, useStore } from "../lib/store.ts";
import type { LoadState, Paging } from "./load.ts";

type Children = { children?: ComponentChildren };

/** The current confirmation message, which is also announced to screen readers. */
const toast = new Store<{ text: string; id: number } | undefined>(undefined);
let lastToastId = 0;

export function showToast(text: string): void {
  const id = ++lastToastId;
  toast.value = { text, id };
  setTimeout(() => {
    if (toast.value?.id === id) toast.value = undefined;
  }, 8000);
}

export function Toast() {
  const current = useStore(toast);
  return (
    <div class="toast" role="status">
      {current && <p key={current.id}>{current.text}</p>}
    </div>
  );
}

/** The page's heading. Takes the focus on mount, so that screen readers start there. */
export function Heading({ children }: Children) {
  const ref = useRef<HTMLHeadingElement>(null);
  useEffect(() => {
    ref.current?.focus({ preventScroll: true });
  }, []);
  return (
    <h1 ref={ref} tabIndex={-1}>
      {children}
    </h1>
  );
}

export function ErrorNotice({ error, retry }: { error: unknown; retry?: () => void }) {
  if (!error) return null;
  return (
    <div class="notice error" role="alert">
      <p>{errorMessage(error)}</p>
      {retry && (
        <button type="button" onClick={retry}>
          Try again
        </button>
      )}
    </div>
  );
}

export function Loading({ label = "Loading" }: { label?: string }) {
  return (
    <p class="muted" role="status">
      {label}…
    </p>
  );
}

type StatusKind = "ok" | "warning" | "critical" | "plain";
const ICONS: Record<StatusKind, string> = { ok: "✓", warning: "!", critical: "✕", plain: "·" };

/** An icon and a label, so that the status does not depend on colour alone. */
export function Status({ kind, children }: Children & { kind: StatusKind }) {
  return (
    <span class={`state ${kind}`}>
      <span class="icon" aria-hidden="true">
        {ICONS[kind]}
      </span>
      {children}
    </span>
  );
}

export function UsageBar({ percent, label }: { percent: number; label: string }) {
  const width = Math.min(100, Math.max(0, percent));
  const kind = width >= 90 ? "critical" : width >= 80 ? "warning" : "";
  return (
    <span class={`usage-bar ${kind}`} role="img" aria-label={label} title={label}>
      <span style={{ width: `${width}%` }} />
    </span>
  );
}

interface FieldProps {
  label: string;
  value: string;
  onInput: (value: string) => void;
  hint?: ComponentChildren;
  type?: "text" | "password" | "search" | "number" | "date";
  min?: number;
  step?: "any";
  readOnly?: boolean;
  name?: string;
  autocomplete?: string;
  placeholder?: string;
  required?: boolean;
  autofocus?: boolean;
  /** If set, renders a textarea with this many rows. */
  rows?: number;
  pattern?: string;
  suggestions?: string[];
}

export function Field({ label, value, onInput, hint, rows, suggestions, autofocus, ...rest }: FieldProps) {
  const id = useId();
  const ref = useRef<HTMLInputElement>(null);
  useEffect(() => {
    if (autofocus) ref.current?.focus();
  }, [autofocus]);
  // Untyped, because Preact's attribute types depend on the input's `type`, which varies here.
  const inputProps: Record<string, unknown> = {
    id,
    value,
    autocapitalize: "off",
    autocorrect: "off",
    spellcheck: false,
  };
  if (autofocus) inputProps["data-autofocus"] = true;
  if (hint) inputProps["aria-describedby"] = `${id}-hint`;
  if (suggestions?.length) inputProps.list = `${id}-list`;
  Object.assign(inputProps, rest);
  return (
    <div class="field">
      <label for={id}>{label}</label>
      {rows ? (
        <textarea rows={rows} onInput={(event) => onInput(event.currentTarget.value)} {...inputProps} />
      ) : (
        <input ref={ref} onInput={(event) => onInput(event.currentTarget.value)} {...inputProps} />
      )}
      {hint && (
        <p class="hint" id={`${id}-hint`}>
          {hint}
        </p>
      )}
      {suggestions && suggestions.length > 0 && (
        <datalist id={`${id}-list`}>
          {suggestions.map((option) => (
            <option key={option} value={option} />
          ))}
        </datalist>
      )}
    </div>
  );
}

export function Checkbox({
  checked,
  onChange,
  disabled,
  children,
}: Children & { checked: boolean; onChange: (checked: boolean) => void; disabled?: boolean }) {
  return (
    <label class="checkbox">
      <input
        type="checkbox"
        checked={checked}
        disabled={disabled}
        onChange={(event) => onChange(event.currentTarget.checked)}
      />
      {children}
    </label>
  );
}

/**
 * Checkboxes for `options`, which are pairs of value and label. A selected value that is not among the `options` also
 * gets a checkbox.
 */
export function CheckboxGroup({
  label,
  options,
  values,
  onChange,
}: {
  label: string;
  options: [string, string][];
  values: string[];
  onChange: (values: string[]) => void;
}) {
  const labelsByValue = useRef(new Map(options)).current;
  for (const value of values) if (!labelsByValue.has(value)) labelsByValue.set(value, value);
  return (
    <fieldset class="choice">
      <legend>{label}</legend>
      {[...labelsByValue].map(([value, text]) => (
        <Checkbox
          key={value}
          checked={values.includes(value)}
          onChange={(isChecked) => onChange(isChecked ? [...values, value] : values.filter((other) => other !== value))}
        >
          {text}
        </Checkbox>
      ))}
    </fieldset>
  );
}

/** A titled part of a page. */
export function Section({ title, children }: Children & { title: string }) {
  const id = useId();
  return (
    <section aria-labelledby={id}>
      <h2 id={id}>{title}</h2>
      {children}
    </section>
  );
}

/** Links between sibling pages. */
export function Tabs({ label, tabs }: { label: string; tabs: { label: string; href: string; isCurrent: boolean }[] }) {
  if (tabs.length < 2) return null;
  return (
    <nav class="tabs" aria-label={label}>
      {tabs.map((tab) => (
        <a key={tab.href} href={tab.href} aria-current={tab.isCurrent ? "page" : undefined}>
          {tab.label}
        </a>
      ))}
    </nav>
  );
}

/** A list of names and values. Items without a value are omitted. */
export function DetailList({ items }: { items: [string, ComponentChildren][] }) {
  return (
    <dl class="list">
      {items
        .filter(([, value]) => value)
        .map(([name, value]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </div>
        ))}
    </dl>
  );
}

/** Shows the error of a failed load, or a loading message until the data arrives. */
export function LoadStatus({ load }: { load: LoadState<unknown> }) {
  if (load.error) return <ErrorNotice error={load.error} retry={load.reload} />;
  return load.value === undefined ? <Loading /> : null;
}

interface SelectProps {
  label: string;
  value: string;
  /** Pairs of value and label. */
  options: [string, string][];
  onChange: (value: string) => void;
}

export function Select({ label, value, options, onChange }: SelectProps) {
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <select id={id} value={value} onChange={(event) => onChange(event.currentTarget.value)}>
        {options.map(([option, text]) => (
          <option key={option} value={option}>
            {text}
          </option>
        ))}
      </select>
    </div>
  );
}

export function Pager({ pages, subject }: { pages: Paging<unknown>; subject: string }) {
  if (!pages.next && !pages.previous) return null;
  const firstItemNumber = pages.offset + 1;
  return (
    <nav class="pager" aria-label={`Pages of ${subject}`}>
      <button type="button" onClick={pages.previous} disabled={!pages.previous}>
        Previous
      </button>
      <span>
        {firstItemNumber.toLocaleString("en-US")} to{" "}
        {(firstItemNumber + pages.items.length - 1).toLocaleString("en-US")}
      </span>
      <button type="button" onClick={pages.next} disabled={!pages.next}>
        Next
      </button>
    </nav>
  );
}

/** A read-only field with a copy button. Falls back to `execCommand`, since the Clipboard API needs a secure origin. */
export function CopyField({ label, text, rows }: { label: string; text: string; rows?: number }) {
  const id = useId();
  const ref = useRef<HTMLTextAreaElement & HTMLInputElement>(null);
  const copy = async () => {
    ref.current?.select();
    const isCopied = await (navigator.clipboard?.writeText(text).then(() => true) ?? Promise.resolve(false)).catch(
      () => false,
    );
    showToast(isCopied || document.execCommand("copy") ? "Copied." : "Press Ctrl+C to copy the selected text.");
  };
  const inputProps = { id, ref, readOnly: true, value: text };
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <div class="copy-field">
        {rows ? <textarea rows={rows} {...inputProps} /> : <input {...inputProps} />}
        <button type="button" onClick={copy}>
          Copy
        </button>
      </div>
    </div>
  );
}
