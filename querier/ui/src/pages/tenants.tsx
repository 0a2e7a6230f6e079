import { type Session, shownTenant, useApi } from "../api";
import { Async, Bar, Card, Notice, Table, usePageFilter } from "../components";
import { bytes, count, duration, rate } from "../format";
import { link } from "../route";
import type { TenantUsage } from "../types";

type Entry = { name: string; value: number };

interface HeadStats {
  headStats: { numSeries: number };
  seriesCountByMetricName: Entry[];
  labelValueCountByLabelName: Entry[];
  memoryInBytesByLabelName: Entry[];
  seriesCountByLabelValuePair: Entry[];
}

function Usage({ used, limit, show }: { used: number; limit?: number; show: (value: number) => string }) {
  return (
    <>
      {show(used)} <span class="muted">{limit === undefined ? "(no limit)" : `of ${count(limit)}`}</span>
      {limit !== undefined && <Bar share={used / limit} isLimit />}
    </>
  );
}

function Top(props: {
  title: string;
  of: [string, string];
  entries: Entry[];
  show?: typeof count;
  place: (name: string) => Record<string, string>;
}) {
  const { entries, show = count } = props;
  const name = ({ name }: Entry) => <a href={link("usage", props.place(name))}>{name}</a>;
  return (
    <Card title={props.title}>
      <Table
        label={props.title}
        rows={entries}
        empty="This tenant has no active series."
        columns={[
          { title: props.of[0], cell: (entry) => <code>{name(entry)}</code> },
          {
            title: props.of[1],
            numeric: true,
            cell: (entry) => (
              <>
                {show(entry.value)}
                <Bar share={entry.value / (entries[0]?.value ?? 1)} />
              </>
            ),
          },
        ]}
      />
    </Card>
  );
}

function placeOfPair(pair: string): Record<string, string> {
  const [label = "", value = ""] = pair.split(/=(.*)/s);
  return label === "__name__" ? { metric: value } : { label, value };
}

export function Tenants({ session }: { session: Session }) {
  const usage = useApi<TenantUsage[]>(session.mayReadCluster ? "cluster/tenants" : "status/usage", 10);
  const stats = useApi<HeadStats>("status/tsdb?limit=10");
  const [filter, matches] = usePageFilter("Filter tenants");
  const churn = (tenant: TenantUsage) =>
    tenant.newSeriesSeconds ? `${count(tenant.newSeries)} in ${duration(tenant.newSeriesSeconds * 1000)}` : "–";
  return (
    <>
      <Card title="Usage and limits" actions={session.mayReadCluster && filter}>
        <Async of={usage}>
          {(tenants) => (
            <Table
              label="Tenants"
              rows={tenants.filter(({ tenant }) => matches(tenant))}
              empty={tenants.length ? "No tenant matches the filter." : "No receiver has series in memory."}
              columns={[
                { title: "Tenant", cell: ({ tenant }) => <a href={link("tenants", { tenant })}>{tenant}</a> },
                {
                  title: "Active series",
                  numeric: true,
                  cell: (row) => <Usage used={row.series} limit={row.limits.active_series_max} show={count} />,
                },
                {
                  title: "Samples/s",
                  numeric: true,
                  cell: (row) => (
                    <Usage used={row.samplesPerSecond} limit={row.limits.samples_per_second_max} show={rate} />
                  ),
                },
                { title: "Churn (new series)", numeric: true, cell: churn },
                {
                  title: "Details",
                  numeric: true,
                  cell: ({ tenant }) => <a href={link("usage", { tenant })}>Metrics</a>,
                },
              ]}
            />
          )}
        </Async>
      </Card>
      <h2 class="section">
        Cardinality of {shownTenant(session)}
        {stats.data && <span class="muted"> · {count(stats.data.headStats.numSeries)} active series</span>}
      </h2>
      <Async of={stats}>
        {(data) =>
          !data.headStats.numSeries ? (
            <Notice tone="plain">
              No receiver has active series of this tenant. <a href={link("usage")}>The Usage page</a> also covers
              blocks and sidecars.
            </Notice>
          ) : (
            <div class="columns">
              <Top
                title="Largest metrics"
                of={["Metric", "Series"]}
                entries={data.seriesCountByMetricName}
                place={(metric) => ({ metric })}
              />
              <Top
                title="Labels with most values"
                of={["Label", "Values"]}
                entries={data.labelValueCountByLabelName}
                place={(label) => ({ label })}
              />
              <Top
                title="Most common label pairs"
                of={["Pair", "Series"]}
                entries={data.seriesCountByLabelValuePair}
                place={placeOfPair}
              />
              <Top
                title="Labels by size"
                of={["Label", "Size"]}
                entries={data.memoryInBytesByLabelName}
                show={bytes}
                place={(label) => ({ label })}
              />
            </div>
          )
        }
      </Async>
    </>
  );
}
