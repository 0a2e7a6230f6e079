import { defineConfig } from "@playwright/test";
import base from "../playwright.config";

export default defineConfig({ ...base, projects: [{ name: "manual" }], use: { ...base.use, timezoneId: "UTC" } });
