// The state of a page is in the fragment, as `#/page?parameters`, so every view has a shareable address.

import { useEffect, useState } from "preact/hooks";

export interface Route {
  page: string;
  params: URLSearchParams;
}

// Alerts link to Prometheus's `/graph?g0.expr=`.
if (location.pathname.endsWith("/graph")) {
  history.replaceState(null, "", `./#/query${location.search}`);
}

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

/** Changes parameters of the current page. An empty value removes one. */
export function setParams(changes: Record<string, string>): void {
  const { page, params } = currentRoute();
  location.hash = link(page, { ...Object.fromEntries(params), ...changes });
}

export function useRoute(): Route {
  const [route, setRoute] = useState(currentRoute);
  useEffect(() => {
    const update = () => setRoute(currentRoute());
    addEventListener("hashchange", update);
    return () => removeEventListener("hashchange", update);
  }, []);
  return route;
}
