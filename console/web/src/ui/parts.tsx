// Small parts that all pages are made of.
import type { ComponentChildren } from "preact";
import { useEffect, useId, useRef } from "preact/hooks";
import { inWords } from "../lib/refusal.ts";
import { Store, useStore } from "../lib/store.ts";
import type { Pages } from "./load.ts";

type Children = { children?: ComponentChildren };

/** What was done, for who sees it and for who hears it. */
const said = new Store<{ text: string; number: number } | undefined>(undefined);
let sayings = 0;

export function say(text: string): void {
  const number = ++sayings;
  said.value = { text, number };
  setTimeout(() => {
    if (said.value?.number === number) said.value = undefined;
  }, 8000);
}

export function Said() {
  const now = useStore(said);
  return (
    <div class="said" role="status">
      {now && <p key={now.number}>{now.text}</p>}
    </div>
  );
}

/** The page's heading. It takes the focus when the page is new, so that screen readers begin there. */
export function Heading({ children }: Children) {
  const place = useRef<HTMLHeadingElement>(null);
  useEffect(() => {
    place.current?.focus({ preventScroll: true });
  }, []);
  return (
    <h1 ref={place} tabIndex={-1}>
      {children}
    </h1>
  );
}

export function Failure({ error, retry }: { error: unknown; retry?: () => void }) {
  if (!error) return null;
  return (
    <div class="notice bad" role="alert">
      <p>{inWords(error)}</p>
      {retry && (
        <button type="button" onClick={retry}>
          Try again
        </button>
      )}
    </div>
  );
}

export function Waiting({ what = "Loading" }: { what?: string }) {
  return (
    <p class="quiet waiting" role="status">
      {what}…
    </p>
  );
}

type Kind = "ok" | "warning" | "critical" | "plain";
const SIGNS: Record<Kind, string> = { ok: "✓", warning: "!", critical: "✕", plain: "·" };

/** A state: a sign and a word, since colours alone say nothing to some. */
export function State({ kind, children }: Children & { kind: Kind }) {
  return (
    <span class={`state ${kind}`}>
      <span class="sign" aria-hidden="true">
        {SIGNS[kind]}
      </span>
      {children}
    </span>
  );
}

/** How full something is, 0 to 100. */
export function Bar({ percent, label }: { percent: number; label: string }) {
  const full = Math.min(100, Math.max(0, percent));
  const kind = full >= 90 ? "critical" : full >= 80 ? "warning" : "";
  return (
    <span class={`level ${kind}`} role="img" aria-label={label} title={label}>
      <span style={{ width: `${full}%` }} />
    </span>
  );
}

interface FieldProps {
  label: string;
  value: string;
  onInput: (value: string) => void;
  hint?: ComponentChildren;
  type?: "text" | "password" | "search";
  name?: string;
  autocomplete?: string;
  placeholder?: string;
  required?: boolean;
  autofocus?: boolean;
  /** For text of several lines. */
  rows?: number;
  pattern?: string;
  list?: string[];
}

export function Field({ label, value, onInput, hint, rows, list, autofocus, ...more }: FieldProps) {
  const id = useId();
  const place = useRef<HTMLInputElement>(null);
  useEffect(() => {
    if (autofocus) place.current?.focus();
  }, [autofocus]);
  // The types of Preact know which attributes each type of input has, and not that the type may vary.
  const common: Record<string, unknown> = { id, value, autocapitalize: "off", autocorrect: "off", spellcheck: false };
  if (hint) common["aria-describedby"] = `${id}-hint`;
  if (list?.length) common.list = `${id}-list`;
  if (!rows) Object.assign(common, more);
  return (
    <div class="field">
      <label for={id}>{label}</label>
      {rows ? (
        <textarea rows={rows} onInput={(event) => onInput(event.currentTarget.value)} {...common} />
      ) : (
        <input ref={place} onInput={(event) => onInput(event.currentTarget.value)} {...common} />
      )}
      {hint && (
        <p class="hint" id={`${id}-hint`}>
          {hint}
        </p>
      )}
      {list && list.length > 0 && (
        <datalist id={`${id}-list`}>
          {list.map((one) => (
            <option key={one} value={one} />
          ))}
        </datalist>
      )}
    </div>
  );
}

interface ChoiceProps {
  label: string;
  value: string;
  /** Values, and what is shown for them. */
  choices: [string, string][];
  onChoose: (value: string) => void;
}

export function Choice({ label, value, choices, onChoose }: ChoiceProps) {
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <select id={id} value={value} onChange={(event) => onChoose(event.currentTarget.value)}>
        {choices.map(([one, words]) => (
          <option key={one} value={one}>
            {words}
          </option>
        ))}
      </select>
    </div>
  );
}

export function Pager({ pages, size, what }: { pages: Pages<unknown>; size: number; what: string }) {
  if (!pages.next && !pages.previous) return null;
  const first = pages.page * size + 1;
  return (
    <nav class="pager" aria-label={`Pages of ${what}`}>
      <button type="button" onClick={pages.previous} disabled={!pages.previous}>
        Previous
      </button>
      <span>
        {first.toLocaleString("en-US")} to {(first + pages.items.length - 1).toLocaleString("en-US")}
      </span>
      <button type="button" onClick={pages.next} disabled={!pages.next}>
        Next
      </button>
    </nav>
  );
}

/** Text to be copied. The clipboard's API is there on secure origins alone. */
export function Copied({ label, text, rows }: { label: string; text: string; rows?: number }) {
  const id = useId();
  const place = useRef<HTMLTextAreaElement & HTMLInputElement>(null);
  const copy = async () => {
    place.current?.select();
    const isDone = await (navigator.clipboard?.writeText(text).then(() => true) ?? Promise.resolve(false)).catch(
      () => false,
    );
    say(isDone || document.execCommand("copy") ? "Copied." : "Press Ctrl+C to copy the selected text.");
  };
  const shared = { id, ref: place, readOnly: true, value: text };
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <div class="copied">
        {rows ? <textarea rows={rows} {...shared} /> : <input {...shared} />}
        <button type="button" onClick={copy}>
          Copy
        </button>
      </div>
    </div>
  );
}
