// The small graphs of the last hour.

import { useState } from "preact/hooks";
import { useApi } from "../api";
import { Async } from "../components";
import { bytes, rate, seconds } from "../format";
import { time } from "../time";

interface Point {
  at: number;
  samplesPerSecond: number | null;
  rejectedPerSecond: number | null;
  querySecondsP50: number | null;
  querySecondsP99: number | null;
  memoryNode: string;
  memoryUsedBytes: number;
  memoryLimitBytes: number;
}

const [MINUTES, HEIGHT] = [60, 100];

interface Props {
  title: string;
  points: Point[];
  value: (point: Point) => number | null;
  format: (value: number) => string;
  /** Replaces the formatted value. */
  headline?: (point: Point) => string;
  note: (point: Point) => string;
  limit?: number;
  tone?: string;
}

/** Each minute is a level stretch, so that a single one is visible. */
function paths(values: (number | null)[], top: number): { line: string; area: string } {
  let [line, area] = ["", ""];
  for (const [index, value] of values.entries()) {
    if (value === null) continue;
    const [x, y] = [MINUTES - values.length + index, HEIGHT * (1 - value / top)];
    line += `${values[index - 1] == null ? "M" : "L"}${x},${y}h1`;
    area += `M${x},${y}h1V${HEIGHT}h-1z`;
  }
  return { line, area };
}

function Trend({ title, points, value, format, headline, note, limit, tone = "" }: Props) {
  const [pointed, setPointed] = useState(-1);
  const point = points[pointed] ?? points.at(-1);
  if (!point) return null;
  const [values, current] = [points.map(value), value(point)];
  const peak = Math.max(...values.map(Number));
  const top = Math.max(peak, limit ?? 0) * 1.05 || 1;
  const { line, area } = paths(values, top);
  return (
    <section class={`card stat trend ${tone}`} aria-label={title}>
      <span class="muted">{title}</span>
      <strong>{headline?.(point) ?? (current === null ? "–" : format(current))}</strong>
      <span class="muted readout" title={note(point)}>
        {note(point)}
      </span>
      <svg
        viewBox={`0 0 ${MINUTES} ${HEIGHT}`}
        preserveAspectRatio="none"
        role="img"
        aria-label={`The last hour, with a peak of ${format(peak)}`}
        onPointerMove={(event) =>
          setPointed(points.length - Math.ceil(MINUTES * (1 - event.offsetX / event.currentTarget.clientWidth)))
        }
        onPointerLeave={() => setPointed(-1)}
      >
        <path class="area" d={area} />
        <path d={line} />
        {limit && <path class="guide" d={`M0,${HEIGHT * (1 - limit / top)}h${MINUTES}`} />}
        {points[pointed] && <path class="guide" d={`M${MINUTES - points.length + pointed + 0.5},0v${HEIGHT}`} />}
      </svg>
      <span class="muted facts">
        <span>{points[pointed] ? time(point.at).slice(11, 16) : "last hour"}</span>
        <span>peak {format(peak)}</span>
      </span>
    </section>
  );
}

const perSecond = (value: number) => `${rate(value)}/s`;
const share = (point: Point) => (point.memoryLimitBytes ? point.memoryUsedBytes / point.memoryLimitBytes : null);

export function Trends({ hasQueries }: { hasQueries: boolean }) {
  // The list of problems already names the nodes that do not respond.
  const { data, error } = useApi<Point[]>("cluster/trends", 10);
  return (
    <Async of={{ data, error }}>
      {(points) => (
        <div class="stats">
          {points.some((point) => point.samplesPerSecond !== null) && (
            <>
              <Trend
                title="Ingestion"
                points={points}
                value={(point) => point.samplesPerSecond}
                format={perSecond}
                note={() => "samples stored"}
              />
              <Trend
                title="Rejections"
                points={points}
                value={(point) => point.rejectedPerSecond}
                format={perSecond}
                note={() => "samples rejected"}
                tone={points.some((point) => point.rejectedPerSecond) ? "bad" : ""}
              />
            </>
          )}
          {hasQueries && (
            <Trend
              title="Query latency, p99"
              points={points}
              value={(point) => point.querySecondsP99}
              format={seconds}
              note={({ querySecondsP50: median }) =>
                median === null ? "no queries in this minute" : `median ${seconds(median)}`
              }
            />
          )}
          <Trend
            title="Memory"
            points={points}
            value={share}
            limit={1}
            format={(value) => `${rate(value * 100)}%`}
            headline={(point) => bytes(point.memoryUsedBytes)}
            note={(point) => `of ${bytes(point.memoryLimitBytes)} on ${point.memoryNode}`}
          />
        </div>
      )}
    </Async>
  );
}
