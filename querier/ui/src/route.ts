// The state of a page is in the fragment, as `#/page?parameters`, so every view has a shareable address.

import { useEffect, useState } from "preact/hooks";

export interface Route {
  page: string;
  params: URLSearchParams;
}

/** The pages of Prometheus and Thanos, and the page and tab that replace each. */
const OLD_PAGES = new Map([
  ["graph", ["query"]],
  ["query", ["query"]],
  ["stores", ["cluster"]],
  ["blocks", ["blocks"]],
  ["alerts", ["rules", "alerts"]],
  ["rules", ["rules", "rules"]],
  ["targets", ["rules", "targets"]],
]);

function followOldLink(): void {
  const [page, tab] = OLD_PAGES.get(location.pathname.split("/").at(-1) ?? "") ?? [];
  if (!page) return;
  const params = new URLSearchParams(location.search);
  if (tab) params.set("tab", tab);
  for (const health of params.getAll("health")) params.append("state", health);
  const search = ["pool", "scrapePool", "search"].flatMap((name) => params.get(name) || []).join(" ");
  if (search) params.set("search", search);
  for (const name of ["health", "pool", "scrapePool"]) params.delete(name);
  // Thanos has a tenant for each panel. One that all panels share becomes the tenant of the page.
  const keys = [...params.keys()].flatMap((key) => /^g\d+\./.exec(key)?.[0].concat("tenant") ?? []);
  const [tenant, ...others] = new Set(keys.map((key) => params.get(key)));
  if (tenant && !others.length && !/\/t\/[^/]+\/\w+$/.test(location.pathname)) {
    for (const key of keys) params.delete(key);
    params.set("tenant", tenant);
  }
  history.replaceState(null, "", `./#/${page}${params.size ? `?${params}` : ""}`);
}

followOldLink();

export function currentRoute(): Route {
  const [, page = "", query = ""] = /^#\/([^?]*)\??(.*)$/s.exec(location.hash) ?? [];
  return { page, params: new URLSearchParams(query) };
}

/** The address of a page. The chosen tenant stays unless `params` names one. */
export function link(page: string, params: Record<string, string> = {}): string {
  const tenant = currentRoute().params.get("tenant") ?? "";
  const entries = Object.entries({ tenant, ...params }).filter(([, value]) => value !== "");
  return `#/${page}${entries.length ? `?${new URLSearchParams(entries)}` : ""}`;
}

/** The address of the current page with other parameters. An empty value removes one. */
export function linkWith(changes: Record<string, string>): string {
  const { page, params } = currentRoute();
  for (const [name, value] of Object.entries(changes)) {
    if (value) params.set(name, value);
    else params.delete(name);
  }
  return `#/${page}${params.size ? `?${params}` : ""}`;
}

export function setParams(changes: Record<string, string>): void {
  location.hash = linkWith(changes);
}

export function useRoute(): Route {
  const [route, setRoute] = useState(currentRoute);
  useEffect(() => {
    const update = () => setRoute(currentRoute());
    addEventListener("hashchange", update);
    // The address may have changed since the first render.
    update();
    return () => removeEventListener("hashchange", update);
  }, []);
  return route;
}
