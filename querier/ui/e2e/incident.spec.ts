// An operator's first clicks on a node whose default tenant is empty.

import { expect } from "@playwright/test";
import { button, test } from "./browser";
import { Cluster } from "./cluster";

let cluster: Cluster;
let url = "";

test.beforeAll(async () => {
  cluster = new Cluster();
  ({ url } = await cluster.startWithRule("small", "{alert: BrokenJoin, expr: m * on () m}"));
  for (const [tenant, ids] of Object.entries({ small: "ab", large: "abc" })) {
    const body = [...ids].map((id) => `m{id="${id}"} 1\n`).join("");
    expect((await fetch(`${url}/t/${tenant}/api/v1/import/prometheus`, { method: "POST", body })).ok).toBe(true);
  }
});
test.afterAll(() => cluster.stop());

test("the UI opens in a tenant with data, and a problem leads to its rule in another", async ({ page }) => {
  await page.goto(url);
  await expect(page).toHaveURL(/tenant=large/);
  await expect(page.locator("#tenants option[value=small]")).toBeAttached();
  await page.locator(".problems").getByRole("link", { name: "BrokenJoin" }).click();
  await expect(page).toHaveURL(/rules\?tenant=small/);
  await expect(page.locator("main")).toContainText("BrokenJoin");
});

test("the preview of a deletion lists series", async ({ page }) => {
  await page.goto(`${url}/#/deletions?tenant=large`);
  await page.getByLabel("Selector").fill('{id=~"c|d"}');
  await button(page, "Preview").click();
  await expect(page.getByRole("cell")).toHaveText(['m{id="c"}']);
});

test("an incomplete query fails, and one click shows the partial result", async ({ page, expectedErrors }) => {
  expectedErrors.push(/status of 503/);
  const [source, other] = [await cluster.start("receive"), await cluster.start("receive")];
  const querier = await cluster.start("query", `--endpoint=${source.grpc}`, `--endpoint=${other.grpc}`);
  source.process.kill("SIGKILL");
  await page.goto(`${querier.url}/#/query?g0.expr=vector(42)%20or%20m&g0.tab=table`);
  await expect(page.getByText("the result may be incomplete")).toBeVisible();
  await expect(page.getByRole("cell", { name: "42" })).toBeHidden();
  await button(page, "Show the partial result").click();
  await expect(page.getByRole("cell", { name: "42" })).toBeVisible();
  await expect(page.getByText("the result may be incomplete")).toBeVisible();
});
