import { useEffect, useMemo, useRef } from "preact/hooks";
import { Empty, prepareCanvas, themeColor, useSurface } from "../components";
import { short } from "../format";
import { drawTimeAxis, type Span, useDrag } from "../timeaxis";
import { parseValue, type Series, type Steps, stepCount, stepIndex } from "./result";
import type { Format } from "./units";

const [HEIGHT, AXIS, LABEL_HEIGHT] = [336, 24, 16];

/** The width that the longest label needs. */
function marginFor(labels: string[]): number {
  const context = prepareCanvas(document.createElement("canvas"), 1, 1);
  return 12 + Math.ceil(labels.reduce((most, label) => Math.max(most, context.measureText(label).width), 0));
}

/** By ascending upper bound, the count of each bucket at each step, summed over all series. */
function buckets(series: Series[], steps: Steps): [bound: number, counts: Float64Array][] {
  const add = (rows: Map<number, Float64Array>, bound: string, at: number, value: string) => {
    const row = rows.get(parseValue(bound)) ?? new Float64Array(stepCount(steps));
    const index = stepIndex(steps, at);
    row[index] = (row[index] ?? 0) + (parseValue(value) || 0);
    rows.set(parseValue(bound), row);
  };
  const [classic, native] = [new Map<number, Float64Array>(), new Map<number, Float64Array>()];
  for (const { metric, values = [], histograms = [] } of series) {
    if (metric.le) for (const [at, value] of values) add(classic, metric.le, at, value);
    for (const [at, { buckets = [] }] of histograms)
      for (const [, , upper, count] of buckets) add(native, upper, at, count);
  }
  const sorted = [...(native.size ? native : classic)].sort(([a], [b]) => a - b);
  if (native.size) return sorted;
  // Classic buckets are cumulative.
  return sorted.map(([bound, row], below) => [
    bound,
    row.map((sum, step) => sum - (sorted[below - 1]?.[1][step] ?? 0)),
  ]);
}

export function Heatmap(props: { series: Series[]; steps: Steps; format: Format; onZoom: (span: Span) => void }) {
  const { series, steps, format, onZoom } = props;
  const [frame, canvas] = [useRef<HTMLDivElement>(null), useRef<HTMLCanvasElement>(null)];
  const surface = useSurface(frame);
  const rows = useMemo(() => buckets(series, steps), [series, steps]);
  const most = useMemo(() => rows.reduce((most, [, row]) => row.reduce((a, b) => Math.max(a, b), most), 0), [rows]);
  const labels = useMemo(
    () => rows.map(([bound]) => (bound === Infinity ? "+Inf" : `≤ ${format(bound)}`)),
    [rows, format],
  );
  const margin = useMemo(() => marginFor(labels), [labels]);
  const width = surface.width - margin;
  useEffect(() => {
    if (!canvas.current || !surface.width) return;
    const context = prepareCanvas(canvas.current, surface.width, HEIGHT + AXIS);
    const area = { left: margin, width, labelY: HEIGHT + AXIS / 2, top: 0, bottom: HEIGHT };
    drawTimeAxis(context, [steps.start * 1000, steps.end * 1000], area);
    const [cellWidth, cellHeight] = [width / stepCount(steps), HEIGHT / rows.length];
    const [muted, accent] = [themeColor("muted"), themeColor("accent")];
    context.textAlign = "right";
    rows.forEach(([, row], index) => {
      const top = HEIGHT - (index + 1) * cellHeight;
      Object.assign(context, { globalAlpha: 1, fillStyle: muted });
      const middle = top + cellHeight / 2;
      const fits = index % Math.ceil(LABEL_HEIGHT / cellHeight) === 0 && middle >= LABEL_HEIGHT / 2;
      if (fits) context.fillText(labels[index] ?? "", margin - 8, middle);
      context.fillStyle = accent;
      row.forEach((value, step) => {
        const [left, right] = [Math.round(step * cellWidth), Math.round((step + 1) * cellWidth)];
        context.globalAlpha = value > 0 ? 0.1 + 0.9 * Math.sqrt(value / most) : 0;
        context.fillRect(margin + left, top, right - left, Math.max(1, cellHeight - 1));
      });
    });
  }, [rows, labels, margin, most, steps, surface, width, canvas]);
  const at = (x: number) => (steps.start + (Math.max(0, x - margin) / width) * (steps.end - steps.start)) * 1000;
  const drag = useDrag((from, to) => onZoom([at(from), at(to)]));
  return (
    <div class="chart" ref={frame} {...drag.handlers}>
      {rows.length ? (
        <>
          <canvas ref={canvas} role="img" aria-label={`Heatmap of ${rows.length} buckets`} />
          {drag.band}
          <p class="muted small">
            Buckets are summed over all series. <span class="ramp" /> 0 to {short(most)} per bucket. Drag to zoom.
          </p>
        </>
      ) : (
        <Empty>
          A heatmap needs native histograms or series with the label le, such as sum by (le) (rate(x_bucket[5m])).
        </Empty>
      )}
    </div>
  );
}
