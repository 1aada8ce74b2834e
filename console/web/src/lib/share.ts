// Share pages: HTML lists of presigned links, for sharing a folder with people who have no credentials.
import { escapeXml } from "./encode.ts";
import { formatBytes, formatDateTime, pluralize } from "./format.ts";

export interface SharedFile {
  name: string;
  bytes: number;
  modified?: Date | undefined;
  url: string;
}

/** Matches the keys of share pages, so that a new share page does not list earlier ones. */
const SHARE_PAGE_NAME = /(^|\/)shared until \d{4}-\d\d-\d\d \d\d\.\d\d\.html$/;
export const isSharePage = (key: string): boolean => SHARE_PAGE_NAME.test(key);

export function sharePageName(expires: Date): string {
  const pad = (value: number) => String(value).padStart(2, "0");
  const day = `${expires.getFullYear()}-${pad(expires.getMonth() + 1)}-${pad(expires.getDate())}`;
  return `shared until ${day} ${pad(expires.getHours())}.${pad(expires.getMinutes())}.html`;
}

const STYLE =
  ":root{color-scheme:light dark;font:16px/1.5 system-ui,sans-serif}body{max-width:60rem;margin:2rem auto;padding:0 1rem}" +
  "table{width:100%;border-collapse:collapse}td{padding:.5rem .75rem .5rem 0;border-top:1px solid #8884}td+td{white-space:nowrap;text-align:right}a{overflow-wrap:anywhere}";

export function renderSharePage(folder: string, files: SharedFile[], expires: Date): string {
  const rows = files.map(({ name, bytes: size, modified, url }) => {
    const cells = [`<a href="${escapeXml(url)}">${escapeXml(name)}</a>`, formatBytes(size), formatDateTime(modified)];
    return `<tr>${cells.map((cell) => `<td>${cell}</td>`).join("")}</tr>`;
  });
  const size = formatBytes(files.reduce((sum, file) => sum + file.bytes, 0));
  return `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="referrer" content="no-referrer">
<title>${escapeXml(folder)}</title>
<style>${STYLE}</style>
<h1>${escapeXml(folder)}</h1>
<p>${pluralize(files.length, "file")}, ${size}. The links expire on ${formatDateTime(expires)}.</p>
<table>
${rows.join("\n")}
</table>
</html>
`;
}
