import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { Notice, themeColor, useFilter, useSurface } from "../components";
import { count, selector, short, time } from "../format";
import type { Span } from "../timeaxis";
import { parseValue, type Series, type Steps, stepCount, stepIndex } from "./result";

/** More lines say nothing more, and make the page slow. */
const LINES_MAX = 2000;
const LEGEND_MAX = 100;

/** The golden angle keeps neighbouring colours apart. */
const color = (index: number, theme: string) =>
  `hsl(${(222 + index * 137.5) % 360} 68% ${theme === "dark" ? 64 : 44}%)`;

/** A native histogram is drawn as its count. */
function column(series: Series, steps: Steps): (number | null)[] {
  const values = new Array<number | null>(stepCount(steps)).fill(null);
  const counts = series.histograms?.map(([at, histogram]) => [at, histogram.count] as const) ?? [];
  for (const [at, text] of [...(series.values ?? []), ...counts]) {
    const value = parseValue(text);
    values[stepIndex(steps, at)] = Number.isFinite(value) ? value : null;
  }
  return values;
}

/** Precise enough to tell neighbouring ticks apart. */
function tickLabels(ticks: number[]): string[] {
  const labels = ticks.map(short);
  return new Set(labels).size === ticks.length ? labels : ticks.map((tick) => String(Number(tick.toPrecision(12))));
}

export function Graph({ series, steps, onZoom }: { series: Series[]; steps: Steps; onZoom: (span: Span) => void }) {
  const [frame, zoom] = [useRef<HTMLDivElement>(null), useRef(onZoom)];
  zoom.current = onZoom;
  const { width, theme } = useSurface(frame);
  const [filter, matches] = useFilter("Filter series");
  const [only, setOnly] = useState<string>();
  const [hover, setHover] = useState({ name: "", text: "" });
  const all = useMemo(
    () => series.map((one, index) => ({ index, name: selector(one.metric), values: column(one, steps) })),
    [series, steps],
  );
  const listed = all.filter((line) => matches(line.name));
  const isolated = listed.filter((line) => line.name === only);
  const drawn = (isolated.length ? isolated : listed.slice(0, LINES_MAX)).map((line) => line.index).join();
  useEffect(() => {
    if (!frame.current || !width) return;
    const lines = drawn.split(",").flatMap((index) => (index && all[Number(index)]) || []);
    const times = Array.from({ length: stepCount(steps) }, (_, index) => steps.start + index * steps.step);
    const axis = {
      stroke: themeColor("muted"),
      grid: { stroke: themeColor("grid"), width: 1 },
      ticks: { show: false },
    };
    // uPlot's own focus redraws every line on each move, which is too slow for a thousand.
    const point = (plot: uPlot) => {
      const { idx, top = -1 } = plot.cursor;
      if (idx == null || top < 0) return setHover({ name: "", text: "" });
      const distance = (line: (typeof lines)[number]) =>
        Math.abs((line.values[idx] ?? Infinity) - plot.posToVal(top, "y"));
      const near = lines.reduce((best, line) => (best && distance(best) <= distance(line) ? best : line), lines[0]);
      setHover({
        name: near?.name ?? "",
        text: `${time((times[idx] ?? 0) * 1000)} UTC: ${near?.values[idx] ?? "no value"}`,
      });
    };
    const select = (plot: uPlot) => {
      const { left, width } = plot.select;
      if (width > 5) zoom.current([plot.posToVal(left, "x") * 1000, plot.posToVal(left + width, "x") * 1000]);
    };
    // A value between two gaps has no line, so it gets a dot.
    const lonePoints = (values: (number | null)[]) =>
      values.flatMap((value, index) =>
        value !== null && values[index - 1] == null && values[index + 1] == null ? index : [],
      );
    const options: uPlot.Options = {
      width,
      height: 360,
      tzDate: (seconds) => uPlot.tzDate(new Date(seconds * 1000), "Etc/UTC"),
      legend: { show: false },
      cursor: { drag: { setScale: false }, points: { show: false }, y: false },
      hooks: { setCursor: [point], setSelect: [select] },
      axes: [
        {
          ...axis,
          space: 100,
          values: (_, ticks, __, ___, gap) =>
            ticks.map((at) =>
              time(at * 1000).slice(...(gap >= 86_400 ? [0, 10] : gap < 60 ? [11, 19] : [gap > 7200 ? 5 : 11, 16])),
            ),
        },
        {
          ...axis,
          values: (_, ticks) => tickLabels(ticks),
          size: (_, labels) => 20 + 7 * Math.max(3, ...(labels ?? []).map((label) => label.length)),
        },
      ],
      series: [
        {},
        ...lines.map(({ index, values }) => {
          const stroke = color(index, theme);
          return {
            stroke,
            width: lines.length > 100 ? 1 : 1.5,
            points: { show: false, fill: stroke, filter: lonePoints(values) },
          };
        }),
      ],
    };
    const plot = new uPlot(options, [times, ...lines.map((line) => line.values)], frame.current);
    return () => plot.destroy();
  }, [all, drawn, steps, width, theme, frame, zoom]);
  return (
    <>
      {listed.length > LINES_MAX && (
        <Notice tone="warn">
          Only {count(LINES_MAX)} of {count(listed.length)} series are drawn. Filter or aggregate them.
        </Notice>
      )}
      <div class="chart" ref={frame} role="img" aria-label={`Graph of ${count(listed.length)} series`} />
      <p class="readout">
        {hover.text ? (
          <strong>{hover.text}</strong>
        ) : (
          <span class="muted">Drag to zoom. Click a series to isolate it.</span>
        )}{" "}
        <code>{hover.name}</code>
      </p>
      {all.length > 10 && filter}
      <ul class="legend">
        {listed.slice(0, LEGEND_MAX).map(({ index, name }) => (
          <li key={name}>
            <button
              type="button"
              aria-pressed={name === only}
              onClick={() => setOnly(name === only ? undefined : name)}
            >
              <span class="swatch" style={{ background: color(index, theme) }} /> <code>{name}</code>
            </button>
          </li>
        ))}
      </ul>
      {listed.length > LEGEND_MAX && (
        <p class="muted">{count(listed.length - LEGEND_MAX)} more series are not listed.</p>
      )}
    </>
  );
}
