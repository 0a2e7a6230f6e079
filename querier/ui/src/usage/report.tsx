// What each metric of the tenant costs, who reads it, and what could be saved.

import { useApi } from "../api";
import {
  Async,
  Badge,
  Bar,
  Card,
  Choice,
  type Column,
  Empty,
  Field,
  Notice,
  Stat,
  Table,
  Tabs,
  usePageFilter,
} from "../components";
import { ago, bytes, count, plural, rate } from "../format";
import { currentRoute, link, setParams } from "../route";
import { Prose, Snippet } from "../text";
import { time, zoneName } from "../time";

interface Cost {
  series: number;
  samplesPerSecond: number;
  newSeriesPerHour: number;
  bytesPerDay: number;
}

interface Metric extends Cost {
  name: string;
  state: "used" | "unused" | "unknown";
  lastRead: number | null;
  lastReadBy: string | null;
  labels: string[];
  neededLabels: string[];
}

interface Advice {
  metric: string;
  action: string;
  reason: string;
  savedActiveSeries: number;
  savedBytesPerDay: number;
  configuration: { target: string; yaml: string }[];
}

interface Usage {
  since: number;
  total: Cost & { metrics: number };
  unused: Cost & { metrics: number };
  metrics: Metric[];
  costLabel: string | null;
  teams: (Cost & { team: string })[];
  adviceWithheld: string[];
  advice: Advice[];
}

const TABS = ["metrics", "unread", "advice", "teams"];
const OBSERVED = { "30 days": "30d", "7 days": "", "1 day": "1d", "any time": "0s" };

function costColumns(rows: Cost[]): Column<Cost>[] {
  const most = rows.reduce((most, row) => Math.max(most, row.series), 0);
  const column = (title: string, field: keyof Cost, show: (value: number) => string): Column<Cost> => ({
    title,
    numeric: true,
    sort: (row) => row[field],
    cell: (row) => show(row[field]),
  });
  return [
    {
      ...column("Series", "series", count),
      cell: ({ series }) => (
        <>
          {count(series)}
          <Bar share={series / most} />
        </>
      ),
    },
    column("New series/h", "newSeriesPerHour", count),
    column("Samples/s", "samplesPerSecond", rate),
    column("Stored/day", "bytesPerDay", bytes),
  ];
}

const metricLink = (metric: string) => (
  <a href={link("usage", { metric })}>
    <code>{metric}</code>
  </a>
);

function Metrics({ rows, empty }: { rows: Metric[]; empty: string }) {
  const read = ({ state, lastRead, lastReadBy }: Metric) =>
    lastRead ? (
      `${ago(lastRead)}, by a ${lastReadBy}`
    ) : (
      <Badge tone={state === "unused" ? "warn" : "plain"}>{state === "unused" ? "unread" : state}</Badge>
    );
  const needed = ({ state, labels, neededLabels }: Metric) =>
    state === "used" ? (
      <span title={neededLabels.join(", ")}>
        {neededLabels.length} of {labels.length}
      </span>
    ) : (
      "–"
    );
  return (
    <Table<Metric>
      label="Metrics"
      {...{ rows, empty }}
      columns={[
        { title: "Metric", sort: ({ name }) => name, cell: ({ name }) => metricLink(name) },
        ...costColumns(rows),
        { title: "Labels needed", numeric: true, cell: needed },
        { title: "Last read", numeric: true, sort: ({ lastRead }) => lastRead ?? 0, cell: read },
      ]}
    />
  );
}

