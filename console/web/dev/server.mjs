// Development server: serves dist as a gateway does, and proxies all other requests to a gateway.
//
//   npm run dev -- http://127.0.0.1:9001 [PORT]     then open http://127.0.0.1:9100/-/console/
//
// The URL is that of a gateway's console listener. After `npm run build`, reload the page to see changes.
import { readFile } from "node:fs/promises";
import { createServer, request } from "node:http";
import { argv, exit } from "node:process";

const [gateway, port = "9100"] = argv.slice(2);
if (!gateway) {
  console.error("usage: npm run dev -- http://127.0.0.1:9001 [PORT]");
  exit(2);
}

const TYPES = { html: "text/html", js: "text/javascript", css: "text/css", svg: "image/svg+xml" };
const POLICY =
  "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob: data:; media-src 'self' blob:; connect-src 'self'; " +
  "frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

async function serveAsset(name, response) {
  const bytes = await readFile(new URL(`../../dist/${name}`, import.meta.url));
  response.writeHead(200, {
    "content-type": `${TYPES[name.split(".").pop()]}; charset=utf-8`,
    "content-security-policy": POLICY,
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cross-origin-opener-policy": "same-origin",
    "cache-control": "no-store",
  });
  response.end(bytes);
}

/** Keeps the browser's Host header, which the signature covers. */
function proxy(incoming, response) {
  const { method, headers, url } = incoming;
  const upstream = request(new URL(gateway), { method, headers, path: url }, (upstreamResponse) => {
    response.writeHead(upstreamResponse.statusCode, upstreamResponse.headers);
    upstreamResponse.pipe(response);
  });
  upstream.on("error", () => response.destroy());
  response.on("close", () => upstream.destroy());
  incoming.pipe(upstream);
}

createServer((incoming, response) => {
  const name = incoming.url.match(/^\/-\/console\/([a-z]*\.(?:html|js|css|svg))?$/);
  if (name) serveAsset(name[1] ?? "index.html", response).catch(() => response.destroy());
  else proxy(incoming, response);
}).listen(Number(port), "127.0.0.1", () => console.log(`http://127.0.0.1:${port}/-/console/`));
