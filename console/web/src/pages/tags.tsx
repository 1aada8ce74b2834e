// The tags of a bucket or an object.
import { useState } from "preact/hooks";
import { useLoad } from "../ui/load.ts";
import { Failure, say } from "../ui/parts.tsx";

interface TagsProps {
  /** What they belong to, so that those of something else are asked for anew. */
  of: string;
  load: () => Promise<[string, string][]>;
  save: (all: [string, string][]) => Promise<void>;
  most: number;
}

export function Tags({ of, load, save, most }: TagsProps) {
  const known = useLoad(load, ["tags", of]);
  const [edited, setEdited] = useState<[string, string][]>();
  const [error, setError] = useState<unknown>();
  const rows = edited ?? known.value ?? [];
  const put = (index: number, tag: [string, string]) => setEdited(rows.map((old, at) => (at === index ? tag : old)));
  const submit = async (event: Event) => {
    event.preventDefault();
    setError(undefined);
    try {
      await save(rows.filter(([name]) => name));
      setEdited(undefined);
      known.reload();
      say("Tags saved.");
    } catch (refused) {
      setError(refused);
    }
  };
  return (
    <section aria-labelledby="tags">
      <h2 id="tags">Tags</h2>
      <Failure error={known.error} />
      <form class="tags" onSubmit={submit}>
        {rows.map(([name, value], index) => (
          <div key={index}>
            <input
              aria-label={`Name of tag ${index + 1}`}
              placeholder="name"
              value={name}
              onInput={(event) => put(index, [event.currentTarget.value, value])}
            />
            <input
              aria-label={`Value of tag ${index + 1}`}
              placeholder="value"
              value={value}
              onInput={(event) => put(index, [name, event.currentTarget.value])}
            />
            <button
              type="button"
              aria-label={`Remove tag ${name}`}
              onClick={() => setEdited(rows.filter((_, at) => at !== index))}
            >
              Remove
            </button>
          </div>
        ))}
        <Failure error={error} />
        {edited && <p class="quiet small">Tags can contain letters, digits, spaces and + - = . _ : / @</p>}
        <p>
          {rows.length < most && (
            <button type="button" onClick={() => setEdited([...rows, ["", ""]])} disabled={!known.value}>
              Add tag
            </button>
          )}{" "}
          {edited && (
            <button type="submit" class="main">
              Save tags
            </button>
          )}
        </p>
      </form>
    </section>
  );
}
