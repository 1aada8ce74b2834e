// CRC-32 of uploads, which the gateway verifies. Uses slicing-by-8 so that the checksum does not limit upload speed.
import { base64 } from "./encode.ts";

const CHUNK_BYTES = 4 << 20;

const tables: Uint32Array[] = Array.from({ length: 8 }, () => new Uint32Array(256));
const tableEntry = (tableIndex: number, index: number): number => tables[tableIndex]?.[index] ?? 0;
for (let index = 0; index < 256; index++) {
  let value = index;
  for (let bit = 0; bit < 8; bit++) value = value & 1 ? (value >>> 1) ^ 0xedb88320 : value >>> 1;
  const firstTable = tables[0];
  if (firstTable) firstTable[index] = value >>> 0;
}
for (let tableIndex = 1; tableIndex < 8; tableIndex++) {
  for (let index = 0; index < 256; index++) {
    const previous = tableEntry(tableIndex - 1, index);
    const table = tables[tableIndex];
    if (table) table[index] = (previous >>> 8) ^ tableEntry(0, previous & 0xff);
  }
}
const [t0, t1, t2, t3, t4, t5, t6, t7] = tables as [
  Uint32Array,
  Uint32Array,
  Uint32Array,
  Uint32Array,
  Uint32Array,
  Uint32Array,
  Uint32Array,
  Uint32Array,
];

/** Computes the CRC-32 of `bytes`, continuing from `previousCrc`, the CRC of the preceding bytes. */
export function crc32(bytes: Uint8Array, previousCrc = 0): number {
  let crc = ~previousCrc;
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  const alignedLength = bytes.length & ~7;
  let index = 0;
  for (; index < alignedLength; index += 8) {
    const low = crc ^ view.getInt32(index, true);
    const high = view.getInt32(index + 4, true);
    crc =
      (t7[low & 0xff] as number) ^
      (t6[(low >>> 8) & 0xff] as number) ^
      (t5[(low >>> 16) & 0xff] as number) ^
      (t4[low >>> 24] as number) ^
      (t3[high & 0xff] as number) ^
      (t2[(high >>> 8) & 0xff] as number) ^
      (t1[(high >>> 16) & 0xff] as number) ^
      (t0[high >>> 24] as number);
  }
  for (; index < bytes.length; index++) crc = (crc >>> 8) ^ (t0[(crc ^ view.getUint8(index)) & 0xff] as number);
  return ~crc >>> 0;
}

/** The value of `x-amz-checksum-crc32`. Reads in chunks, since a part may not fit in memory. */
export async function crc32Base64(part: Blob): Promise<string> {
  let crc = 0;
  for (let start = 0; start < part.size; start += CHUNK_BYTES) {
    crc = crc32(new Uint8Array(await part.slice(start, start + CHUNK_BYTES).arrayBuffer()), crc);
  }
  return base64(new Uint8Array([crc >>> 24, crc >>> 16, crc >>> 8, crc]));
}
