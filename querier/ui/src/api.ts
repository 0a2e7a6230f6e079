// Calls to the JSON API, as the chosen tenant.

import { useEffect, useState } from "preact/hooks";
import { currentRoute } from "./route";

export type Labels = Record<string, string>;

/** What this process serves and what the caller may do. */
export interface Session {
  version: string;
  pages: string[];
  hasRing: boolean;
  /** Whether the process serves the cluster-wide views, as receivers, rulers and queriers do. */
  hasViews: boolean;
  hasBucket: boolean;
  hasAdminApi: boolean;
  isRuler: boolean;
  /** The series that the caller is limited to. */
  selector: string | null;
  defaultTenant: string;
  /** The tenant that the request named when it reached the server. A proxy may have set or replaced it. */
  namedTenant?: string | null;
  /** `null` if the caller is not limited to some. */
  tenants: string[] | null;
  mayReadCluster: boolean;
  mayAdminister: boolean;
}

export interface Reply<T> {
  data: T;
  warnings: string[];
  infos: string[];
  /** By how much the browser's clock is ahead of the server's; NaN if unknown. */
  clockAheadMs: number;
}

export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
    /** Whether the request would succeed with `partial_response=true`. */
    readonly hasPartialResult = false,
  ) {
    super(message);
  }
}

const INCOMPLETE_KINDS = ["incomplete", "block_vanished", "unknown_members", "only_downsampled"];

export const TOKEN_KEY = "narthex.token";
export const HISTORY_KEY = "narthex.history";

/** The tenant of an address below `/t/TENANT/`. */
export const pathTenant = /\/t\/([^/]+)\/$/.exec(location.pathname)?.[1];

let fallbackTenant = "";

/** A credential with several tenants must name one. */
export function adopt(session: Session): void {
  fallbackTenant = session.namedTenant ? "" : (session.tenants?.[0] ?? "");
}

/** Empty if the server chooses. */
export function chosenTenant(): string {
  return pathTenant ? "" : currentRoute().params.get("tenant") || fallbackTenant;
}

export const shownTenant = (session: Session) =>
  session.namedTenant || pathTenant || chosenTenant() || session.defaultTenant;

export function authorizedFetch(address: RequestInfo, init: RequestInit = {}, tenant = chosenTenant()) {
  const headers = new Headers(init.headers);
  const token = sessionStorage.getItem(TOKEN_KEY);
  if (token) headers.set("Authorization", `Bearer ${token}`);
  // The first call must not open the browser's password dialog, which would hide the token form.
  if (address === "api/v1/status/session") headers.set("X-Narthex-No-Challenge", "1");
  if (tenant) headers.set("X-Scope-OrgID", tenant);
  // An address with a user name in it is not a valid base.
  const base = location.origin + location.pathname;
  return fetch(typeof address === "string" ? new URL(address, base) : address, { ...init, headers });
}

async function call<T>(path: string, init: RequestInit = {}, tenant?: string): Promise<Reply<T>> {
  let response: Response;
  try {
    response = await authorizedFetch(`api/v1/${path}`, init, tenant);
  } catch (error) {
    throw new ApiError(0, `The server cannot be reached (${(error as Error).message}).`);
  }
  const clockAheadMs = Date.now() - Date.parse(response.headers.get("Date") ?? "");
  const text = response.status === 204 ? "{}" : await response.text();
  const body = text.startsWith("{") ? JSON.parse(text) : undefined;
  if (!response.ok || !body) {
    const message = body?.error ?? (text.trim().slice(0, 500) || `Status ${response.status}`);
    const kind = response.headers.get("X-Narthex-Error-Kind") ?? "";
    throw new ApiError(response.status, message, INCOMPLETE_KINDS.includes(kind));
  }
  return { data: body.data ?? body, warnings: body.warnings ?? [], infos: body.infos ?? [], clockAheadMs };
}

export function post<T>(path: string, form: Labels | URLSearchParams, tenant?: string, signal?: AbortSignal) {
  return call<T>(path, { method: "POST", body: new URLSearchParams(form), signal }, tenant);
}

/** When a refresh takes this long, the page says that it shows an earlier response. */
export const OVERDUE_MS = 30_000;
export const OVERDUE = "The server has not responded for 30 seconds. The data shown is out of date.";

export interface Loaded<T> {
  data?: T;
  warnings?: string[];
  error?: ApiError;
}

/** Loads `path`, if given, and again every `seconds` while the tab is visible. An error keeps the last data. */
export function useApi<T>(path: string | false, seconds = 0, tenant = chosenTenant()): Loaded<T> {
  const key = `${tenant} ${path}`;
  const [state, setState] = useState<Loaded<T> & { key?: string }>({});
  useEffect(() => {
    if (!path) return;
    const abort = new AbortController();
    let timer = 0;
    const fail = (error: ApiError) => setState((old) => ({ ...(old.key === key && old), key, error }));
    const load = async (first: boolean) => {
      if (first || !document.hidden) {
        if (!first) timer = window.setTimeout(() => fail(new ApiError(0, OVERDUE)), OVERDUE_MS);
        try {
          const reply = await call<T>(path, { signal: abort.signal }, tenant);
          if (!abort.signal.aborted) setState({ ...reply, key });
        } catch (error) {
          if (!abort.signal.aborted) fail(error as ApiError);
        }
        clearTimeout(timer);
      }
      if (seconds && !abort.signal.aborted) timer = window.setTimeout(() => load(false), seconds * 1000);
    };
    void load(true);
    return () => {
      abort.abort();
      clearTimeout(timer);
    };
  }, [path, seconds, tenant, key]);
  return state.key === key ? state : {};
}
