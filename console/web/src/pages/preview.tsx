// The beginning of an object, as far as it can be shown without running anything that is in it: HTML is text here.
import { useState } from "preact/hooks";
import { ownLink } from "../lib/call.ts";
import { rows } from "../lib/csv.ts";
import { kindOf, textOf } from "../lib/kinds.ts";
import { type About, beginning } from "../lib/s3.ts";
import { bytes } from "../lib/words.ts";
import { useLoad } from "../ui/load.ts";
import { Failure, Waiting } from "../ui/parts.tsx";

const TEXT_BYTES = 256 << 10;
const ROWS = 100;

function pretty(text: string): string {
  try {
    return JSON.stringify(JSON.parse(text), null, 2);
  } catch {
    return text;
  }
}

interface PreviewProps {
  bucket: string;
  objectKey: string;
  version: string | undefined;
  about: About;
}

export function Preview(props: PreviewProps) {
  const { bucket, objectKey: key, version, about } = props;
  const kind = kindOf(about.type, key);
  const [source] = useState(() => (kind === "text" ? "" : ownLink({ bucket, key, query: { versionId: version } })));
  const [isBroken, setBroken] = useState(false);
  if (about.bytes === 0) return <p class="quiet">The file is empty.</p>;
  if (isBroken) return <p class="quiet">The browser cannot display this file.</p>;
  const broken = () => setBroken(true);
  return (
    <section aria-label="Preview" class="preview">
      {kind === "image" && <img src={source} alt={key} onError={broken} />}
      {/* biome-ignore lint/a11y/useMediaCaption: files come without captions */}
      {kind === "video" && <video src={source} controls preload="metadata" onError={broken} />}
      {/* biome-ignore lint/a11y/useMediaCaption: files come without captions */}
      {kind === "audio" && <audio src={source} controls preload="metadata" onError={broken} />}
      {kind === "text" && <TextPreview {...props} />}
    </section>
  );
}

function TextPreview({ bucket, objectKey: key, version, about }: PreviewProps) {
  const isCut = about.bytes > TEXT_BYTES;
  const load = async () => ({ text: textOf(await beginning(bucket, key, TEXT_BYTES, version), isCut) });
  const { value, error } = useLoad(load, ["preview", bucket, key, version, about.etag]);
  if (error) return <Failure error={error} />;
  if (!value) return <Waiting />;
  if (value.text === undefined) return <p class="quiet">No preview is available for this file type.</p>;
  const isTable = /^text\/(csv|tab-separated)/.test(about.type) || /\.(csv|tsv)$/i.test(key);
  const isJson = !isCut && (/\bjson\b/.test(about.type) || /\.json$/i.test(key));
  return (
    <>
      {isTable ? <Table rows={rows(value.text, ROWS, isCut)} /> : <pre>{isJson ? pretty(value.text) : value.text}</pre>}
      {isCut && <p class="quiet small">Showing the first {bytes(TEXT_BYTES)}.</p>}
    </>
  );
}

function Table({ rows: [head, ...body] }: { rows: string[][] }) {
  // Cells and rows of a table have nothing but their place.
  return (
    <div class="scrolls">
      <table>
        <thead>
          <tr>
            {head?.map((cell, at) => (
              <th scope="col" key={`${at}`}>
                {cell}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {body.map((row, index) => (
            <tr key={`${index}`}>
              {row.map((cell, at) => (
                <td key={`${at}`}>{cell}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}
