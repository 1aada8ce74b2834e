import { equal, match } from "node:assert/strict";
import { test } from "node:test";
import { presignUrl, sha256Hex, signHeaders } from "../src/lib/sign.ts";

// The examples from Amazon's SigV4 documentation for S3.
const context = {
  credentials: { accessKey: "AKIAIOSFODNN7EXAMPLE", secretKey: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY" },
  region: "us-east-1",
  service: "s3" as const,
  now: new Date("2013-05-24T00:00:00Z"),
};
const host = "examplebucket.s3.amazonaws.com";

const signatureOf = (headers: Record<string, string>): string | undefined =>
  headers.authorization?.match(/Signature=([0-9a-f]{64})$/)?.[1];

test("the signature of a ranged GET matches Amazon's example", () => {
  const request = { method: "GET", host, path: "/test.txt", query: [] };
  const headers = signHeaders(context, request, { Range: "bytes=0-9" }, sha256Hex(""));
  equal(signatureOf(headers), "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41");
  match(headers.authorization ?? "", /SignedHeaders=host;range;x-amz-content-sha256;x-amz-date,/);
});

test("sorts the query parameters before signing", () => {
  const query: [string, string][] = [
    ["prefix", "J"],
    ["max-keys", "2"],
  ];
  const headers = signHeaders(context, { method: "GET", host, path: "/", query }, {}, sha256Hex(""));
  equal(signatureOf(headers), "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7");
});

test("a presigned URL matches Amazon's example", () => {
  const url = presignUrl(context, { method: "GET", host, path: "/test.txt", query: [] }, 86_400);
  match(url, /^\/test\.txt\?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2F/);
  match(url, /&X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404$/);
});
