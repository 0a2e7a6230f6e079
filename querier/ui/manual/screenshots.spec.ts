// Takes the manual's screenshots of a ring with generated samples: `make pictures`.

import { expect, test } from "@playwright/test";
import { Cluster, OPERATOR } from "../e2e/cluster";

const RULES = `groups:
  - name: availability
    interval: 5s
    rules:
      - {record: "job:up:avg", expr: avg by (job) (up)}
      - alert: JobMostlyDown
        expr: job:up:avg < 0.5
        labels: {severity: critical}
        annotations: {summary: "Only {{ $value | humanizePercentage }} of {{ $labels.job }} is up"}`;

/** An hour of a sawtooth for each of three hosts. */
function heapSamples(): string[] {
  return [1, 2, 3].flatMap((host) =>
    Array.from({ length: 240 }, (_, step) => {
      const bytes = (host * 40 + ((step * (host + 1)) % 60) / 2 + 8 * Math.sin(step / 30 + host)) * 2 ** 20;
      return `go_memstats_heap_alloc_bytes{instance="host-${host}"} ${bytes} ${Date.now() - (240 - step) * 15_000}`;
    }),
  );
}

let cluster: Cluster;
test.afterAll(() => cluster.stop());

test("screenshots", async ({ page }) => {
  test.setTimeout(600_000);
  cluster = new Cluster();
  await cluster.startRing("--memory.limit=1GiB");
  await cluster.startPrometheus();
  await page.addInitScript((token) => sessionStorage.setItem("narthex.token", token), OPERATOR);
  const capture = async (name: string, text: string, height: number, parameters = "") => {
    await page.setViewportSize({ width: 1100, height });
    await page.goto(`${cluster.ring[0]?.url}/#/${name}${parameters}`);
    await expect(page.locator("main")).toContainText(text);
    await expect(page.locator(".loading:visible")).toHaveCount(0);
    await page.getByText(/^\/.*rules\.yml/).evaluateAll((paths) => {
      // Leave out the temporary directory.
      for (const path of paths) path.textContent = path.textContent.replace(/.*\//, "");
    });
    await page.screenshot({ path: `../../docs/images/ui-${name}.png` });
  };

  // The graphs of the Overview page gain a point each minute.
  for (let second = 0; second < 240; second++) {
    await cluster.call("api/v1/query?query=up");
    await page.waitForTimeout(1000);
  }
  await capture("overview", "Narthex is healthy", 680);
  await capture("cluster", "zone-c", 560);
  await capture("usage", "node_cpu_seconds_total", 640);
  await cluster.push("default-tenant", "curl", [...heapSamples(), 'up{job="demo"} 0']);
  await capture("query", "host-3", 675, "?g0.expr=go_memstats_heap_alloc_bytes&g0.tab=graph");
  await cluster.push("default-tenant", "curl", [`refunds_total 1 ${Math.floor(Date.now() / 1000)}`]);
  await capture("senders", "refunds_total", 390);
  await cluster.loadRules(RULES);
  await capture("rules", "Only 0% of demo is up", 520);
});
