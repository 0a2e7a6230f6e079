import { useEffect, useMemo, useRef } from "preact/hooks";
import { Empty, Notices, prepareCanvas, themeColor, useSurface } from "../components";
import { short } from "../format";
import { drawTimeAxis, type Span, useDrag } from "../timeaxis";
import { buckets } from "./buckets";
import { type Series, type Steps, stepCount } from "./result";
import type { Format } from "./units";

const [HEIGHT, AXIS, LABEL_HEIGHT] = [336, 24, 16];

/** The width that the longest label needs. */
function marginFor(labels: string[]): number {
  const context = prepareCanvas(document.createElement("canvas"), 1, 1);
  return 12 + Math.ceil(labels.reduce((most, label) => Math.max(most, context.measureText(label).width), 0));
}

export function Heatmap(props: { series: Series[]; steps: Steps; format: Format; onZoom: (span: Span) => void }) {
  const { series, steps, format, onZoom } = props;
  const [frame, canvas] = [useRef<HTMLDivElement>(null), useRef<HTMLCanvasElement>(null)];
  const surface = useSurface(frame);
  const { rows, warnings } = useMemo(() => buckets(series, steps), [series, steps]);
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
          <Notices tone="warn" texts={warnings} />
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
