// The labels of a metric and the values of a label. These counts are no queries, so they do not mark a metric as read.

import { useState } from "preact/hooks";
import { useApi } from "../api";
import { Async, Bar, Card, Notice, Stat, Table, useFilter } from "../components";
import { count, selector } from "../format";
import { link } from "../route";

type Entry = { name: string; value: number };

interface Cardinality {
  series: number;
  valueCountByLabelName: Entry[];
  seriesCountByLabelValue: Entry[];
}

/** A step of the drill-down. Without `metric`, it covers all series with the label. */
export type Place = {
  metric: string;
  label: string;
  value: string;
  /** The labels and values of the earlier steps, as a query string. */
  within: string;
};

const [ENTRIES_MAX, WINDOW_SECONDS] = [1000, 600];

const signed = (change: number) => (Number.isNaN(change) ? "–" : `${change > 0 ? "+" : ""}${count(change)}`);

function Counts(props: {
  title: string;
  of: [string, string];
  now: Entry[];
  before?: Entry[];
  href: (name: string) => string;
}) {
  const { now, before } = props;
  const [filter, matches] = useFilter(`Filter ${props.of[0].toLowerCase()}s`);
  const earlier = new Map(before?.map(({ name, value }) => [name, value]));
  // An entry that is missing from a truncated list may still have existed.
  const growth = ({ name, value }: Entry) =>
    value - (earlier.get(name) ?? (before && before.length < ENTRIES_MAX ? 0 : NaN));
  return (
    <Card title={props.title} actions={filter}>
      {now.length >= ENTRIES_MAX && <Notice tone="plain">Only the {count(ENTRIES_MAX)} largest are listed.</Notice>}
      <Table
        label={props.title}
        rows={now.filter(({ name }) => matches(name))}
        empty="Nothing matches in the last ten minutes."
        columns={[
          {
            title: props.of[0],
            sort: ({ name }) => name,
            cell: ({ name }) => (
              <a href={props.href(name)}>
                <code>{name}</code>
              </a>
            ),
          },
          {
            title: props.of[1],
            numeric: true,
            sort: ({ value }) => value,
            cell: ({ value }) => (
              <>
                {count(value)}
                <Bar share={value / (now[0]?.value ?? 1)} />
              </>
            ),
          },
          { title: "Growth in 1 h", numeric: true, sort: growth, cell: (entry) => signed(growth(entry)) },
        ]}
      />
    </Card>
  );
}

function selectorOf({ metric, label, value, within }: Place): string {
  if (!metric && !value) return `{${JSON.stringify(label)}!=""}`;
  const earlier = Object.fromEntries(new URLSearchParams(within));
  return selector({ ...earlier, ...(metric && { __name__: metric }), ...(value && { [label]: value }) });
}

export function Drilldown({ place }: { place: Place }) {
  const { metric, label, value } = place;
  const [loadedAt] = useState(() => Math.ceil(Date.now() / 1000));
  const path = (end: number) => {
    const range = { start: String(end - WINDOW_SECONDS), end: String(end) };
    const params = {
      "match[]": selectorOf(place),
      label: value ? "__name__" : label,
      limit: String(ENTRIES_MAX),
      dedup: "false",
    };
    return `status/cardinality?${new URLSearchParams({ ...params, ...range })}`;
  };
  const [now, earlier] = [useApi<Cardinality>(path(loadedAt)), useApi<Cardinality>(path(loadedAt - 3600))];
  const trouble = earlier.error?.message ?? earlier.warnings?.[0];
  const before = trouble ? undefined : earlier.data;
  const to = (changes: Partial<Place>) => link("usage", { ...place, ...changes });
  const table = (data: Cardinality) => {
    const values = { now: data.seriesCountByLabelValue, before: before?.seriesCountByLabelValue };
    if (label && !value)
      return (
        <Counts title={`Values of ${label}`} of={["Value", "Series"]} {...values} href={(value) => to({ value })} />
      );
    if (!metric)
      return <Counts title="Metrics" of={["Metric", "Series"]} {...values} href={(metric) => to({ metric })} />;
    const within = new URLSearchParams(place.within);
    if (value) within.set(label, value);
    const labels = data.valueCountByLabelName.filter(({ name }) => name !== "__name__");
    return (
      <Counts
        title="Labels"
        of={["Label", "Values"]}
        now={labels}
        before={before?.valueCountByLabelName}
        href={(label) => to({ label, value: "", within: String(within) })}
      />
    );
  };
  return (
    <Async of={now}>
      {(data) => (
        <>
          {trouble && <Notice tone="warn">The growth is unknown: {trouble}</Notice>}
          <div class="stats">
            <Stat label="Series" value={count(data.series)} note="in the last ten minutes" />
            <Stat label="Growth" value={signed(data.series - (before?.series ?? NaN))} note="since an hour ago" />
          </div>
          {table(data)}
          <a href={link("query", { "g0.expr": selectorOf(place) })}>Query these series</a>
        </>
      )}
    </Async>
  );
}
