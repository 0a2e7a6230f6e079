import type { Labels } from "../api";

export interface Histogram {
  count: string;
  sum: string;
  buckets?: [rule: number, lower: string, upper: string, count: string][];
}

export interface Series {
  metric: Labels;
  value?: [number, string];
  histogram?: [number, Histogram];
  values?: [number, string][];
  histograms?: [number, Histogram][];
}

export interface Exemplar {
  seriesLabels: Labels;
  labels: Labels;
  value: string;
  timestamp: number;
}

export type ExemplarsOfSeries = { seriesLabels: Labels; exemplars: Omit<Exemplar, "seriesLabels">[] };

type SourceTime = { name: string; seconds: number; failed?: boolean };

interface Cost {
  seconds: number;
  series: number;
  seriesPushedDown: number;
  bytes: number;
  resolution: string;
  assignedBlocks: number;
  bucketRequests: number;
  bucketBytes: number;
}

export interface SelectorRead extends Cost {
  selector: string;
  tenant: string;
  start: number;
  end: number;
  plan: string;
  notPushedDown?: string[];
  repeats?: string[];
  sources: (SourceTime & Cost)[];
}

export interface Stats {
  timings?: Record<"execQueueTime" | "queryPreparationTime" | "innerEvalTime" | "execTotalTime", number>;
  samples?: { totalQueryableSamples: number };
  sources?: SourceTime[];
  selectors?: SelectorRead[];
}

export type Result = (
  | { resultType: "vector" | "matrix"; result: Series[] }
  | { resultType: "scalar" | "string"; result: [number, string] }
) & {
  stats?: Stats;
};

/** The evaluation times of a range query, in seconds. `end` is one of them. */
export interface Steps {
  start: number;
  end: number;
  step: number;
}

export const stepCount = ({ start, end, step }: Steps) => Math.round((end - start) / step) + 1;
export const stepIndex = ({ start, step }: Steps, at: number) => Math.round((at - start) / step);
export const parseValue = (text: string) => Number(text.replace("Inf", "Infinity"));

/** The floats and histograms of a series, in the order of time. */
export function points({ value, histogram, values = [], histograms }: Series): [number, string | Histogram][] {
  const single = value ?? histogram;
  if (single) return [single];
  return histograms ? [...values, ...histograms].sort(([a], [b]) => a - b) : values;
}

/** Failed sources come before all others. */
export const slowestFirst = <T extends SourceTime>(sources: T[]) =>
  sources.toSorted((a, b) => Number(!a.failed) - Number(!b.failed) || b.seconds - a.seconds);

/** The steps at which `series` were evaluated. A query frontend may have rounded the requested ones down. */
export function actualSteps(steps: Steps, [first]: Series[]): Steps {
  const at = (first && points(first)[0]?.[0]) ?? steps.start;
  const shift = (Math.round((steps.end - at) * 1000) % Math.round(steps.step * 1000)) / 1000 || 0;
  return { ...steps, start: steps.start - shift, end: steps.end - shift };
}
