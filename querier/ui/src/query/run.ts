// Runs the query of a panel, and repeats it for auto-refresh.

import { useEffect, useState } from "preact/hooks";
import { type ApiError, OVERDUE, OVERDUE_MS, post, type Reply } from "../api";
import { duration, parseDuration } from "../format";
import { actualSteps, type Exemplar, type ExemplarsOfSeries, type Result, type Steps } from "./result";
import { request, type Settings } from "./settings";
import type { Syntax } from "./units";

export interface Outcome {
  /** The tab for which the query ran. */
  tab?: string;
  reply?: Reply<Result>;
  steps?: Steps;
  millis?: number;
  syntax?: Syntax;
  exemplars?: Exemplar[];
  error?: string;
  /** Whether the query failed only because it allows no partial response. */
  hasPartialResult?: boolean;
}

const CLOCK_SKEW_MAX_MS = 60_000;

async function run(settings: Settings, tenant: string, signal: AbortSignal): Promise<Outcome> {
  const { expr: query, tab } = settings;
  if (!query) return {};
  const [{ body, steps }, started] = [request(settings), performance.now()];
  // A server behind a query frontend may lack this route. The values then have no unit.
  const parsed = post<Syntax>("parse_query", { query }, tenant, signal).catch(() => undefined);
  const reply = await post<Result>(steps ? "query_range" : "query", body, tenant, signal);
  const outcome: Outcome = { tab, reply, steps, millis: performance.now() - started, syntax: (await parsed)?.data };
  if (steps && reply.data.resultType === "matrix") outcome.steps = actualSteps(steps, reply.data.result);
  if (steps && !settings.end_input && Math.abs(reply.clockAheadMs) > CLOCK_SKEW_MAX_MS) {
    const skew = `${duration(Math.abs(reply.clockAheadMs))} ${reply.clockAheadMs > 0 ? "ahead of" : "behind"}`;
    reply.warnings.push(`The range ends at this computer's time, which is ${skew} the server's.`);
  }
  if (steps && tab === "graph" && settings.show_exemplars === "1") {
    try {
      const range = { query, start: String(steps.start), end: String(steps.end), partial_response: "true" };
      const { data, warnings } = await post<ExemplarsOfSeries[]>("query_exemplars", range, tenant, signal);
      outcome.exemplars = data.flatMap(({ seriesLabels, exemplars }) =>
        exemplars.map((one) => ({ ...one, seriesLabels })),
      );
      reply.warnings = [...new Set([...reply.warnings, ...warnings])];
    } catch (error) {
      reply.warnings.push(`The exemplars did not load: ${(error as Error).message}`);
    }
  }
  return outcome;
}

export function useQuery(settings: Settings, tenant: string) {
  const [runs, setRuns] = useState(0);
  const [outcome, setOutcome] = useState<Outcome & { expr?: string; tenant?: string }>({});
  const [isLoading, setLoading] = useState(false);
  // The unit and stacking change only the display.
  const needed = Object.entries(settings).filter(([name, value]) => value && name !== "unit" && name !== "stacked");
  const encoded = JSON.stringify(Object.fromEntries(needed.sort()));
  useEffect(() => {
    const settings: Settings = JSON.parse(encoded);
    const [abort, interval] = [new AbortController(), parseDuration(settings.refresh ?? "")];
    let timer = 0;
    const load = async (isFirst: boolean) => {
      if (isFirst || !document.hidden) {
        if (!isFirst) timer = window.setTimeout(() => setOutcome((old) => ({ ...old, error: OVERDUE })), OVERDUE_MS);
        const outcome = await run(settings, tenant, abort.signal).catch(({ message, hasPartialResult }: ApiError) => ({
          error: message,
          hasPartialResult,
        }));
        if (abort.signal.aborted) return;
        clearTimeout(timer);
        setOutcome({ ...outcome, expr: settings.expr, tenant });
        setLoading(false);
      }
      // The interval starts after the response, so slow queries do not pile up.
      if (interval) timer = window.setTimeout(() => load(false), Math.min(Math.max(1000, interval), 864e5));
    };
    setLoading(true);
    void load(true);
    return () => {
      abort.abort();
      clearTimeout(timer);
    };
  }, [encoded, tenant, runs]);
  // The result of another expression or tenant must not pass for this one's.
  const own: Outcome = outcome.expr === settings.expr && outcome.tenant === tenant ? outcome : {};
  return { outcome: own, isLoading, repeat: () => setRuns(runs + 1) };
}
