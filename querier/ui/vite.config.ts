import { defineConfig } from "vite";

export default defineConfig({
  // Relative addresses work behind any path prefix.
  base: "./",
  // The content security policy allows nothing inline.
  build: { assetsDir: "ui", assetsInlineLimit: 0, modulePreload: { polyfill: false }, chunkSizeWarningLimit: 600 },
  server: { proxy: { "/api": "http://127.0.0.1:10902" } },
});
