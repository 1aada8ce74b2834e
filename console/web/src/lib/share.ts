// A page of links: how a folder is shared with somebody who has no keys.
import { escaped } from "./encode.ts";
import { bytes, counted, when } from "./words.ts";

export interface Shared {
  name: string;
  bytes: number;
  modified?: Date | undefined;
  url: string;
}

/** Pages of links are not listed on later ones. */
const MARK = /(^|\/)shared until \d{4}-\d\d-\d\d \d\d\.\d\d\.html$/;
export const isPage = (key: string): boolean => MARK.test(key);

export function pageName(until: Date): string {
  const two = (value: number) => String(value).padStart(2, "0");
  const day = `${until.getFullYear()}-${two(until.getMonth() + 1)}-${two(until.getDate())}`;
  return `shared until ${day} ${two(until.getHours())}.${two(until.getMinutes())}.html`;
}

const STYLE =
  ":root{color-scheme:light dark;font:16px/1.5 system-ui,sans-serif}body{max-width:60rem;margin:2rem auto;padding:0 1rem}" +
  "table{width:100%;border-collapse:collapse}td{padding:.5rem .75rem .5rem 0;border-top:1px solid #8884}td+td{white-space:nowrap;text-align:right}a{overflow-wrap:anywhere}";

export function page(folder: string, files: Shared[], until: Date): string {
  const rows = files.map(({ name, bytes: size, modified, url }) => {
    const cells = [`<a href="${escaped(url)}">${escaped(name)}</a>`, bytes(size), when(modified)];
    return `<tr>${cells.map((cell) => `<td>${cell}</td>`).join("")}</tr>`;
  });
  const size = bytes(files.reduce((sum, file) => sum + file.bytes, 0));
  return `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="referrer" content="no-referrer">
<title>${escaped(folder)}</title>
<style>${STYLE}</style>
<h1>${escaped(folder)}</h1>
<p>${counted(files.length, "file")}, ${size}. The links expire on ${when(until)}.</p>
<table>
${rows.join("\n")}
</table>
</html>
`;
}
