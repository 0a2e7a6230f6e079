// Independent tests on a ring and on a querier over two sidecars, which hold the same scrapes.

import { readFileSync } from "node:fs";
import { expect, type Page } from "@playwright/test";
import { MARKUP } from "./application";
import { audit, button, region, row, stat, test } from "./browser";
import { Cluster, LIMITED, OPERATOR, READER } from "./cluster";

let cluster: Cluster;
const urls = { ring: "", sidecars: "" };

test.beforeAll(async () => {
  cluster = new Cluster();
  await cluster.startRing("--rule.enable-api", ...(await cluster.startAlertmanagers()));
  await cluster.loadRules();
  await cluster.startPrometheus(["a", "b"]);
  urls.ring = `${cluster.ring[0]?.url}`;
  urls.sidecars = `${(await cluster.startQuerier()).url}/monitoring`;
  const text = async (response: Promise<Response>) => (await response).text();
  const scraped = "api/v1/query?dedup=false&query=count(count_over_time(up[1m])>2)";
  const patiently = { timeout: 60_000, intervals: [300] };
  await expect.poll(() => text(cluster.call(scraped)), patiently).toContain('"3"');
  await expect.poll(() => text(fetch(`${urls.sidecars}/${scraped}`)), patiently).toContain('"6"');
  await expect.poll(() => text(cluster.call("api/v1/metadata"))).toContain("disk_used_bytes");
});
test.afterAll(() => cluster.stop());

async function visit(page: Page, url: string, token = OPERATOR) {
  if (url.startsWith(urls.ring))
    await page.addInitScript((token) => sessionStorage.setItem("narthex.token", token), token);
  await page.goto(url);
}

const panels = (...all: Record<string, string>[]) =>
  new URLSearchParams(
    all.flatMap((panel, index) => Object.entries(panel).map(([name, value]) => [`g${index}.${name}`, value])),
  );

const editor = (page: Page) => page.getByRole("textbox", { name: "PromQL expression" });

/** The parameters of the next range query. */
async function sent(page: Page, action: () => Promise<unknown>) {
  const [request] = await Promise.all([page.waitForRequest("**/query_range"), action()]);
  return Object.fromEntries(
    [...new URLSearchParams(request.postData() ?? "")].map(([name, text]) => [name, Number(text)]),
  );
}

