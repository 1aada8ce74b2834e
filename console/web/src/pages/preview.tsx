// Previews an object without executing its content: HTML is shown as text.
import { useState } from "preact/hooks";
import { parseCsv } from "../lib/csv.ts";
import { decodeText, previewKind } from "../lib/file-types.ts";
import { formatBytes } from "../lib/format.ts";
import { sameOriginLink } from "../lib/request.ts";
import { type ObjectInfo, readFirstBytes } from "../lib/s3.ts";
import { ErrorNotice, Loading } from "../ui/components.tsx";
import { useLoad } from "../ui/load.ts";

const TEXT_BYTES = 256 << 10;
const CSV_ROWS_MAX = 100;

function formatJson(text: string): string {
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
  info: ObjectInfo;
}

export function Preview(props: PreviewProps) {
  const { bucket, objectKey: key, version, info } = props;
  const kind = previewKind(info.type, key);
  const [mediaUrl] = useState(() =>
    kind === "text" ? "" : sameOriginLink({ bucket, key, query: { versionId: version } }),
  );
  const [hasFailed, setFailed] = useState(false);
  if (info.bytes === 0) return <p class="muted">The file is empty.</p>;
  if (hasFailed) return <p class="muted">The browser cannot display this file.</p>;
  const handleError = () => setFailed(true);
  return (
    <section aria-label="Preview" class="preview">
      {kind === "image" && <img src={mediaUrl} alt={key} onError={handleError} />}
      {/* biome-ignore lint/a11y/useMediaCaption: uploaded files have no captions */}
      {kind === "video" && <video src={mediaUrl} controls preload="metadata" onError={handleError} />}
      {/* biome-ignore lint/a11y/useMediaCaption: uploaded files have no captions */}
      {kind === "audio" && <audio src={mediaUrl} controls preload="metadata" onError={handleError} />}
      {kind === "text" && <TextPreview {...props} />}
    </section>
  );
}

function TextPreview({ bucket, objectKey: key, version, info }: PreviewProps) {
  const isTruncated = info.bytes > TEXT_BYTES;
  const load = async () => ({ text: decodeText(await readFirstBytes(bucket, key, TEXT_BYTES, version), isTruncated) });
  const { value, error } = useLoad(load, ["preview", bucket, key, version, info.etag]);
  if (error) return <ErrorNotice error={error} />;
  if (!value) return <Loading />;
  if (value.text === undefined) return <p class="muted">No preview is available for this file type.</p>;
  const isTable = /^text\/(csv|tab-separated)/.test(info.type) || /\.(csv|tsv)$/i.test(key);
  const isJson = !isTruncated && (/\bjson\b/.test(info.type) || /\.json$/i.test(key));
  return (
    <>
      {isTable ? (
        <Table rows={parseCsv(value.text, CSV_ROWS_MAX, isTruncated)} />
      ) : (
        <pre>{isJson ? formatJson(value.text) : value.text}</pre>
      )}
      {isTruncated && <p class="muted small">Showing the first {formatBytes(TEXT_BYTES)}.</p>}
    </>
  );
}

function Table({ rows: [head, ...body] }: { rows: string[][] }) {
  // Use indexes as keys, because rows and cells have no other identity.
  return (
    <div class="scrollable">
      <table>
        <thead>
          <tr>
            {head?.map((cell, column) => (
              <th scope="col" key={`${column}`}>
                {cell}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {body.map((row, index) => (
            <tr key={`${index}`}>
              {row.map((cell, column) => (
                <td key={`${column}`}>{cell}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}
