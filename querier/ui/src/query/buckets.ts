// The cells of a heatmap.

import { parseValue, type Series, type Steps, stepCount, stepIndex } from "./result";

/** By ascending upper bound, the count of each bucket at each step, summed over all histograms. */
export function buckets(series: Series[], steps: Steps) {
  const [rows, warnings] = [new Map<number, Float64Array>(), new Set<string>()];
  const add = (bound: number, at: number, count: number) => {
    const [row, index] = [rows.get(bound) ?? new Float64Array(stepCount(steps)), stepIndex(steps, at)];
    row[index] = (row[index] ?? 0) + (Number.isFinite(count) ? count : 0);
    rows.set(bound, row);
  };
  const classic = new Map<string, { bound: number; values: [number, string][] }[]>();
  for (const { metric, values = [], histograms = [] } of series) {
    for (const [at, { buckets = [] }] of histograms)
      for (const [, , upper, count] of buckets) add(parseValue(upper), at, parseValue(count));
    if (!values.length) continue;
    const { le = "NaN", ...others } = metric;
    const [bound, key] = [parseValue(le), JSON.stringify(others)];
    if (Number.isNaN(bound)) warnings.add("Series without a numeric label le are left out.");
    else (classic.get(key) ?? classic.set(key, []).get(key))?.push({ bound, values });
  }
  // Classic buckets are cumulative within one histogram. The bounds can differ between histograms, and over time.
  for (const histogram of classic.values()) {
    const cumulative = new Map<number, Map<number, number>>();
    for (const { bound, values } of histogram.sort((a, b) => a.bound - b.bound)) {
      // le="1" and le="1.0" are the same bucket.
      const sums = cumulative.get(bound) ?? new Map<number, number>();
      for (const [at, value] of values) sums.set(at, (sums.get(at) ?? 0) + parseValue(value));
      cumulative.set(bound, sums);
    }
    const below = new Map<number, number>();
    for (const [bound, sums] of cumulative) {
      for (const [at, sum] of sums) {
        const lower = below.get(at) ?? 0;
        if (sum < lower * (1 - 1e-9))
          warnings.add("Some buckets are not cumulative. The query may add up histograms with different bounds.");
        add(bound, at, Math.max(0, sum - lower));
        if (sum > lower) below.set(at, sum);
      }
    }
  }
  return { rows: [...rows].sort(([a], [b]) => a - b), warnings: [...warnings] };
}
