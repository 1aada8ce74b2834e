// The tag editor for buckets and objects.
import { useState } from "preact/hooks";
import { DetailList, ErrorNotice, LoadStatus, Section, showToast } from "../ui/components.tsx";
import { useAction, useLoad } from "../ui/load.ts";

type Tag = [string, string];

interface TagsProps {
  /** Identifies the bucket or object. The tags are reloaded when this key changes. */
  cacheKey: string;
  load: () => Promise<Tag[]>;
  /** Undefined if the user may not change the tags. */
  save: ((tags: Tag[]) => Promise<void>) | undefined;
  maxTags: number;
}

export function Tags({ cacheKey, load, save, maxTags }: TagsProps) {
  const storedTags = useLoad(load, ["tags", cacheKey]);
  const [draftTags, setDraftTags] = useState<Tag[]>();
  const [error, runAction] = useAction(() => {
    setDraftTags(undefined);
    storedTags.reload();
    showToast("Tags saved.");
  });
  const tags = draftTags ?? storedTags.value;
  const submit = (event: Event) => {
    event.preventDefault();
    if (save && tags) void runAction(() => save(tags.filter(([name]) => name)));
  };
  return (
    <Section title="Tags">
      <LoadStatus load={storedTags} />
      {tags &&
        !save &&
        (tags.length ? (
          <DetailList items={tags.map(([name, value]) => [name, value || "–"])} />
        ) : (
          <p class="muted">No tags.</p>
        ))}
      {tags && save && (
        <form onSubmit={submit}>
          <TagRows tags={tags} maxTags={maxTags} onChange={setDraftTags} />
          <ErrorNotice error={error} />
          {draftTags && (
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

export function TagRows({
  tags,
  maxTags,
  onChange,
}: {
  tags: Tag[];
  maxTags: number;
  onChange: (tags: Tag[]) => void;
}) {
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
      {tags.length < maxTags && (
        <button type="button" onClick={() => onChange([...tags, ["", ""]])}>
          Add tag
        </button>
      )}
    </div>
  );
}
