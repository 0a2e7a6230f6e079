// The Table tab.

import { Bar, SeriesName, Table } from "../components";
import { count, plural, selector, short } from "../format";
import { time } from "../time";
import { type Histogram, parseValue, points, type Result, type Series } from "./result";
import type { Format } from "./units";

/** Points of a range vector that a cell shows. */
const CELL_POINTS_MAX = 50;

/** By the boundary rule of the API. */
const BRACKETS = ["(]", "[)", "()", "[]"];

const show = (value: string | Histogram) =>
  typeof value === "string" ? value : `count ${value.count}, sum ${value.sum}`;

function Buckets({ buckets = [], format, isOpen }: Pick<Histogram, "buckets"> & { format: Format; isOpen: boolean }) {
  const most = buckets.reduce((most, bucket) => Math.max(most, Number(bucket[3])), 0);
  return (
    <details open={isOpen}>
      <summary>{plural(buckets.length, "bucket")}</summary>
      <ul class="buckets">
        {buckets.map(([rule, lower, upper, observations]) => (
          <li key={lower}>
            <code title={`${lower} to ${upper}`}>
              {`${BRACKETS[rule]?.[0]}${format(parseValue(lower), 4)}, ${format(parseValue(upper), 4)}${BRACKETS[rule]?.[1]}`}
            </code>
            <Bar share={Number(observations) / most} />
            <code>{observations}</code>
          </li>
        ))}
      </ul>
    </details>
  );
}

export function Values({ result, formats }: { result: Result; formats: { value: Format; bound: Format } }) {
  if (result.resultType === "scalar" || result.resultType === "string") return <pre>{result.result[1]}</pre>;
  const rows = result.result as Series[];
  const cell = (series: Series) => {
    const single = (series.value ?? series.histogram)?.[1];
    if (single) {
      const hasUnit = formats.value !== short && Number.isFinite(Number(single));
      return (
        <>
          {hasUnit && <span class="muted rounded">{formats.value(Number(single))}</span>}
          <code>{show(single)}</code>
        </>
      );
    }
    const all = points(series);
    const lines = all.slice(-CELL_POINTS_MAX).map(([at, value]) => `${show(value)} @ ${time(at * 1000)}`);
    const earlier = all.length > lines.length ? [`${count(all.length - lines.length)} earlier points`] : [];
    return <code class="lines">{[...earlier, ...lines].join("\n")}</code>;
  };
  const last = (series: Series) => {
    const value = points(series).at(-1)?.[1] ?? "NaN";
    return parseValue(typeof value === "string" ? value : value.count);
  };
  return (
    <Table
      label="Result"
      rows={rows}
      empty=""
      columns={[
        {
          title: "Series",
          sort: ({ metric }) => selector(metric),
          cell: ({ metric }) => <SeriesName labels={metric} />,
        },
        { title: "Value", numeric: true, sort: last, cell },
      ]}
      detail={({ histogram }) =>
        histogram && <Buckets buckets={histogram[1].buckets} format={formats.bound} isOpen={rows.length <= 3} />
      }
    />
  );
}