function Savings({ rows, withheld }: { rows: Advice[]; withheld: string[] }) {
  return (
    <>
      {withheld.map((text) => (
        <Notice key={text} tone="plain">
          <Prose text={text} />
        </Notice>
      ))}
      <Table
        label="Advice"
        {...{ rows }}
        empty="There is no advice."
        columns={[
          { title: "Metric", cell: ({ metric }) => metricLink(metric) },
          { title: "Action", cell: ({ action }) => <Badge tone="warn">{action}</Badge> },
          { title: "Active series saved", numeric: true, cell: (advice) => count(advice.savedActiveSeries) },
          { title: "Storage saved/day", numeric: true, cell: (advice) => bytes(advice.savedBytesPerDay) },
        ]}
        detail={(advice) => (
          <details open={advice === rows[0]}>
            <summary>
              <Prose text={advice.reason} />
            </summary>
            {advice.configuration.map(({ target, yaml }) => (
              <div key={target} class="stack">
                <p class="muted">
                  <Prose text={target} />
                </p>
                <Snippet text={yaml} />
              </div>
            ))}
          </details>
        )}
      />
    </>
  );
}

function Teams({ label, rows }: { label: string | null; rows: Usage["teams"] }) {
  if (!label) return <Empty>Enter a label, such as team or job, to split the cost by its values.</Empty>;
  const name = (team: string) =>
    team && team !== "__other__" ? (
      <a href={link("usage", { label, value: team })}>{team}</a>
    ) : (
      <span class="muted">{team ? "all others" : "without the label"}</span>
    );
  return (
    <Table<Usage["teams"][number]>
      label="Teams"
      rows={rows}
      empty="Nothing matches."
      columns={[{ title: label, cell: ({ team }) => name(team) }, ...costColumns(rows)]}
    />
  );
}

export function Report() {
  const { params } = currentRoute();
  const tab = TABS.find((tab) => tab === params.get("tab")) ?? "metrics";
  const query = new URLSearchParams([...params].filter(([name]) => name === "by" || name === "min_observed"));
  // This scans all active series, so it is not repeated.
  const loaded = useApi<Usage>(`usage/metrics?${query}`);
  const [filter, matches] = usePageFilter("Filter by name");
  const view = (usage: Usage) => {
    if (tab === "advice")
      return <Savings rows={usage.advice.filter(({ metric }) => matches(metric))} withheld={usage.adviceWithheld} />;
    if (tab === "teams")
      return <Teams label={usage.costLabel} rows={usage.teams.filter(({ team }) => matches(team))} />;
    const all = usage.metrics.filter(({ state }) => tab === "metrics" || state === "unused");
    const none = tab === "metrics" ? "This tenant has no active series." : "No metric is known to be unread.";
    return (
      <Metrics
        rows={all.filter(({ name }) => matches(name))}
        empty={all.length ? "No metric matches the filter." : none}
      />
    );
  };
  const { data } = loaded;
  return (
    <>
      {data && (
        <div class="stats">
          <Stat
            label="Active series"
            value={count(data.total.series)}
            note={`in ${plural(data.total.metrics, "metric")}`}
          />
          <Stat
            label="Growth"
            value={count(data.total.newSeriesPerHour)}
            note="new series per hour, at the recent rate"
          />
          <Stat label="Stored per day" value={bytes(data.total.bytesPerDay)} note="estimated" />
          <Stat
            label="Unread series"
            value={
              !data.unused.series && data.metrics.some(({ state }) => state === "unknown")
                ? "Unknown"
                : count(data.unused.series)
            }
            note={`since ${time(data.since).slice(0, 16)} ${zoneName()}`}
          />
        </div>
      )}
      <Card>
        <div class="controls">
          <Tabs label="View" tabs={TABS} chosen={tab} onChoose={(tab) => setParams({ tab })} />
          {tab === "advice" && (
            <Choice
              label="After observing for"
              options={OBSERVED}
              value={params.get("min_observed") ?? ""}
              onChoose={(min_observed) => setParams({ min_observed })}
            />
          )}
          {tab === "teams" && (
            <Field
              label="Split by"
              size={12}
              placeholder={data?.costLabel ?? "label"}
              value={params.get("by") ?? ""}
              onCommit={(by) => setParams({ by })}
            />
          )}
          <span class="end">{filter}</span>
        </div>
        <Async of={loaded}>{view}</Async>
      </Card>
    </>
  );
}
