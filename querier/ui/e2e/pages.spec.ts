// One story on one cluster: the tests run in order.

import { expect, type Page } from "@playwright/test";
import { MARKUP } from "./application";
import { audit, drag, region, row, stat, test } from "./browser";
import { Cluster, OPERATOR, READER } from "./cluster";

let cluster: Cluster;

test.describe.configure({ mode: "serial" });
test.beforeAll(() => {
  cluster = new Cluster();
  return cluster.startRing();
});
test.afterAll(() => cluster.stop());

async function open(page: Page, path: string, token = OPERATOR) {
  await page.addInitScript((token) => sessionStorage.setItem("narthex.token", token), token);
  await page.goto(`${cluster.ring[0]?.url}/${path}`);
}

test("browsers get the UI and a sign-in form, other clients what they always got", async ({ page, expectedErrors }) => {
  expect(await (await cluster.call("")).text()).toContain("remote_write:");
  expect((await fetch(`${cluster.ring[0]?.url}/`)).status).toBe(401);
  expectedErrors.push(/status of 401/);
  const response = await page.goto(`${cluster.ring[0]?.url}/`);
  expect(response?.headers()["content-security-policy"]).toMatch(/^default-src 'none'; script-src 'self';/);
  await page.getByLabel("Token").fill(OPERATOR);
  await page.keyboard.press("Enter");
  await expect(page.getByRole("button", { name: "Sign out" })).toBeVisible();
});

test("the overview shows how to send, and changes with the first sample", async ({ page }) => {
  await open(page, "");
  await expect(page.getByText("waiting for samples")).toBeVisible();
  await expect(page.locator("pre")).toContainText(`${cluster.ring[0]?.url}/api/v1/write`);
  await expect(page.getByText("None yet")).toBeVisible();
  await audit(page, "overview-empty");
  await cluster.startPrometheus();
  await expect(row(page, "Prometheus/")).toBeVisible({ timeout: 60_000 });
  await expect(page.getByText("Narthex is healthy")).toBeVisible();
  await expect(page.getByText("3 of 3 nodes up")).toBeVisible();
});

test("the overview lists the condition of a shipped alert once, while it holds", async ({ page }) => {
  await open(page, "");
  cluster.setLimitsValid(false);
  const problem = page.getByRole("link", { name: /^Each of the nodes .* runs on an outdated configuration: limits\./ });
  await expect(problem).toBeVisible();
  cluster.setLimitsValid(true);
  await expect(page.getByText("Narthex is healthy")).toBeVisible();
});

test("the editor completes and marks errors, and the first load is small", async ({ page, expectedErrors }) => {
  await open(page, "#/query");
  const editor = page.getByRole("textbox", { name: "PromQL expression" });
  await editor.click();
  const transferred = await page.evaluate(() =>
    performance.getEntries().reduce((sum, entry) => sum + ((entry as PerformanceResourceTiming).transferSize ?? 0), 0),
  );
  console.log(`first load of the largest page: ${transferred} bytes`);
  expect(transferred).toBeGreaterThan(100_000);
  expect(transferred).toBeLessThan(300_000);
  await page.keyboard.type("node_load1");
  await page.getByRole("option", { name: /^node_load15/ }).click();
  await page.keyboard.press("Enter");
  await expect(row(page, 'node_load15{cluster="test"')).toBeVisible();
  await expect(page.getByText(/Time per source .*head: /)).toBeVisible();
  expect(page.url()).toContain("g0.expr=node_load15");
  await audit(page, "query-table");
  expectedErrors.push(/status of 400/);
  await editor.fill("rate(up)");
  await expect(page.locator(".cm-lintRange-error")).toBeVisible();
  await page.getByRole("button", { name: "Run" }).click();
  await expect(page.getByRole("alert")).toContainText("expected type range vector");
  await editor.fill("sum by (service.name) (increase(http.requests[5m] anchored)) bitand 1 + rate(down)");
  await expect(page.locator(".cm-lintRange-error")).toHaveText(["down"]);
});

