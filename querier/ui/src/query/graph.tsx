// The Graph tab: the chart, its legend and its exemplars.

import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { Chips, Notice, SeriesName, Table, useFilter, useSurface } from "../components";
import { count, distinct, plural, selector, short } from "../format";
import { time, zoneName } from "../time";
import type { Span } from "../timeaxis";
import { type Column, color, draw, type Hover } from "./plot";
import { type Exemplar, parseValue, points, type Series, type Steps, stepCount, stepIndex } from "./result";
import type { Format } from "./units";

/** More lines say nothing more, and make the page slow. */
const LINES_MAX = 2000;

interface Props {
  series: Series[];
  steps: Steps;
  formats: { value: Format; bound: Format };
  isStacked: boolean;
  exemplars?: Exemplar[];
  onZoom: (span: Span) => void;
}

/** A native histogram is drawn as its count. */
function lineOf(series: Series, index: number, steps: Steps) {
  const values: Column = new Array(stepCount(steps)).fill(null);
  let [last, min, max] = [NaN, NaN, NaN];
  for (const [at, value] of points(series)) {
    last = parseValue(typeof value === "string" ? value : value.count);
    values[stepIndex(steps, at)] = Number.isFinite(last) ? last : null;
    if (last < min || Number.isNaN(min)) min = last;
    if (last > max || Number.isNaN(max)) max = last;
  }
  return { index, labels: series.metric, name: selector(series.metric), values, last, min, max };
}

type Line = ReturnType<typeof lineOf>;

const Swatch = ({ index, theme }: { index: number; theme: string }) => (
  <span class="swatch" style={{ background: color(index, theme) }} />
);

/** Keeps the state of the pointer to itself, so that a move does not render the legend again. */
function Chart(props: Props & { lines: Line[]; surface: ReturnType<typeof useSurface> }) {
  const { lines, steps, exemplars, isStacked, surface, formats } = props;
  const [frame, zoom] = [useRef<HTMLDivElement>(null), useRef(props.onZoom)];
  zoom.current = props.onZoom;
  const [hover, onHover] = useState<Hover>();
  useEffect(() => {
    if (!frame.current || !surface.width) return;
    const onZoom = (span: Span) => zoom.current(span);
    const plot = draw(frame.current, {
      lines,
      steps,
      exemplars: exemplars ?? [],
      isStacked,
      format: formats.value,
      ...surface,
      onHover,
      onZoom,
    });
    return () => plot.destroy();
  }, [lines, steps, exemplars, isStacked, formats.value, surface, frame, zoom]);
  const side = (left: number) =>
    left > surface.width / 2 ? { right: `${surface.width - left + 12}px` } : { left: `${left + 12}px` };
  return (
    <>
      <div
        class="chart"
        ref={frame}
        role="img"
        aria-label={`${isStacked ? "Stacked graph" : "Graph"} of ${count(lines.length)} series`}
      />
      {hover && (
        <div class="tooltip" style={{ ...side(hover.left), top: `${hover.top + 12}px` }}>
          <span class="muted">
            {time(hover.at * 1000)} {zoneName()}
          </span>
          <span>
            {hover.index === undefined ? "Exemplar" : <Swatch index={hover.index} theme={surface.theme} />}{" "}
            <strong>{(hover.index === undefined ? formats.bound : formats.value)(hover.value, 4)}</strong>{" "}
            <span class="muted">({hover.value})</span>
          </span>
          <SeriesName labels={hover.labels} />
        </div>
      )}
    </>
  );
}

function Exemplars({ exemplars, format }: { exemplars: Exemplar[]; format: Format }) {
  const value = (exemplar: Exemplar) => parseValue(exemplar.value);
  return (
    <>
      <h2>{plural(exemplars.length, "exemplar")}</h2>
      <div class="legend">
        <Table
          label="Exemplars"
          rows={exemplars.toSorted((a, b) => value(b) - value(a))}
          empty="The series of this query have no exemplars in this range."
          columns={[
            { title: "Labels", cell: ({ labels }) => <Chips labels={labels} /> },
            { title: "Series", cell: ({ seriesLabels }) => <SeriesName labels={seriesLabels} /> },
            { title: "Time", numeric: true, sort: (one) => one.timestamp, cell: (one) => time(one.timestamp * 1000) },
            { title: "Value", numeric: true, sort: value, cell: (one) => format(value(one), 4) },
          ]}
        />
      </div>
    </>
  );
}

export function Graph(props: Props) {
  const { series, steps, exemplars } = props;
  const frame = useRef<HTMLDivElement>(null);
  const surface = useSurface(frame);
  const [filter, matches] = useFilter("Filter series");
  const [chosen, setChosen] = useState<string[]>([]);
  const all = useMemo(() => series.map((one, index) => lineOf(one, index, steps)), [series, steps]);
  const listed = useMemo(() => all.filter((line) => matches(line.name)), [all, matches]);
  const lines = useMemo(() => {
    const isolated = listed.filter((line) => chosen.includes(line.name));
    return isolated.length ? isolated : listed.slice(0, LINES_MAX);
  }, [listed, chosen]);
  const hasHistograms = series.some((one) => one.histograms);
  const formats = hasHistograms ? { ...props.formats, value: short } : props.formats;
  const choose = (name: string, event: MouseEvent) => {
    const others = event.ctrlKey || event.metaKey ? chosen.filter((other) => other !== name) : [];
    setChosen(chosen.includes(name) ? others : [...others, name]);
  };
  const name = ({ name, index, labels }: Line) => (
    <button type="button" class="link" aria-pressed={chosen.includes(name)} onClick={(event) => choose(name, event)}>
      <Swatch index={index} theme={surface.theme} />
      <SeriesName labels={labels} />
    </button>
  );
  const figure = (title: string, field: "last" | "min" | "max") => ({
    title,
    numeric: true,
    sort: (line: Line) => line[field],
    cell: (line: Line) => (
      <span title={String(line[field])}>{distinct([line[field], line.min, line.max], formats.value, 3, 6)[0]}</span>
    ),
  });
  return (
    <>
      {listed.length > LINES_MAX && (
        <Notice tone="warn">
          Only {count(LINES_MAX)} of {count(listed.length)} series are drawn. Filter or aggregate them.
        </Notice>
      )}
      {lines.some(({ min, max }) => !Number.isFinite(max - min)) && (
        <Notice tone="plain">Infinite values and NaN are drawn as gaps.</Notice>
      )}
      {hasHistograms && (
        <Notice tone="plain">Native histograms are drawn as their counts. The heatmap shows their buckets.</Notice>
      )}
      <div class="plot" ref={frame}>
        <Chart {...props} {...{ lines, surface, formats }} />
      </div>
      <div class="controls spread">
        <span class="muted small">Drag to zoom. Click a series to isolate it, or Ctrl+click for several.</span>
        {(all.length > 10 || listed.length < all.length) && filter}
      </div>
      <div class="legend">
        <Table
          label="Legend"
          rows={listed}
          empty="No series matches the filter."
          columns={[
            { title: "Series", sort: (line) => line.name, cell: name },
            figure("Last", "last"),
            figure("Min", "min"),
            figure("Max", "max"),
          ]}
        />
      </div>
      {exemplars && <Exemplars exemplars={exemplars} format={formats.bound} />}
    </>
  );
}
