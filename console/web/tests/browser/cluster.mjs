// Starts a local cluster and a browser for the end-to-end test.
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { mkdtemp, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import { env, kill } from "node:process";
import { text } from "node:stream/consumers";
import { promisify } from "node:util";
import { chromium } from "playwright-core";

export const KEYS = { access: "CONSOLETEST", secret: "a-secret-only-for-tests" };
const READY_MS = 60_000;

function freePort() {
  return new Promise((resolve, reject) => {
    const server = createServer().on("error", reject);
    server.listen(0, "127.0.0.1", () => {
      const { port } = server.address();
      server.close(() => resolve(port));
    });
  });
}

/** A webhook that records the events that it receives. */
async function startWebhook(configFile) {
  const events = [];
  const server = createServer(async (request, response) => {
    events.push(await text(request));
    response.end();
  }).unref();
  await once(server.listen(0, "127.0.0.1"), "listening");
  await writeFile(configFile, `[[events]]\nname = "audit"\nwebhook = "http://127.0.0.1:${server.address().port}/"\n`);
  return events;
}

/** Resolves once the cluster is ready. The cluster exits with this process, even if that is killed. */
export async function start(program) {
  const directory = await mkdtemp(join(tmpdir(), "tenfour-console-"));
  const [s3, console] = [await freePort(), await freePort()];
  const data = join(directory, "data");
  const listenOptions = ["--s3", `127.0.0.1:${s3}`, "--console-listen", `127.0.0.1:${console}`];
  const eventsFile = join(directory, "events.toml");
  const events = await startWebhook(eventsFile);
  const child = spawn(program, ["up", "--data", data, ...listenOptions, "--events", eventsFile, "--end-with-stdin"], {
    stdio: ["pipe", "pipe", "pipe"],
    env: { ...env, TENFOUR_ACCESS_KEY: KEYS.access, TENFOUR_SECRET_KEY: KEYS.secret },
  });
  let output = "";
  const exited = new Promise((resolve) => child.on("exit", resolve));
  await new Promise((resolve, reject) => {
    const fail = (reason) => reject(new Error(`tenfour up ${reason}:\n${output}`));
    const timer = setTimeout(() => fail("was not ready within a minute"), READY_MS);
    const onOutput = (chunk) => {
      output += chunk;
      if (output.includes("tenfour is up")) resolve(clearTimeout(timer));
    };
    child.stdout.on("data", onOutput);
    child.stderr.on("data", onOutput);
    child.on("error", (error) => fail(error.message));
    child.on("exit", (status) => fail(`exited with status ${status}`));
  }).catch(async (error) => {
    child.stdin.end();
    await rm(directory, { recursive: true, force: true });
    throw error;
  });
  return {
    url: `http://127.0.0.1:${console}`,
    s3: `http://127.0.0.1:${s3}`,
    data,
    events,
    admin: (...words) => promisify(execFile)(program, ["admin", ...words, "--data", data], { timeout: READY_MS }),
    signal: (name, signal) => signalProcess(data, name, signal),
    stop: async () => {
      child.stdin.end();
      await exited;
      await rm(directory, { recursive: true, force: true });
    },
  };
}

/** Signals one of the cluster's processes, identified by its directory name, such as `node-07`. */
async function signalProcess(data, name, signal) {
  for (const id of (await readdir("/proc")).filter((entry) => /^\d+$/.test(entry))) {
    const line = await readFile(`/proc/${id}/cmdline`, "utf8").catch(() => "");
    const args = line.split("\0");
    if (args.some((word) => word.startsWith(`${data}/${name}/`))) return kill(Number(id), signal);
  }
  throw new Error(`the cluster has no process named ${name}`);
}

export async function launchBrowser() {
  const candidates = (env.PATH ?? "")
    .split(delimiter)
    .flatMap((directory) => ["chromium", "google-chrome"].map((name) => join(directory, name)));
  const executablePath = env.CHROMIUM ?? candidates.find(existsSync);
  if (!executablePath) throw new Error("the test needs Chromium; on Debian: sudo apt-get install chromium");
  // Keep the browser from contacting anything but the cluster.
  const offlineFlags = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-quic",
    "--no-first-run",
  ];
  return chromium.launch({ executablePath, args: ["--disable-gpu", ...offlineFlags] });
}