test("Prometheus's links open, and graphs of a thousand series zoom", async ({ page }) => {
  const [now, lines] = [Date.now(), [] as string[]];
  for (let minute = 60; minute >= 0; minute--) {
    const at = now - minute * 60_000;
    for (let id = 0; id < 1000 && minute % 4 === 0; id++) {
      lines.push(
        `queue_length{id="${id}",shard="${id % 6}"} ${20 + (id % 6) * 9 + 8 * Math.sin(minute / 7 + (id % 6))} ${at}`,
      );
    }
    for (const [index, le] of ["0.05", "0.1", "0.25", "0.5", "1", "2.5", "+Inf"].entries()) {
      lines.push(`latency_bucket{le="${le}"} ${100 / (1 + Math.exp(3 + 1.5 * Math.sin(minute / 9) - index))} ${at}`);
    }
  }
  expect(await cluster.push("acme", "batch-job/1.0", [...lines, `odd{text="${MARKUP}"} 1`])).toBe(204);
  await open(page, "graph?tenant=acme&g0.expr=avg+by+(shard)+(queue_length)&g0.tab=0&g1.expr=odd&g1.tab=1");
  await expect(page.getByRole("img", { name: "Graph of 6 series" })).toBeVisible();
  await expect(row(page, MARKUP)).toBeVisible();
  await page.getByRole("button", { name: "Remove" }).last().click();
  await audit(page, "query-graph");

  await page.goto(`${cluster.ring[0]?.url}/#/query?tenant=acme&g0.expr=queue_length&g0.tab=graph`);
  await expect(page.getByRole("img", { name: "Graph of 1,000 series" })).toBeVisible();
  await page.locator(".u-over").hover();
  await expect(page.locator(".tooltip")).toContainText("queue_length{id=");
  await drag(page, ".u-over");
  await expect(page.getByLabel("Range")).toHaveValue(/^[89]\d\ds$/);
  await page.getByLabel("Filter series").fill('id="99');
  await expect(page.getByRole("img", { name: "Graph of 11 series" })).toBeVisible();

  await page.goto(`${cluster.ring[0]?.url}/#/query?tenant=acme&g0.expr=latency_bucket&g0.tab=heatmap`);
  await expect(page.getByRole("img", { name: "Heatmap of 7 buckets" })).toBeVisible();
  await audit(page, "query-heatmap");
  const request = page.waitForRequest((request) => /dedup=false.*partial_response=0/.test(request.postData() ?? ""));
  await page.getByLabel("Dedup").selectOption("off");
  await page.getByLabel("Partial response").selectOption("fail");
  await request;
});

test("a rejected sender is shown with an example and a fix, from any node", async ({ page }) => {
  expect(await cluster.push("acme", MARKUP, [`early{text="${MARKUP}"} 1 ${Date.now() + 86_400_000}`])).toBe(400);
  await open(page, "");
  await page.getByRole("link", { name: /rejected: too_far_in_future/ }).click();
  for (const text of [MARKUP, "early", "--write.future-max", "acme", "Prometheus text"]) {
    await expect(row(page, "too_far_in_future")).toContainText(text);
  }
  await expect(row(page, "Prometheus/")).toHaveCount(0);
  await open(page, "#/senders");
  await expect(row(page, "Prometheus/")).toContainText(/sending.*127\.0\.0\.1.*Remote write 1\.0/);
  await audit(page, "senders");
});

test("tenants show usage against limits, and cardinality", async ({ page }) => {
  await open(page, "#/tenants");
  await expect(row(page, "acme")).toContainText("1,008 of 5,000");
  await page.getByRole("link", { name: "acme" }).click();
  await expect(page.getByRole("region", { name: "Largest metrics" })).toContainText("queue_length1,000");
  await audit(page, "tenants");
});

test("rules and alerts render as text; targets work behind a prefix", async ({ page }) => {
  await cluster.loadRules();
  await open(page, "#/rules");
  await expect(region(page, "Alerts of NodeExporterSeen")).toContainText(MARKUP);
  await audit(page, "alerts");
  await page.getByRole("button", { name: "rules", exact: true }).click();
  await expect(page.locator(".rule", { hasText: "job:up:sum" })).toContainText("sum by (job) (up)");
  await audit(page, "rules");
  await page.goto(`${(await cluster.startQuerier()).url}/monitoring/#/rules?tab=targets`);
  await expect(row(page, "/metrics")).toContainText(/^upnode/);
  await audit(page, "targets");
});

