// The tag editor for buckets and objects.
import { useState } from "preact/hooks";
import { DetailList, ErrorNotice, Pending, Section, showToast } from "../ui/components.tsx";
import { useAction, useLoad } from "../ui/load.ts";

type Tag = [string, string];

interface TagsProps {
  /** Identifies the bucket or object. The tags are reloaded when this key changes. */
  cacheKey: string;
  load: () => Promise<Tag[]>;
  /** Undefined if the user may not change the tags. */
  save: ((tags: Tag[]) => Promise<void>) | undefined;
  limit: number;
}

export function Tags({ cacheKey, load, save, limit }: TagsProps) {
  const saved = useLoad(load, ["tags", cacheKey]);
  const [edited, setEdited] = useState<Tag[]>();
  const [error, run] = useAction(() => {
    setEdited(undefined);
    saved.reload();
    showToast("Tags saved.");
  });
  const tags = edited ?? saved.value;
  const submit = (event: Event) => {
    event.preventDefault();
    if (save && tags) void run(() => save(tags.filter(([name]) => name)));
  };
  return (
    <Section title="Tags">
      <Pending load={saved} />
      {tags &&
        !save &&
        (tags.length ? (
          <DetailList items={tags.map(([name, value]) => [name, value || "–"])} />
        ) : (
          <p class="muted">No tags.</p>
        ))}
      {tags && save && (
        <form onSubmit={submit}>
          <TagRows tags={tags} limit={limit} onChange={setEdited} />
          <ErrorNotice error={error} />
          {edited && (
            <>
              <p class="muted small">Tags can contain letters, digits, spaces and + - = . _ : / @</p>
              <button type="submit" class="primary">
                Save tags
              </button>
            </>
          )}
        </form>
      )}
    </Section>
  );
}

export function TagRows({ tags, limit, onChange }: { tags: Tag[]; limit: number; onChange: (tags: Tag[]) => void }) {
  return (
    <div class="tags">
      {tags.map(([name, value], index) => (
        <div key={index}>
          <input
            aria-label={`Name of tag ${index + 1}`}
            placeholder="name"
            value={name}
            onInput={(event) => onChange(tags.with(index, [event.currentTarget.value, value]))}
          />
          <input
            aria-label={`Value of tag ${index + 1}`}
            placeholder="value"
            value={value}
            onInput={(event) => onChange(tags.with(index, [name, event.currentTarget.value]))}
          />
          <button type="button" aria-label={`Remove tag ${name}`} onClick={() => onChange(tags.toSpliced(index, 1))}>
            Remove
          </button>
        </div>
      ))}
      {tags.length < limit && (
        <button type="button" onClick={() => onChange([...tags, ["", ""]])}>
          Add tag
        </button>
      )}
    </div>
  );
}
