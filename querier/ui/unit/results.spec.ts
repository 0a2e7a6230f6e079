import { expect, test } from "@playwright/test";
import { bytes, distinct, short } from "../src/format";
import { buckets } from "../src/query/buckets";
import { lines } from "../src/query/csv";
import { actualSteps, type Series, stepCount } from "../src/query/result";
import { formatsOf } from "../src/query/units";

test("rounding hides neither a missed 100% nor a change", () => {
  const ratio = formatsOf(undefined, "ratio").value;
  expect([0.9996, 0.999999, 1 - 1e-15, 0.12345].map((value) => ratio(value))).toEqual([
    "99.96%",
    "99.9999%",
    "100%",
    "12.3%",
  ]);
  expect([999_900, -0.9996, 0, NaN].map((value) => short(value))).toEqual(["999.9k", "-0.9996", "0", "NaN"]);
  expect(distinct([22e9, 22.02e9, 22e9], bytes, 3, 6)).toEqual(["20.49 GiB", "20.51 GiB", "20.49 GiB"]);
  expect(distinct([1 / 3, 1 / 3 + 1e-12], short, 3, 6)).toEqual(["0.333", "0.333"]);
});

test("quoted names have units, but patterns and scaled units do not", () => {
  const shown = (value: string, type = "=") =>
    formatsOf({ type: "vectorSelector", name: "", matchers: [{ name: "__name__", type, value }] }).value(2048);
  expect([shown("größe_bytes"), shown("heap.used.bytes")]).toEqual(["2 KiB", "2 KiB"]);
  expect([shown("up|x_bytes", "=~"), shown("wait_milli_seconds"), shown("push_time_seconds")]).toEqual(
    Array(3).fill("2.05k"),
  );
});

const bucket = (job: string, le: string, ...counts: number[]): Series => ({
  metric: { job, le },
  values: counts.map((count, at) => [at, String(count)]),
});

function heatmap(...series: Series[]) {
  const { rows, warnings } = buckets(series, { start: 0, end: 1, step: 1 });
  return [...rows.map(([bound, counts]) => `${bound}: ${counts}`), ...warnings];
}

test("a heatmap adds up histograms whose bounds differ or change", () => {
  expect(heatmap(bucket("a", "+Inf", 10), bucket("a", "1", 10), bucket("b", "2", 1), bucket("b", "+Inf", 1))).toEqual([
    "1: 10,0",
    "2: 1,0",
    "Infinity: 0,0",
  ]);
  expect(heatmap(bucket("a", "1", 5, 5), bucket("a", "2", 6), bucket("a", "+Inf", 6, 6))).toEqual([
    "1: 5,5",
    "2: 1,0",
    "Infinity: 0,1",
  ]);
  expect(heatmap(bucket("a", "1", 2), bucket("a", "1.0", 3), bucket("a", "+Inf", 5))).toEqual([
    "1: 5,0",
    "Infinity: 0,0",
  ]);
});

test("a heatmap drops nothing silently", () => {
  const native: Series = { metric: {}, histograms: [[1, { count: "3", sum: "2", buckets: [[0, "0.5", "1", "3"]] }]] };
  expect(heatmap(native, bucket("a", "1", 4))).toEqual(["1: 4,3"]);
  expect(heatmap(bucket("a", "1", 4), bucket("a", "2", 1)).at(-1)).toContain("not cumulative");
  expect(heatmap(native, bucket("a", "high", 1)).at(-1)).toContain("left out");
});

test("points keep their times if the server aligns the steps", () => {
  const steps = { start: 1070, end: 1190, step: 60 };
  const from = (at: number) => actualSteps(steps, [{ metric: {}, values: [[at, "1"]] }]);
  for (const at of [1020, 1140]) expect(from(at)).toEqual({ start: 1020, end: 1140, step: 60 });
  expect([from(1130), actualSteps(steps, [])]).toEqual([steps, steps]);
  expect(stepCount({ start: 1.7e9 - 0.3, end: 1.7e9, step: 0.1 })).toBe(4);
});

test("CSV columns have different names, and formulas stay text", () => {
  const metric = { value: "=1+1", label_value: "a\nb", timestamp: "-1" };
  expect(lines({ resultType: "vector", result: [{ metric, value: [1.5, "-Inf"] }] })).toEqual([
    "label_value,label_timestamp,label_label_value,timestamp,value\r\n",
    `"a\nb",-1,'=1+1,1970-01-01T00:00:01.500Z,-Inf\r\n`,
  ]);
});
