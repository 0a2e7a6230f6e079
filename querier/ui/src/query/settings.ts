// The settings of the panels. They have Prometheus's and Thanos's names (g0.expr, g0.tab, ...), so their links open here.

import { parseDuration, selector } from "../format";
import { currentRoute, link } from "../route";
import { parseTime } from "../time";
import type { Steps } from "./result";

export type Settings = Record<string, string | undefined>;

export const TABS = ["table", "graph", "heatmap", "explain"];

/** Points of a graph when no step is given. */
const POINTS = 300;

/** Maps the spellings of Prometheus 2, Prometheus 3 and Thanos to one. */
function normalized({ moment_input, display_mode, res_type, res_step, ...settings }: Settings): Settings {
  const tab = settings.tab === "0" ? "graph" : (TABS.find((tab) => tab === settings.tab) ?? "table");
  return {
    ...settings,
    tab: tab === "graph" && display_mode === "heatmap" ? "heatmap" : tab,
    end_input: settings.end_input ?? moment_input,
    step_input: settings.step_input ?? (res_type === "auto" ? undefined : res_step),
    stacked: display_mode === "stacked" ? "1" : settings.stacked,
    deduplicate: ["0", "false"].includes(settings.deduplicate ?? "") ? "0" : undefined,
    store_matches: settings.store_matches === "[]" ? undefined : settings.store_matches,
  };
}

export function readPanels(): Settings[] {
  const panels: Settings[] = [];
  for (const [key, value] of currentRoute().params) {
    const [, index, name] = /^g(\d\d?)\.(\w+)$/.exec(key) ?? [];
    if (name && value) panels[Number(index)] = { ...panels[Number(index)], [name]: value };
  }
  return (panels.length ? panels.filter(Boolean) : [{}]).map(normalized);
}

export function writePanels(panels: Settings[]): void {
  const entries = panels.flatMap((panel, index) =>
    Object.entries(panel).map(([name, value]) => [`g${index}.${name}`, value ?? ""]),
  );
  location.hash = link("query", Object.fromEntries(entries));
}

export const isRange = ({ tab, explain }: Settings) => (tab === "explain" ? explain === "range" : tab !== "table");

function seconds(name: string, text: string): number {
  const ms = parseDuration(text);
  if (!ms) throw new Error(`${name} "${text}" is not a duration such as 30s, 1h or 7d.`);
  return ms / 1000;
}

function storeMatchers(text: string): string[] {
  try {
    return (JSON.parse(text) as { name: string }[]).map(({ name }) => selector({ __address__: name }));
  } catch {
    throw new Error("The link's store_matches is not a list of stores.");
  }
}

/** The parameters of a panel's query. Throws if a setting is invalid. */
export function request(settings: Settings): { body: URLSearchParams; steps?: Steps } {
  const given = settings.end_input;
  const end = given ? parseTime(given, false) / 1000 : Math.floor(Date.now() / 1000);
  const stats = settings.tab === "explain" ? "all" : "true";
  const body = new URLSearchParams({ query: settings.expr ?? "", stats, source_stats: "true" });
  if (settings.deduplicate) body.set("dedup", "false");
  if (settings.partial_response) body.set("partial_response", settings.partial_response);
  if (settings.max_source_resolution) body.set("max_source_resolution", settings.max_source_resolution);
  for (const matcher of storeMatchers(settings.store_matches ?? "[]")) body.append("storeMatch[]", matcher);
  if (!isRange(settings)) {
    if (given) body.set("time", String(end));
    return { body };
  }
  const range = seconds("Range", settings.range_input ?? "1h");
  const step = settings.step_input ? seconds("Step", settings.step_input) : Math.ceil(range / POINTS);
  const steps = { start: end - Math.floor(range / step) * step, end, step };
  for (const [name, value] of Object.entries(steps)) body.set(name, value.toFixed(3));
  return { body, steps };
}
