// Browser steps for the charts, the pages of services and jobs, and the advice for each kind of deployment.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { KEYS } from "./cluster.mjs";
import { bucketClient, helpersFor } from "./helpers.mjs";

export function operationSteps(page, cluster, { inspect }) {
  const { button, confirm, link, open, text } = helpersFor(page);
  const section = (name) => page.getByRole("region", { name, exact: true });
  const legendShows = (title, pattern) =>
    page.locator(".chart", { hasText: title }).locator(".legend", { hasText: pattern }).waitFor();
  return {
    "the charts have axes, and count S3 requests but not the console's polling": async () => {
      const { s3 } = bucketClient(cluster, "traffic");
      await s3("PUT", "");
      await link("Overview").click();
      await legendShows("Requests", /All 0\/s/);
      await s3("PUT", "/a", {}, Buffer.alloc(1 << 20));
      await legendShows("Throughput", /Received \d+ KiB\/s/);
      await legendShows("Capacity", /Total [\d.]+ [GT]iB/);
      equal(await page.locator(".chart").count(), 4);
      for (const chart of await page.locator(".chart").all()) {
        ok((await chart.locator(".value-tick").count()) >= 3 && (await chart.locator(".time-tick").count()) >= 2);
      }
      equal(await page.getByRole("rowheader", { name: /^(Other|Iam)$/ }).count(), 0);
    },
    "lists metadata replicas and gateways, and reports a replica that hangs": async () => {
      await link("Services").click();
      await section("Gateways").getByRole("cell", { name: "up" }).waitFor();
      deepEqual(await section("Metadata replicas").locator("tbody th").allInnerTexts(), ["meta-1", "meta-2", "meta-3"]);
      await cluster.signal("meta-3", "SIGSTOP");
      await section("Metadata replicas").getByText("not responding").waitFor();
      await text(`${cluster.data}/logs`);
      await inspect(page, "services-degraded");
      await cluster.signal("meta-3", "SIGCONT");
      await section("Metadata replicas").getByRole("rowheader", { name: "meta-3" }).waitFor();
    },
    "pauses repair and starts maintenance, and the overview agrees": async () => {
      await link("Jobs").click();
      await button("Pause repair").click();
      await text("lost shards are not rebuilt");
      await confirm("Pause");
      await button("Start maintenance").click();
      await confirm("Start");
      await text(/Maintenance lasts another (2 hours|1\d\d minutes)/);
      await button("Resume repair").waitFor();
      await inspect(page, "jobs-paused");
      await link("Overview").click();
      await text(/The job repair is paused/);
      await text(/Maintenance lasts another/);
      await page.locator(".stats > div", { hasText: "Repair" }).getByText("Paused").waitFor();
      equal(await page.getByText(/Nothing to rebuild|All 14 nodes are up/).count(), 0);
      await link("Jobs").click();
      await button("Resume repair").click();
      await button("End maintenance").click();
      await button("Pause repair").waitFor();
      await text("No maintenance is in progress.");
    },
    "shows shares, broken links, wrong clocks, slow disks and a stalled repair": async () => {
      await cluster.admin("quota", "set", "--user", KEYS.access, "--weight", "3", "--bytes-per-second", "2GiB");
      // These faults need several hosts, or minutes, so they are mocked.
      await page.route("**/v1/cluster", async (route) => {
        const json = await (await route.fetch()).json();
        json.broken_links.push({ from: 'gateway "<b>a"', to: "node n3" });
        json.wrong_clocks.push({ process: "node n2", offset_ms: -7_200_000 });
        json.slow_disks.push({ node: 4, target: 4, operation: "flush", seconds: 0.375, median_seconds: 0.002 });
        Object.assign(json.repair, { state: "stalled", shards_left: 12 });
        await route.fulfill({ json });
      });
      await link("Services").click();
      await section("Shares").getByRole("row", { name: "3 2.0 GiB/s unlimited" }).waitFor();
      await section("Links and clocks").getByRole("row", { name: '"<b>a" cannot reach node n3' }).waitFor();
      await text("clock is 2 hours behind");
      await open("host?id=4");
      await text("A flush takes 375 ms, and 2.0 ms on the median disk.");
      await link("Overview").click();
      await text("No progress");
      await page.unrouteAll({ behavior: "ignoreErrors" });
      await cluster.admin("quota", "remove", "--user", KEYS.access);
    },
    "without a majority of the replicas, the overview says which run, and is not healthy": async () => {
      await link("Overview").click();
      await page.locator(".health").waitFor();
      for (const name of ["meta-2", "meta-3"]) await cluster.signal(name, "SIGSTOP");
      await text(/no majority .* replica 1 at .* is running, but none responds at/);
      equal(await page.locator(".health").count(), 0);
      for (const name of ["meta-2", "meta-3"]) await cluster.signal(name, "SIGCONT");
      await page.locator(".health").waitFor();
    },
    "takes a backup of the metadata": async () => {
      await open("services");
      await button("Back up now").waitFor();
      const rows = section("Metadata backups").locator("tbody tr");
      const count = await rows.count();
      await button("Back up now").click();
      await text("Backup complete.");
      await rows.nth(count).waitFor();
    },
    "the overview shows an import's progress and remaining time": async () => {
      // The test's cluster has no source to import from, so the import is mocked.
      const progress = {
        bucket: "photos",
        source: "old/<b>photos",
        state: "copying",
        versions_done: 12,
        bytes_done: 4096,
        bytes_total: 10240,
        percent: 40,
        bytes_per_second: 100,
        seconds_left: 60,
      };
      await page.route("**/v1/cluster", async (route) => {
        const json = await (await route.fetch()).json();
        await route.fulfill({ json: { ...json, imports: [progress] } });
      });
      await link("Overview").click();
      await text("12 versions from old/<b>photos");
      await text(/^\d.* left$/);
      equal(await page.getByRole("progressbar", { name: "Import into photos" }).getAttribute("value"), "40");
      Object.assign(progress, { state: "interrupted", seconds_left: null });
      await text("Interrupted");
      await page.unrouteAll({ behavior: "ignoreErrors" });
    },
    "the advice fits clusters on hosts and on Kubernetes": async () => {
      // The test's cluster is a local one, so these deployments and the failed disk are mocked.
      await page.route("**/v1/cluster", async (route) => {
        const json = await (await route.fetch()).json();
        Object.assign(json.nodes[2].targets[0], {
          healthy: false,
          folder: "/mnt/disk-1/tenfour",
          why: "a flush failed",
        });
        await route.fulfill({ json });
      });
      const adviceFor = async (deployment) => {
        await page.route("**/v1/deployment", (route) => route.fulfill({ json: deployment }));
        await open("hosts");
        await page.getByText("Add a host").click();
        await page.locator(".more li").first().waitFor();
        const addHost = await page.locator(".more").innerText();
        await link("Node 3").click();
        await page.locator(".guide .command").first().waitFor();
        return addHost + (await page.locator(".guide").innerText());
      };
      const onHosts = await adviceFor({ kind: "shared-file", file: "/etc/tenfour/cluster.toml" });
      match(onHosts, /tenfour join 127\.[\d.]+:\d+ --token TOKEN --start/);
      match(onHosts, /install -d .* \/mnt\/disk-1\/tenfour/);
      ok(onHosts.includes("/etc/tenfour/cluster.toml") && !onHosts.includes("node.toml"));
      await inspect(page, "host-failed-disk");
      const onKubernetes = await adviceFor({ kind: "kubernetes", pod: "s3-gateway-1" });
      match(onKubernetes, /helm upgrade.*kubectl delete pvc disk-1-s3-node-3 /s);
      await page.unrouteAll({ behavior: "ignoreErrors" });
    },
  };
}
