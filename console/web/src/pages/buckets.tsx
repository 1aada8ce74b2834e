// The buckets that the user may see, with what they hold.
import { useState } from "preact/hooks";
import { type Usage, usage } from "../lib/admin.ts";
import { before } from "../lib/encode.ts";
import { go, href } from "../lib/route.ts";
import { type Bucket, buckets, PAGE } from "../lib/s3.ts";
import { makeBucket } from "../lib/settings.ts";
import { bytes, count, when } from "../lib/words.ts";
import { Ask } from "../ui/dialog.tsx";
import { useLoad, usePages, useSettled } from "../ui/load.ts";
import { Failure, Field, Heading, Pager, Waiting } from "../ui/parts.tsx";
import { may, type PageProps } from "./props.ts";

async function held(shown: Bucket[]): Promise<Map<string, Usage>> {
  const first = shown[0];
  const all = first ? await usage(before(first.name), PAGE) : [];
  return new Map(all.map((one) => [one.name, one]));
}

export function BucketList({ me }: PageProps) {
  const [sought, setSought] = useState("");
  const [isMaking, setMaking] = useState(false);
  const prefix = useSettled(sought);
  const pages = usePages((token) => buckets(prefix, token), ["buckets", prefix]);
  const isTold = may(me, "tenfour:GetCluster");
  const names = pages.items.map(({ name }) => name);
  const holds = useLoad(
    () => (isTold ? held(pages.items) : Promise.resolve(new Map<string, Usage>())),
    ["usage", names, isTold],
  );
  const cell = (name: string, show: (of: Usage) => string) => {
    const known = holds.value?.get(name);
    return known ? show(known) : "";
  };
  const isEmpty = Boolean(pages.value) && !pages.items.length;
  return (
    <>
      <Heading>Buckets</Heading>
      <div class="tools">
        <Field label="Filter by prefix" type="search" value={sought} onInput={setSought} />
        <button type="button" class="main" onClick={() => setMaking(true)}>
          New bucket
        </button>
      </div>
      <Failure error={pages.error} retry={pages.reload} />
      {!pages.value && !pages.error && <Waiting />}
      {isEmpty && (
        <p>
          {prefix ? `No bucket name starts with “${prefix}”.` : "You have no buckets yet. Create one to upload files."}
        </p>
      )}
      {pages.items.length > 0 && (
        <div class="scrolls">
          <table>
            <thead>
              <tr>
                <th scope="col">Name</th>
                {isTold && (
                  <>
                    <th scope="col" class="number">
                      Objects
                    </th>
                    <th scope="col" class="number">
                      Size
                    </th>
                  </>
                )}
                <th scope="col" class="aside">
                  Created
                </th>
              </tr>
            </thead>
            <tbody>
              {pages.items.map(({ name, created }) => (
                <tr key={name}>
                  <th scope="row" class="key">
                    <a href={href("bucket", { bucket: name })}>{name}</a>
                  </th>
                  {isTold && (
                    <>
                      <td class="number">{cell(name, (of) => count(of.objects))}</td>
                      <td class="number">
                        {cell(name, (of) =>
                          of.quota_bytes ? `${bytes(of.bytes)} of ${bytes(of.quota_bytes)}` : bytes(of.bytes),
                        )}
                      </td>
                    </>
                  )}
                  <td class="aside">{when(created)}</td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
      <Pager pages={pages} size={PAGE} what="buckets" />
      {isMaking && <NewBucket onClose={() => setMaking(false)} />}
    </>
  );
}

function NewBucket({ onClose }: { onClose: () => void }) {
  const [name, setName] = useState("");
  const act = async () => {
    await makeBucket(name);
    go("bucket", { bucket: name });
  };
  return (
    <Ask title="New bucket" verb="Create" act={act} onClose={onClose} isMissing={!name}>
      <Field
        label="Name"
        value={name}
        onInput={setName}
        hint="3 to 63 lower-case letters, digits, dots and hyphens. A bucket cannot be renamed."
        autofocus
        required
      />
    </Ask>
  );
}