for (const setup of ["ring", "sidecars"] as const) {
  test.describe(setup, () => {
    const open = (page: Page, path: string) => visit(page, `${urls[setup]}/${path}`);

    test("every page opens, and together they load less than 300 kB", async ({ page }) => {
      const pages = {
        Overview: "Query latency",
        Query: "Enter an expression",
        Senders: setup === "ring" ? "Prometheus/" : "Senders",
        Tenants: "Cardinality of default-tenant",
        Usage: "node_cpu_seconds_total",
        Cluster: `${(setup === "ring" ? cluster.ring : cluster.sidecars)[1]?.grpc}`,
        Blocks: "Timeline",
        Rules: "NodeExporterSeen",
        ...(setup === "ring" && { Deletions: "Delete series of default-tenant" }),
      };
      await open(page, "");
      const links = page.getByRole("navigation").getByRole("link");
      await expect(links).toHaveText(Object.keys(pages));
      for (const [name, text] of Object.entries(pages)) {
        await links.filter({ hasText: name }).press("Enter");
        await expect(page).toHaveTitle(`${name} · Narthex`);
        await expect(page.locator("main")).toContainText(text);
        await expect(page.locator(".loading:visible, [role=alert], main img[src]")).toHaveCount(0);
      }
      const transferred = await page.evaluate(() =>
        (performance.getEntries() as PerformanceResourceTiming[])
          .filter(({ name }) => !name.includes("/api/"))
          .reduce((sum, entry) => sum + (entry.transferSize ?? 0), 0),
      );
      expect(transferred).toBeGreaterThan(100_000);
      expect(transferred).toBeLessThan(300_000);
    });

    test("the time picker steps through time in both zones, and the legend sums up", async ({ page }) => {
      const noon = Date.UTC(2024, 2, 1, 12) / 1000;
      const expr = `abs(vector(time() - ${noon - 600})) / 60`;
      await open(page, `query?${panels({ expr, tab: "graph", end_input: "2024-03-01 12:00:00" })}`);
      await expect(region(page, "Legend").getByRole("cell")).toHaveText(["{}", "10", "0", "50"]);
      expect(await sent(page, () => button(page, "Longer").click())).toMatchObject({ start: noon - 7200, end: noon });
      expect(await sent(page, () => button(page, "Earlier").click())).toMatchObject({ end: noon - 3600 });
      await button(page, "UTC").click();
      const end = page.getByRole("textbox", { name: "End" });
      await expect(end).toHaveValue("2024-03-01 16:30:00");
      await end.fill("2024-03-01 17:30");
      expect(await sent(page, () => end.press("Enter"))).toMatchObject({ end: noon });
      expect(page.url()).toContain("end_input=2024-03-01+12%3A00%3A00");
      await end.fill("2024-02-30");
      await end.press("Enter");
      await expect(page.getByRole("alert")).toContainText("is not a time");
    });

    test("auto-refresh moves the range, and panels keep their unsent text", async ({ page }) => {
      const first = await sent(page, () => open(page, `query?${panels({ expr: "up", tab: "graph", refresh: "1s" })}`));
      expect((await sent(page, async () => {})).end).toBeGreaterThan(Number(first.end));
      await page.getByLabel("Refresh").selectOption("off");
      await button(page, "Add a query").click();
      await editor(page).nth(1).fill("1 + 2");
      await button(page, "Remove").first().click();
      await expect(editor(page)).toHaveText(["1 + 2"]);
    });

    test("the explorer, formatting, history and CSV", async ({ page }) => {
      await open(page, "#/query");
      await button(page, "Metrics").click();
      await page.getByLabel("Search names and help texts").fill("volumes");
      await expect(region(page, "Metrics").locator("tbody")).toHaveText([
        `disk_used_bytesgaugeLabelsSpace that volumes take. ${MARKUP}`,
      ]);
      await audit(page, `${setup}-explorer`);
      await button(page, "disk_used_bytes").click();
      await expect(row(page, MARKUP)).toContainText("20.5 GiB22000000000");
      await editor(page).fill("sum(disk_used_bytes)by(volume)");
      await button(page, "Format").click();
      await expect(editor(page)).toHaveText("sum by (volume) (disk_used_bytes)");
      await button(page, "Run").click();
      await expect(row(page, MARKUP)).toContainText(/^\{volume=/);
      const [download] = await Promise.all([page.waitForEvent("download"), button(page, "Download CSV").click()]);
      const csv = readFileSync(await download.path(), "utf8").replace(/\d{4}-[\d\-T:.]+Z/g, "TIME");
      expect(csv.trim().split("\r\n").sort()).toEqual([
        `"'=1+1, ""quoted""",TIME,11000000000`,
        `${MARKUP},TIME,22000000000`,
        "volume,timestamp,value",
      ]);
      await page.reload();
      await button(page, "History").click();
      await expect(region(page, "Earlier queries").getByRole("button")).toHaveText([/^sum by/, "disk_used_bytes"]);
      await button(page, "disk_used_bytes").click();
      await expect(row(page, MARKUP)).toContainText(/^disk_used_bytes/);
    });

    test("units follow the expression", async ({ page }) => {
      const cases = Object.entries({
        "sum(disk_used_bytes)": /^30.7 GiB$/,
        "sum(disk_used_bytes) * 8": /^264G$/,
        "count(disk_used_bytes)": /^2$/,
        "min(disk_used_bytes) / max(disk_used_bytes)": /^0.5$/,
        "irate(sent_bytes_total[1m])": /B\/s$/,
        "rate(wait_seconds_sum[1m]) / rate(wait_seconds_count[1m])": /^250 ms$/,
        "histogram_quantile(1, sum by (le) (rate(wait_seconds_bucket[1m])))": /^500 ms$/,
      });
      await open(page, `query?${panels(...cases.map(([expr]) => ({ expr, tab: "graph", range_input: "10s" })))}`);
      await expect(page.locator(".legend td:nth-child(2)")).toHaveText(cases.map(([, last]) => last));
    });

    test("stacked graphs, exemplars, native histograms and the plan", async ({ page }) => {
      const graph = { tab: "graph", range_input: "1m" };
      const all = panels(
        { ...graph, expr: "disk_used_bytes", display_mode: "stacked" },
        { ...graph, expr: "histogram_quantile(0.9, wait_seconds_bucket)", show_exemplars: "1" },
        { expr: "call_seconds" },
        { expr: `sum(disk_used_bytes{volume="${MARKUP}"})`, tab: "explain" },
      );
      await open(page, `query?${all}`);
      const area = page.getByRole("img", { name: "Stacked graph of 2 series" }).locator(".u-over");
      const { width = 0, height = 0 } = (await area.boundingBox()) ?? {};
      // The smaller series is the upper one only if they are stacked.
      for (const [share, value] of [
        [0.2, "10.24 GiB"],
        [0.9, "20.49 GiB"],
      ] as const) {
        await area.hover({ position: { x: width - 2, y: height * share } });
        await expect(page.locator(".tooltip")).toContainText(value);
      }
      await expect(region(page, "Exemplars").locator("tbody").first()).toContainText(/trace_id="<img.*250 ms$/);
      await expect(row(page, "call_seconds")).toContainText(
        "count 10, sum 6.52 buckets(250 ms, 500 ms]3(500 ms, 1 s]7",
      );
      await expect(page.getByRole("list", { name: "Phases" })).toContainText(/Planning and reading[\d.]+ .?s/);
      await expect(page.locator(".entry")).toContainText(/<img.*Plan: \w/);
      await expect(page.locator(".entry")).toContainText(
        `${(setup === "ring" ? cluster.ring : cluster.sidecars)[1]?.grpc}`,
      );
      await audit(page, `${setup}-query`);
    });

    test("a heatmap has room for long bucket bounds", async ({ page }) => {
      const expr = 'label_replace(vector(1), "le", "0.00000123", "", "")';
      await open(page, `query?${panels({ expr, tab: "graph", display_mode: "heatmap" })}`);
      const hasInk = (width: number) =>
        page
          .locator("canvas")
          .evaluate(
            (canvas: HTMLCanvasElement, width) =>
              canvas.getContext("2d")?.getImageData(0, 0, width, canvas.height).data.some(Boolean),
            width,
          );
      await expect.poll(() => hasInk(20)).toBe(true);
      expect(await hasInk(3)).toBe(false);
    });

    test("usage drills down to a value, and advises on what nobody reads", async ({ page }) => {
      const copies = setup === "ring" ? 1 : 2;
      await open(page, "#/usage");
      await page.getByLabel("Filter by name").fill("forgotten");
      await page.getByRole("link", { name: "forgotten" }).click();
      await expect(row(page, "owner")).toHaveText("owner2+2");
      await page.getByRole("link", { name: "owner" }).click();
      await expect(row(page, MARKUP)).toHaveText(`${MARKUP}${2 * copies}+${2 * copies}`);
      await audit(page, `${setup}-usage-values`);
      await page.getByRole("link", { name: MARKUP }).click();
      await expect(row(page, /^id/)).toHaveText("id2+2");
      await page.getByRole("link", { name: "id", exact: true }).click();
      await expect(region(page, "Values of id").getByRole("link")).toHaveText(["2", "3"]);
      await page.getByRole("link", { name: "default-tenant" }).click();
      await page.getByLabel("Filter by name").fill("up");
      await expect(row(page, /^up\d/)).toContainText(/by a (query|rule)/);
      await button(page, "unread").click();
      await expect(row(page, /^up\d/)).toHaveCount(0);
      await page.getByLabel("Filter by name").fill("forgotten");
      if (setup === "sidecars") {
        // A Prometheus can also be queried directly, so nothing is known to be unread.
        await expect(page.getByText(/reads through node .* are unknown/)).toHaveCount(2);
        await expect(stat(page, "Unread series")).toContainText("Unknown");
        return;
      }
      await expect(row(page, "forgotten")).toContainText("unread");
      await button(page, "advice").click();
      await page.getByLabel("After observing for").selectOption("any time");
      await button(page, "Copy").click();
      await expect(button(page, "Copied")).toBeVisible();
      expect(await page.evaluate(() => navigator.clipboard.readText())).toMatch(/(?=.*forgotten).*drop/s);
      await audit(page, `${setup}-usage-advice`);
      await page.getByLabel("Filter by name").clear();
      await open(page, "#/usage?tab=teams&by=owner");
      await expect(region(page, "Teams")).toContainText(MARKUP);
    });

    test("alerts are grouped and filtered, and only web addresses are links", async ({ page }) => {
      await open(page, "alerts");
      await expect(page.getByRole("heading", { name: "node" })).toBeVisible();
      const summaries = page.locator(".rule summary");
      await expect(summaries.filter({ hasText: "NodeExporterSeen" })).toHaveText(/severity="page".*firing \(1\)/);
      await expect(region(page, "Alerts of NodeExporterSeen")).toContainText("javascript:alert(1)");
      await expect(page.locator('main a:not([href^="#/"])')).toHaveAttribute("href", "https://runbooks.invalid/node");
      await button(page, "pending 1").click();
      await expect(summaries).toHaveText([/^SlowToFirefor 1h30m/]);
      await page.getByRole("link", { name: "Graph the expression" }).click();
      await expect(page.getByRole("img", { name: "Graph of 1 series" })).toBeVisible();
    });

    test("the pages of Thanos and Prometheus open their counterparts", async ({ page }) => {
      const pages = {
        stores: "Stores",
        "rules?search=job:up": "job:up:sum",
        blocks: "Timeline (UTC)",
        targets: setup === "ring" ? "Narthex scrapes nothing" : "/native",
      };
      for (const [path, text] of Object.entries(pages)) {
        await open(page, path);
        await expect(page.locator("main")).toContainText(text);
        expect(page.url()).toContain(`${urls[setup]}/#/`);
      }
    });
  });
}

test("a querier over sidecars is healthy, and follows Thanos's link parameters", async ({ page }) => {
  await visit(page, `${urls.sidecars}/`);
  await expect(page.getByText("Narthex is healthy and reads from 2 sources.")).toBeVisible();
  await expect(region(page, "Stores")).toContainText('replica="b"');
  await expect(region(page, "Query latency, p99")).toContainText(/peak [1-9]/);
  await expect(page.locator(".trend")).toHaveText([/^Query latency/, /^Memory[\d.]+ MiBof [\d.]+ .iB/]);
  await audit(page, "overview-sidecars");
  const [expr, store_matches] = ["count(up)", JSON.stringify([{ name: cluster.sidecars[0]?.grpc }])];
  await visit(
    page,
    `${urls.sidecars}/graph?${panels({ expr, deduplicate: "1", store_matches: "[]", tenant: "" }, { expr, deduplicate: "0" }, { expr, deduplicate: "0", store_matches })}`,
  );
  await expect(page.locator("td.numeric")).toHaveText(["3", "6", "3"]);
});

test("links name tenants, and /query still serves Influx clients", async ({ page }) => {
  for (const [value, tenant] of ["one", "two"].entries()) await cluster.push(tenant, "test", [`own ${value + 1}`]);
  await visit(page, `${urls.ring}/query?${panels({ expr: "own", tenant: "two" })}`);
  await expect(page.getByLabel("Tenant")).toHaveValue("two");
  await expect(page.locator("td.numeric")).toHaveText(["2"]);
  await visit(page, `${urls.ring}/graph?${panels({ expr: "own", tenant: "one" }, { expr: "own", tenant: "two" })}`);
  await expect(page.locator("td.numeric")).toHaveText(["1", "2"]);
  const [path, headers] = ["query?q=SHOW+DATABASES", { Accept: "text/html, */*" }];
  expect(await (await cluster.call(path, undefined, headers)).json()).toHaveProperty("results");
  expect((await fetch(`${urls.ring}/${path}`, { headers })).status).toBe(401);
});

test("Alertmanagers show their errors to the tenant, and Grafana can detect the rules API", async ({ page }) => {
  await visit(page, `${urls.ring}/alerts`);
  await page.getByRole("link", { name: "See the errors" }).click();
  await expect(row(page, `500 Internal Server Error: ${MARKUP}`).first()).toContainText(/^error/);
  await expect(row(page, /^ok/).first()).toContainText("/api/v2/alerts");
  await audit(page, "alertmanagers");
  await visit(page, `${urls.ring}/#/rules?tab=alertmanagers&tenant=acme`);
  await expect(page.locator("tbody")).toHaveText(Array(6).fill(/^unused/));
  const path = "api/v1/status/buildinfo";
  expect((await (await cluster.call(path)).json()).data.features).toEqual({ ruler_config_api: "true" });
  expect((await (await fetch(`${urls.sidecars}/${path}`)).json()).data).not.toHaveProperty("features");
  // Grafana then asks for a group that does not exist, and expects this text.
  expect(await (await cluster.call("config/v1/rules/test/test")).text()).toContain("no rule groups found");
});

test("a contained explosion leads to its label and its growth", async ({ page }) => {
  const push = (length: number, line: (id: number) => string) =>
    cluster.push(
      "growing",
      "shop",
      Array.from({ length }, (_, id) => line(id)),
    );
  await push(7, (id) => `logins{user="${id}"} 1 ${Date.now() - 3_660_000}`);
  await push(100, (id) => `steady_${"abcde"[id % 5]}{id="${id}"} 1`);
  let accepted = 0;
  while (accepted < 500 && (await push(20, (id) => `logins{user="${accepted + id}"} 1`)) === 204) accepted += 20;
  await visit(page, `${urls.ring}/#/tenants`);
  await row(page, "growing").getByRole("link", { name: "Metrics" }).click();
  await expect(region(page, "Contained explosions")).toContainText("loginsusershop");
  await audit(page, "usage");
  await page.getByRole("link", { name: "user", exact: true }).click();
  const series = Number(await stat(page, "last ten minutes").locator("strong").textContent());
  expect(series).toBeGreaterThanOrEqual(accepted);
  await expect(stat(page, "Growth").locator("strong")).toHaveText(`+${series - 7}`);
});

test("a deletion needs a preview and a confirmation, and can be cancelled", async ({ page }) => {
  await cluster.push("acme", "test", [`visits{user="${MARKUP}"} 1`, 'visits{user="bob"} 1']);
  const left = async () => (await (await cluster.call("t/acme/api/v1/query?query=visits")).json()).data.result.length;
  await visit(page, `${urls.ring}/#/deletions?tenant=acme`);
  for (const [selector, affected] of Object.entries({
    visits: "2 samples of 2",
    [`{user="${MARKUP}"}`]: "1 sample of 1",
  })) {
    await page.getByLabel("Selector").fill(selector);
    await expect(button(page, "Delete…")).toBeDisabled();
    await button(page, "Preview").click();
    await expect(page.getByText(`This would delete ${affected} series`)).toBeVisible();
  }
  await button(page, "Delete…").click();
  await page.keyboard.press("Enter");
  await expect(page.getByRole("dialog")).toHaveCount(0);
  expect(await left()).toBe(2);
  await button(page, "Delete…").click();
  await button(page, "Delete").click();
  await expect(row(page, MARKUP)).toContainText(/^pending/);
  expect(await left()).toBe(1);
  await audit(page, "deletions");
  await button(page, "Cancel…").click();
  await button(page, "Restore the samples").click();
  await expect(row(page, MARKUP)).toContainText(/^cancelled/);
  expect(await left()).toBe(2);
});

test("a purge of a time range needs the tenant's name", async ({ page }) => {
  const now = Date.now();
  await cluster.push("purged", "test", [`visits 1 ${now - 60_000}`, `visits 2 ${now}`]);
  await visit(page, `${urls.ring}/#/deletions?tenant=purged`);
  await page.getByLabel("Selector").fill("visits");
  await page.getByLabel("From").fill(new Date(now - 30_000).toISOString());
  await page.getByLabel("Purge at once").check();
  await button(page, "Preview").click();
  await button(page, "Delete…").click();
  await expect(button(page, "Purge")).toBeDisabled();
  await page.getByLabel("Type purged to confirm").fill("purged");
  await audit(page, "deletions-confirm");
  await button(page, "Purge").click();
  await expect(row(page, "visits")).toContainText("purge");
  await expect(button(page, "Cancel…")).toHaveCount(0);
  expect(await (await cluster.call("t/purged/api/v1/query?query=visits")).text()).toContain(',"1"]');

  // Series that are already deleted can be purged, although the preview finds none.
  await page.getByLabel("Selector").fill("deleted_visits");
  await page.getByLabel("Purge at once").check();
  await button(page, "Preview").click();
  await expect(button(page, "Delete…")).toBeEnabled();
});

test("a reader cannot open the deletions, and a phone has a menu", async ({ page }) => {
  await visit(page, `${urls.ring}/#/deletions`, READER);
  await expect(page.locator("main")).toContainText("your credential lacks the role");
  await page.setViewportSize({ width: 390, height: 800 });
  await button(page, "Menu").click();
  await page.getByRole("link", { name: "Senders" }).click();
  await expect(page).toHaveTitle("Senders · Narthex");
  await expect(page.getByRole("navigation")).toBeHidden();
});

test("a credential with a selector sees only its series, and no denied route is called", async ({ page }) => {
  await visit(page, `${urls.ring}/`, LIMITED);
  await expect(page.getByRole("navigation").getByRole("link")).toHaveText(["Query", "Usage"]);
  await expect(page.getByRole("banner")).toContainText('{owner="db"}');
  await button(page, "Metrics").click();
  await expect(page.locator("tbody")).toHaveText([/^forgotten/]);
  await page.getByRole("link", { name: "Labels" }).click();
  await page.getByRole("link", { name: "owner" }).click();
  await expect(page.locator("tbody")).toHaveText(["db1+1"]);
  await page.getByRole("link", { name: "Usage" }).click();
  await expect(page.locator("tbody")).toHaveText([/^forgotten1/]);
});

test("every role has an overview of its own", async ({ page }) => {
  const roles = {
    "serves its Prometheus": cluster.sidecars[0],
    "serves blocks from the bucket": await cluster.start("store", cluster.bucket),
    "compacts the bucket": await cluster.start("compact", "--wait", cluster.bucket),
    "splits and caches queries": await cluster.start(
      "query-frontend",
      `--query-frontend.downstream-url=${urls.sidecars}`,
    ),
    "evaluates rules": await cluster.start("rule", `--query=${urls.sidecars}`),
  };
  for (const [duty, node] of Object.entries(roles)) {
    await page.goto(`${node?.url}/#/overview`);
    await expect(page.locator(".health")).toHaveText(`Narthex is healthy and ${duty}.`);
    await expect(region(page, "Memory")).toContainText("MiB");
  }
});

test("a running query is cancelled after a confirmation", async ({ page }) => {
  await visit(page, `${urls.sidecars}/stores`);
  cluster.replicas[1]?.process.kill("SIGSTOP");
  try {
    const response = fetch(`${urls.sidecars}/api/v1/query?query=node_load5`);
    await button(page, "Cancel…").click();
    await button(page, "Cancel the query").click();
    expect((await response).status).toBe(499);
  } finally {
    cluster.replicas[1]?.process.kill("SIGCONT");
  }
});

test("behind a proxy that sets the tenant, a deletion names that tenant", async ({ page }) => {
  await page.route("**/api/**", (route) =>
    route.continue({ headers: { ...route.request().headers(), "x-scope-orgid": "proxied" } }),
  );
  await visit(page, `${urls.ring}/#/deletions?tenant=acme`);
  await expect(page.getByRole("alert")).toContainText("reach tenant proxied, not acme");
  await expect(button(page, "Preview")).toHaveCount(0);
  await page.getByRole("link", { name: "Continue as proxied" }).click();
  await expect(page.getByRole("heading", { name: "Delete series of proxied" })).toBeVisible();
});

test("a slow query never shows the result of another tenant or expression", async ({ page }) => {
  for (const field of [page.getByLabel("Tenant"), editor(page)]) {
    await page.unrouteAll();
    await visit(page, `${urls.ring}/query?g0.expr=count(up)`);
    await expect(page.locator("td.numeric")).toHaveText("3");
    await page.route("**/v1/query", () => {});
    await field.fill("other");
    await field.press("Enter");
    await expect(page.getByText("Running…")).toBeVisible();
    await expect(page.locator("td")).toHaveCount(0);
  }
});

test("pages report a wrong clock and a server that hangs", async ({ page }) => {
  await page.clock.install({ time: Date.now() - 3 * 3_600_000 });
  for (const [path, before, after] of [
    ["query?g0.expr=1&g0.tab=graph&g0.refresh=5s", "3 h behind the server's", "out of date"],
    ["", "Query latency", "The current state is unknown."],
  ] as const) {
    await page.unrouteAll();
    await visit(page, `${urls.sidecars}/${path}`);
    await expect(page.locator("main")).toContainText(before);
    await page.route("**/api/**", () => {});
    await expect(async () => {
      await page.clock.fastForward(40_000);
      expect(await page.locator("main").textContent()).toContain(after);
    }).toPass();
  }
});

test("a confirmation stays open until its request has ended", async ({ page, expectedErrors }) => {
  expectedErrors.push(/status of 503/);
  await visit(page, `${urls.ring}/#/deletions`);
  await page.getByLabel("Selector").fill("node_load15");
  await button(page, "Preview").click();
  await button(page, "Delete…").click();
  await page.route("**/delete_series", async (route) => {
    await expect(button(page, "Close")).toBeDisabled();
    await page.keyboard.press("Escape");
    await route.fulfill({ status: 503, json: { error: "no bucket" } });
  });
  await button(page, "Delete").click();
  await expect(page.getByRole("dialog").getByRole("alert")).toHaveText("no bucket");
});

test("filters find all states of a firing rule among thousands, and survive the back button", async ({ page }) => {
  const alerts = ["firing", "pending"].map((state) => ({ state, labels: {}, value: "1" }));
  const quiet = { name: "Quiet", query: "up", type: "alerting", state: "inactive", health: "ok", evaluationTime: 0 };
  const groups = Array.from({ length: 300 }, (_, id) => ({
    name: `g${id}`,
    interval: 60,
    rules: Array(10).fill(quiet),
  }));
  groups[299]?.rules.push({ ...quiet, name: "Mixed", state: "firing", health: "err", alerts });
  await page.route("**/v1/rules?*", (route) => route.fulfill({ json: { data: { groups } } }));
  await visit(page, `${urls.sidecars}/alerts`);
  for (const state of ["error 1", "pending 1"]) {
    await button(page, state).click();
    await expect(page.locator(".rule summary")).toHaveText([/^Mixed/]);
  }
  await page.getByLabel("Filter alerts").fill("mix");
  await page.getByRole("link", { name: "Alert history" }).click();
  await expect(editor(page)).toContainText("ALERTS");
  await page.goBack();
  await expect(page.getByLabel("Filter alerts")).toHaveValue("mix");
  await visit(page, `${urls.sidecars}/targets?health=up&pool=native`);
  await expect(page.getByRole("button", { name: /^up/, pressed: true })).toBeVisible();
  await expect(region(page, "Targets")).not.toContainText("/text");
});

test("a query frontend keeps the times of aligned steps, and reports a dead querier", async ({
  page,
  expectedErrors,
}) => {
  const querier = await cluster.start("query", `--endpoint=${cluster.sidecars[0]?.grpc}`);
  const { url } = await cluster.start(
    "query-frontend",
    `--query-frontend.downstream-url=${querier.url}`,
    "--query-range.align-range-with-step",
  );
  await page.goto(
    `${url}/graph?${panels({ expr: "hour()", tab: "graph", range_input: "2h", step_input: "1h", end_input: "2024-03-01 12:50" })}`,
  );
  await page.locator(".u-over").hover();
  await expect(page.locator(".tooltip")).toContainText("11:00:00 UTC 11");
  expectedErrors.push(/status of 50/);
  querier.process.kill("SIGKILL");
  await page.getByRole("link", { name: "Overview" }).click();
  await expect(page.locator(".problems")).toContainText("The downstream querier does not respond.");
});

test("typing replaces a highlighted selection, and a bracket encloses it", async ({ page }) => {
  await visit(page, `${urls.sidecars}/query?g0.expr=count(up)`);
  await editor(page).press("ControlOrMeta+a");
  await page.keyboard.type("(");
  await expect(editor(page)).toHaveText("(count(up))");
  await page.keyboard.type("12");
  await expect(editor(page)).toHaveText("(12)");
});
