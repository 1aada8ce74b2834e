// The tag editor for buckets and objects.
import { useState } from "preact/hooks";
import { ErrorNotice, showToast } from "../ui/components.tsx";
import { useLoad } from "../ui/load.ts";

interface TagsProps {
  /** Identifies the bucket or object; the tags are reloaded when it changes. */
  cacheKey: string;
  load: () => Promise<[string, string][]>;
  save: (tags: [string, string][]) => Promise<void>;
  limit: number;
}

export function Tags({ cacheKey, load, save, limit }: TagsProps) {
  const saved = useLoad(load, ["tags", cacheKey]);
  const [edited, setEdited] = useState<[string, string][]>();
  const [error, setError] = useState<unknown>();
  const rows = edited ?? saved.value ?? [];
  const setTag = (index: number, tag: [string, string]) =>
    setEdited(rows.map((old, position) => (position === index ? tag : old)));
  const submit = async (event: Event) => {
    event.preventDefault();
    setError(undefined);
    try {
      await save(rows.filter(([name]) => name));
      setEdited(undefined);
      saved.reload();
      showToast("Tags saved.");
    } catch (cause) {
      setError(cause);
    }
  };
  return (
    <section aria-labelledby="tags">
      <h2 id="tags">Tags</h2>
      <ErrorNotice error={saved.error} />
      <form class="tags" onSubmit={submit}>
        {rows.map(([name, value], index) => (
          <div key={index}>
            <input
              aria-label={`Name of tag ${index + 1}`}
              placeholder="name"
              value={name}
              onInput={(event) => setTag(index, [event.currentTarget.value, value])}
            />
            <input
              aria-label={`Value of tag ${index + 1}`}
              placeholder="value"
              value={value}
              onInput={(event) => setTag(index, [name, event.currentTarget.value])}
            />
            <button
              type="button"
              aria-label={`Remove tag ${name}`}
              onClick={() => setEdited(rows.filter((_, position) => position !== index))}
            >
              Remove
            </button>
          </div>
        ))}
        <ErrorNotice error={error} />
        {edited && <p class="muted small">Tags can contain letters, digits, spaces and + - = . _ : / @</p>}
        <p>
          {rows.length < limit && (
            <button type="button" onClick={() => setEdited([...rows, ["", ""]])} disabled={!saved.value}>
              Add tag
            </button>
          )}{" "}
          {edited && (
            <button type="submit" class="primary">
              Save tags
            </button>
          )}
        </p>
      </form>
    </section>
  );
}
