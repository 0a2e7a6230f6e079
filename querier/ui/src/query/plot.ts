// Draws lines, stacked areas and exemplars with uPlot.

import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import type { Labels } from "../api";
import { themeColor } from "../components";
import { distinct } from "../format";
import { isLocal, time } from "../time";
import type { Span } from "../timeaxis";
import { type Exemplar, parseValue, type Steps, stepCount } from "./result";
import type { Format } from "./units";

export type Column = (number | null)[];

export interface Line {
  index: number;
  labels: Labels;
  values: Column;
}

/** What the pointer is nearest to. `left` and `top` are pixels within the chart. */
export interface Hover {
  left: number;
  top: number;
  at: number;
  value: number;
  labels: Labels;
  /** The line; none for an exemplar. */
  index?: number;
}

interface Drawing {
  lines: Line[];
  steps: Steps;
  exemplars: Exemplar[];
  isStacked: boolean;
  format: Format;
  width: number;
  theme: string;
  onHover: (hover?: Hover) => void;
  onZoom: (span: Span) => void;
}

/** The golden angle keeps neighbouring colours apart. */
const hue = (index: number) => (222 + index * 137.5) % 360;
export const color = (index: number, theme: string) => `hsl(${hue(index)} 68% ${theme === "dark" ? 64 : 44}%)`;
const fill = (index: number, theme: string) => `hsl(${hue(index)} ${theme === "dark" ? "40% 28%" : "65% 82%"})`;

/** Ticks at round numbers of KiB, MiB and so on. */
const BINARY_STEPS = Array.from({ length: 100 }, (_, power) => 2 ** (power - 10));

/** Positive values stack upwards, and negative ones downwards. */
function stack(columns: Column[]): Column[] {
  const [above, below]: [number[], number[]] = [[], []];
  const add = (value: number | null, step: number) => {
    if (value === null) return null;
    const sums = value < 0 ? below : above;
    sums[step] = (sums[step] ?? 0) + value;
    return sums[step];
  };
  return columns.map((column) => column.map(add));
}

/** A value between two gaps has no line, so it gets a dot. */
const lonePoints = (values: Column) =>
  values.flatMap((value, index) =>
    value !== null && values[index - 1] == null && values[index + 1] == null ? index : [],
  );

/** An exemplar outside the range of the lines sits at the edge. */
function position(plot: uPlot, { timestamp, value }: Exemplar): [number, number] {
  const top = Math.min(plot.bbox.height / uPlot.pxRatio, Math.max(0, plot.valToPos(parseValue(value), "y")));
  return [plot.valToPos(timestamp, "x"), top];
}

function drawExemplars(plot: uPlot, exemplars: Exemplar[]) {
  const { ctx, bbox } = plot;
  ctx.save();
  Object.assign(ctx, { fillStyle: themeColor("warn"), strokeStyle: themeColor("card"), lineWidth: 1 });
  ctx.transform(uPlot.pxRatio, 0, 0, uPlot.pxRatio, bbox.left, bbox.top);
  for (const exemplar of exemplars) {
    const diamond = new Path2D(`M${position(plot, exemplar)} m0,-6 l6,6 -6,6 -6,-6z`);
    ctx.fill(diamond);
    ctx.stroke(diamond);
  }
  ctx.restore();
}

export function draw(frame: HTMLElement, drawing: Drawing): uPlot {
  const { steps, exemplars, isStacked, format, theme } = drawing;
  const times = Array.from({ length: stepCount(steps) }, (_, index) => steps.start + index * steps.step);
  const columns = drawing.lines.map((line) => line.values);
  const heights = isStacked ? stack(columns) : columns;
  // Each area reaches to zero, so the outermost is drawn first.
  const lines = drawing.lines.map((line, index) => ({ ...line, heights: heights[index] ?? [] })).reverse();
  // uPlot's own focus redraws every line on each move, which is too slow for a thousand.
  const nearest = (plot: uPlot): Hover | undefined => {
    const { idx, left = -1, top = -1 } = plot.cursor;
    if (idx == null || top < 0) return undefined;
    const place = { left: left + plot.over.offsetLeft, top: top + plot.over.offsetTop };
    const exemplar = exemplars.find((one) => {
      const [x, y] = position(plot, one);
      return Math.hypot(x - left, y - top) < 8;
    });
    if (exemplar)
      return { ...place, at: exemplar.timestamp, value: parseValue(exemplar.value), labels: exemplar.labels };
    const pointed = plot.posToVal(top, "y");
    const distance = (line: (typeof lines)[number]) => Math.abs((line.heights[idx] ?? Infinity) - pointed);
    const area = isStacked && lines.findLast((line) => (line.heights[idx] ?? 0) / pointed >= 1);
    const near =
      area || lines.reduce((best, line) => (best && distance(best) <= distance(line) ? best : line), lines[0]);
    const value = near?.values[idx];
    return near && value != null
      ? { ...place, at: times[idx] ?? 0, value, labels: near.labels, index: near.index }
      : undefined;
  };
  const select = (plot: uPlot) => {
    const { left, width } = plot.select;
    if (width > 5) drawing.onZoom([plot.posToVal(left, "x") * 1000, plot.posToVal(left + width, "x") * 1000]);
  };
  const axis = { stroke: themeColor("muted"), grid: { stroke: themeColor("grid"), width: 1 }, ticks: { show: false } };
  const options: uPlot.Options = {
    width: drawing.width,
    height: 340,
    tzDate: (seconds) => (isLocal() ? new Date(seconds * 1000) : uPlot.tzDate(new Date(seconds * 1000), "Etc/UTC")),
    legend: { show: false },
    cursor: { drag: { setScale: false }, points: { show: false }, y: false },
    // The last date needs room.
    padding: [null, 40, null, null],
    scales: {
      // uPlot would spread a single step over years.
      x: { range: [Math.min(steps.start, steps.end - steps.step), steps.end] },
      y: isStacked ? { range: (_, min, max) => uPlot.rangeNum(Math.min(0, min), Math.max(0, max), 0.1, true) } : {},
    },
    hooks: {
      setCursor: [(plot) => drawing.onHover(nearest(plot))],
      setSelect: [select],
      draw: [(plot) => drawExemplars(plot, exemplars)],
    },
    axes: [
      {
        ...axis,
        space: 100,
        size: 30,
        values: (_, ticks, __, ___, gap) =>
          ticks.map((at) =>
            time(at * 1000).slice(...(gap >= 86_400 ? [0, 10] : gap < 60 ? [11, 19] : [gap > 7200 ? 5 : 11, 16])),
          ),
      },
      {
        ...axis,
        ...(format(1024).includes("KiB") && { incrs: BINARY_STEPS }),
        values: (_, ticks) => distinct(ticks, format, 4, 15),
        size: (_, labels) => 20 + 7 * Math.max(3, ...(labels ?? []).map((label) => label.length)),
      },
    ],
    series: [
      {},
      ...lines.map(({ index, values }) => ({
        stroke: color(index, theme),
        fill: isStacked ? fill(index, theme) : undefined,
        width: lines.length > 100 ? 1 : 1.5,
        points: { show: false, fill: color(index, theme), filter: lonePoints(values) },
      })),
    ],
  };
  return new uPlot(options, [times, ...lines.map((line) => line.heights)], frame);
}
