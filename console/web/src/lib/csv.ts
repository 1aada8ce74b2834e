// A minimal CSV parser for previews.

/** Picks the delimiter that occurs most often in the first line. */
function detectDelimiter(text: string): string {
  const firstLine = text.slice(0, text.indexOf("\n") + 1 || text.length);
  const candidates = [",", ";", "\t", "|"];
  const counts = candidates.map((candidate) => firstLine.split(candidate).length);
  return candidates[counts.indexOf(Math.max(...counts))] ?? ",";
}

/**
 * Parses up to `maxRows` rows. Quoted fields may contain delimiters, quotes and newlines. If `isTruncated`, an
 * unterminated last row is dropped.
 */
export function parseCsv(text: string, maxRows: number, isTruncated = false): string[][] {
  const delimiter = detectDelimiter(text);
  const rows: string[][] = [];
  let row: string[] = [];
  let field = "";
  let isQuoted = false;
  for (let index = 0; index < text.length && rows.length < maxRows; index++) {
    const char = text[index];
    if (isQuoted) {
      if (char !== '"') field += char;
      else if (text[index + 1] === '"') {
        field += '"';
        index++;
      } else isQuoted = false;
    } else if (char === '"' && field === "") {
      isQuoted = true;
    } else if (char === delimiter) {
      row.push(field);
      field = "";
    } else if (char === "\n") {
      rows.push([...row, field.replace(/\r$/, "")]);
      row = [];
      field = "";
    } else {
      field += char;
    }
  }
  if (!isTruncated && rows.length < maxRows && (field || row.length)) rows.push([...row, field]);
  return rows;
}
