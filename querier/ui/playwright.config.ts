import { defineConfig } from "@playwright/test";

export default defineConfig({
  projects: [
    { name: "unit", testDir: "unit" },
    { name: "e2e", testDir: "e2e" },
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
