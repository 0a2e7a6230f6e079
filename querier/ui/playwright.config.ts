import { defineConfig } from "@playwright/test";

export default defineConfig({
  // `npm test` runs the first two, which must stay within a minute and must not depend on an idle machine.
  projects: [
    { name: "unit", testDir: "unit" },
    { name: "core", testDir: "e2e", grep: /@core/ },
    { name: "rest", testDir: "e2e", grepInvert: /@core/ },
  ],
  workers: 1,
  timeout: 120_000,
  expect: { timeout: 30_000 },
  reporter: "list",
  use: {
    viewport: { width: 1280, height: 800 },
    timezoneId: "Asia/Kolkata",
    permissions: ["clipboard-read", "clipboard-write"],
    actionTimeout: 30_000,
    launchOptions: { executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium" },
  },
});
