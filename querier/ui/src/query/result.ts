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

export type Result = (
  | { resultType: "vector" | "matrix"; result: Series[] }
  | { resultType: "scalar" | "string"; result: [number, string] }
) & {
  stats?: { samples?: { totalQueryableSamples: number }; sources?: { name: string; seconds: number }[] };
};

/** The evaluation times of a range query, in seconds. */
export interface Steps {
  start: number;
  end: number;
  step: number;
}

export const stepCount = ({ start, end, step }: Steps) => Math.floor((end - start) / step + 1e-9) + 1;
export const stepIndex = ({ start, step }: Steps, at: number) => Math.round((at - start) / step);
export const parseValue = (text: string) => Number(text.replace("Inf", "Infinity"));
