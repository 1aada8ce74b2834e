// Builds ../dist from src. --check verifies that dist is up to date instead; --tests builds the unit tests.
import { createHash } from "node:crypto";
import { readFile, writeFile } from "node:fs/promises";
import { argv, exit } from "node:process";
import { build } from "esbuild";

const dist = new URL("../dist/", import.meta.url);
const bundledPackages = ["preact", "@noble/hashes"];

const commonOptions = {
  bundle: true,
  target: "es2022",
  jsx: "automatic",
  jsxImportSource: "preact",
  logLevel: "warning",
};

/** A banner with the licence texts of the bundled packages, which require it. */
async function licences() {
  const texts = bundledPackages.map(async (name) => {
    const text = await readFile(new URL(`node_modules/${name}/LICENSE`, import.meta.url), "utf8");
    return `${name}: ${text.trim()}`;
  });
  return `/*! ${(await Promise.all(texts)).join("\n\n").replaceAll("*/", "* /")}\n*/`;
}

async function buildAssets() {
  const result = await build({
    ...commonOptions,
    entryPoints: { console: "src/main.tsx" },
    outdir: "out",
    write: false,
    minify: true,
    format: "esm",
    charset: "utf8",
    banner: { js: await licences() },
    absWorkingDir: new URL(".", import.meta.url).pathname,
  });
  const files = new Map(result.outputFiles.map((file) => [file.path.replace(/^.*\//, ""), Buffer.from(file.contents)]));
  for (const name of ["index.html", "icon.svg"])
    files.set(name, await readFile(new URL(`src/${name}`, import.meta.url)));
  const digest = createHash("sha256");
  for (const name of [...files.keys()].sort()) digest.update(name).update(files.get(name));
  files.set("etag", Buffer.from(`"${digest.digest("hex").slice(0, 32)}"`));
  return files;
}

if (argv.includes("--tests")) {
  await build({
    ...commonOptions,
    entryPoints: ["tests/all.ts"],
    outfile: "build/tests.js",
    platform: "node",
    format: "esm",
  });
} else {
  const files = await buildAssets();
  for (const [name, bytes] of files) {
    const path = new URL(name, dist);
    if (!argv.includes("--check")) {
      await writeFile(path, bytes);
    } else if (!bytes.equals(await readFile(path).catch(() => Buffer.alloc(0)))) {
      console.error(`console/dist/${name} is out of date: run tools/console and commit the result`);
      exit(1);
    }
  }
  const size = [...files.values()].reduce((sum, bytes) => sum + bytes.length, 0);
  console.log(`console/dist: ${files.size} files, ${Math.ceil(size / 1024)} KiB`);
}
