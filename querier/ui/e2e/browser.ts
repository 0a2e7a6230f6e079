// What all browser tests check and use. NARTHEX_SCREENSHOTS=DIR saves each audited page in both themes.

import AxeBuilder from "@axe-core/playwright";
import { test as base, expect, type Page } from "@playwright/test";

/** Fails a test on any console error, dialog or request to another host, unless `expectedErrors` matches it. */
export const test = base.extend<{ expectedErrors: RegExp[] }>({
  expectedErrors: [
    async ({ page }, use) => {
      const [errors, expected]: [string[], RegExp[]] = [[], []];
      page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
      page.on("pageerror", (error) => errors.push(String(error)));
      page.on("dialog", (dialog) => errors.push(`dialog: ${dialog.message()}`));
      page.on("request", (request) => new URL(request.url()).hostname !== "127.0.0.1" && errors.push(request.url()));
      await use(expected);
      expect(errors.filter((error) => !expected.some((pattern) => pattern.test(error)))).toEqual([]);
    },
    { auto: true },
  ],
});

/** Checks the loaded page in both themes, and on a phone. */
export async function audit(page: Page, name: string) {
  await expect(page.locator(".loading:visible")).toHaveCount(0);
  const screenshot = async (suffix: string) => {
    const dir = process.env.NARTHEX_SCREENSHOTS;
    if (dir) await page.screenshot({ path: `${dir}/${name}-${suffix}.png`, fullPage: suffix !== "dark" });
  };
  for (const theme of ["dark", "light"]) {
    // An open dialog covers the button.
    await page.getByLabel(`Switch to the ${theme} theme`).dispatchEvent("click");
    const axe = new AxeBuilder({ page }).setLegacyMode();
    const { violations } = await (theme === "dark" ? axe.withRules("color-contrast") : axe).analyze();
    const serious = violations.filter(({ impact }) => impact === "serious" || impact === "critical");
    expect(serious.map(({ id, nodes }) => `${id}: ${nodes[0]?.html}`)).toEqual([]);
    await screenshot(theme);
  }
  // An empty editor has a spacer image without a source.
  await expect(page.locator("main img:not(.cm-widgetBuffer), main img[src]")).toHaveCount(0);
  await expect(page.locator("main")).not.toContainText(/`|undefined|\[object/);
  await page.setViewportSize({ width: 390, height: 800 });
  await expect.poll(() => page.evaluate(() => document.documentElement.scrollWidth)).toBeLessThanOrEqual(390);
  await screenshot("phone");
  await page.setViewportSize({ width: 1280, height: 800 });
}

export async function drag(page: Page, selector: string) {
  const box = await page.locator(selector).boundingBox();
  if (!box) throw new Error(`${selector} is not visible`);
  await page.mouse.move(box.x + box.width * 0.5, box.y + 50);
  await page.mouse.down();
  await page.mouse.move(box.x + box.width * 0.75, box.y + 50, { steps: 3 });
  await page.mouse.up();
}

export const row = (page: Page, text: string | RegExp) => page.locator("tbody").filter({ hasText: text });

export const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true });
export const region = (page: Page, name: string) => page.getByRole("region", { name, exact: true });
export const stat = (page: Page, label: string) => page.locator(".stat").filter({ hasText: label });