test("blocks show on a timeline with deletions, also ten thousand of them", async ({ page }) => {
  for (const node of [0, 1, 2]) expect((await cluster.call("api/v1/admin/cut", "", {}, node)).status).toBe(200);
  expect((await cluster.call("api/v1/admin/tsdb/delete_series?match[]=odd", "", { "X-Scope-OrgID": "acme" })).ok).toBe(
    true,
  );
  const cardinality = await (await cluster.call("t/acme/api/v1/status/tsdb")).text();
  expect(cardinality).toMatch(/"numSeries":[1-9]/);
  expect(cardinality).not.toContain("odd");
  const marked = cluster.markBlockForDeletion();
  await page.goto((await cluster.startBucketViewer()).url);
  await expect(page.getByRole("region", { name: "Deletion requests" })).toContainText('{__name__="odd"}');
  await expect(page.getByRole("region", { name: "Blocks" })).toContainText('tenant_id="acme"');
  await expect(region(page, "Blocks")).not.toContainText(marked);
  await page.getByLabel("Show 1 marked for deletion").check();
  await expect(region(page, "Blocks").locator("tbody", { hasText: marked })).toContainText("deletion");
  await audit(page, "blocks");

  const blocks = Array.from({ length: 10_000 }, (_, number) => {
    const [minTime, labels] = [1.7e12 + Math.floor(number / 10) * 7.2e6, { tenant_id: `team-${number % 10}` }];
    const marks = number % 97 ? [] : ["no-compact"];
    return {
      id: `block-${number}`,
      minTime,
      maxTime: minTime + 7.2e6,
      resolution: 0,
      level: 1,
      labels,
      series: 1,
      samples: 1,
      bytes: 1,
      marks,
    };
  });
  await page.route("**/blocks/timeline", (route) =>
    route.fulfill({ json: { data: { blocks, plan: [], deletions: [] } } }),
  );
  await page.reload();
  await expect(page.locator(".stat").first()).toContainText("10,000");
  await drag(page, "canvas");
  await expect(page.locator(".stat").first()).toContainText(/2,5\d\d/);
  await page.locator("canvas").click({ position: { x: 300, y: 54 } });
  await expect(page.getByRole("region", { name: "Blocks" }).locator("tbody")).toHaveCount(1);
  await expect(row(page, "team-0")).toBeVisible();
});

test("a querier shows the ring and the blocks that it reads", async ({ page }) => {
  const { url } = await cluster.start("query", ...cluster.ring.map((node) => `--endpoint=${node.grpc}`));
  await page.goto(url);
  await expect(region(page, "Ring members").locator("tbody")).toHaveText(Array(3).fill(/^active.*zone-.*%/));
  await expect(stat(page, "on Narthex sources")).toContainText(/^Blocks[1-9]/);
  await expect(region(page, "Ingestion")).toContainText(/peak [1-9]/);
  await expect(region(page, "Rejections")).toContainText(/peak 0\.\d/);
  await audit(page, "overview-querier");
  await page.goto(`${url}/blocks`);
  await expect(region(page, "Blocks")).toContainText('tenant_id="acme"');
});

test("a reader sees only its tenant and no actions", async ({ page }) => {
  await open(page, "", READER);
  const names = ["Overview", "Query", "Senders", "Tenants", "Usage", "Cluster", "Rules"];
  await expect(page.getByRole("navigation").getByRole("link")).toHaveText(names);
  await expect(page.locator(".health")).not.toContainText("healthy");
  for (const name of names) {
    await page.getByRole("navigation").getByRole("link", { name }).press("Enter");
    await expect(page).toHaveTitle(`${name} · Narthex`);
    await expect(page.locator(".card").first()).toBeVisible();
    await expect(page.locator(".loading:visible")).toHaveCount(0);
    await expect(page.locator("body")).not.toContainText(/default-tenant|Prometheus\/|NodeExporterSeen|Configuration/);
  }
});

test("the cluster page finds a series and shows a dead node and under-replication", async ({ page }) => {
  await open(page, "#/cluster?tenant=acme");
  await page.getByLabel("Selector").fill('queue_length{id="7"}');
  await page.keyboard.press("Enter");
  const places = page.getByRole("region", { name: "Places that hold the series" });
  for (const node of cluster.ring) await expect(places).toContainText(`local block${node.grpc}`);
  await expect(places).toContainText("bucket");
  await page.getByText("Configuration of this node").click();
  await expect(row(page, "--cluster.zone")).toContainText("zone-a");
  await expect(page.locator("body")).not.toContainText(OPERATOR);
  await page.getByText("Configuration of this node").click();
  const dead = cluster.ring[2];
  dead?.process.kill("SIGKILL");
  // Prometheus keeps writing, and the dead node misses its copies.
  await expect(page.getByText("Some samples are under-replicated:")).toContainText(`member ${dead?.grpc} has not`);
  await expect(row(page, "unreachable")).toContainText(`${dead?.grpc}`);
  await expect(page.getByRole("region", { name: "Stores" })).toContainText(`down${dead?.grpc}`);
  await audit(page, "cluster");
  await page.getByRole("link", { name: "Overview" }).click();
  await expect(page.getByRole("link", { name: `Node ${dead?.grpc} does not respond.` })).toBeVisible();
  await expect(page.getByRole("link", { name: "Some samples are under-replicated." })).toBeVisible();
  await expect(page.getByText("2 of 3 nodes up")).toBeVisible();
  await expect(page.locator(".stat").filter({ hasText: "Last upload" })).toContainText(" ago");
  await expect(page.locator(".problems code").first()).toHaveText("narthex tools ring wait");
  await audit(page, "overview");
  await open(page, "#/query?g0.expr=up&g1.expr=sum(up)&g1.tab=explain");
  await expect(page.getByText(/^Time per source/)).toContainText(`Time per source · ${dead?.grpc}: failed`);
  await expect(row(page, `${dead?.grpc}`).first()).toContainText("failed after");
});
