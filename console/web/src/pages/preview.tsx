// Previews an object without executing its content: HTML is shown as text.
import { useState } from "preact/hooks";
import { parseCsv } from "../lib/csv.ts";
import { decodeText, previewKind } from "../lib/file-types.ts";
import { formatBytes } from "../lib/format.ts";
import { sameOriginLink } from "../lib/request.ts";
import { type ObjectInfo, readFirstBytes } from "../lib/s3.ts";
import { ErrorNotice, Loading } from "../ui/components.tsx";
import { useLoad } from "../ui/load.ts";

const PREVIEW_BYTES_MAX = 256 << 10;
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
  versionId: string | undefined;
  info: ObjectInfo;
}

export function Preview(props: PreviewProps) {
  const { bucket, objectKey: key, versionId, info } = props;
  const kind = previewKind(info.contentType, key);
  const [mediaUrl] = useState(() => (kind === "text" ? "" : sameOriginLink({ bucket, key, query: { versionId } })));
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

function TextPreview({ bucket, objectKey: key, versionId, info }: PreviewProps) {
  const isTruncated = info.bytes > PREVIEW_BYTES_MAX;
  const load = async () => ({
    text: decodeText(await readFirstBytes(bucket, key, PREVIEW_BYTES_MAX, versionId), isTruncated),
  });
  const { value, error } = useLoad(load, ["preview", bucket, key, versionId, info.etag]);
  if (error) return <ErrorNotice error={error} />;
  if (!value) return <Loading />;
  if (value.text === undefined) return <p class="muted">No preview is available for this file type.</p>;
  const isTable = /^text\/(csv|tab-separated)/.test(info.contentType) || /\.(csv|tsv)$/i.test(key);
  const isJson = !isTruncated && (/\bjson\b/.test(info.contentType) || /\.json$/i.test(key));
  return (
    <>
      {isTable ? (
        <CsvTable rows={parseCsv(value.text, CSV_ROWS_MAX, isTruncated)} />
      ) : (
        <pre>{isJson ? formatJson(value.text) : value.text}</pre>
      )}
      {isTruncated && <p class="muted small">Showing the first {formatBytes(PREVIEW_BYTES_MAX)}.</p>}
    </>
  );
}

function CsvTable({ rows: [headerRow, ...dataRows] }: { rows: string[][] }) {
  // Use indexes as keys, because rows and cells have no other identity.
  return (
    <div class="scrollable">
      <table>
        <thead>
          <tr>
            {headerRow?.map((cell, column) => (
              <th scope="col" key={`${column}`}>
                {cell}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {dataRows.map((row, index) => (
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
