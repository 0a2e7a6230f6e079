import { useState } from "preact/hooks";
import { type Labels, post, type Session, useApi } from "../api";
import { Async, Badge, Card, type Column, Empty, Field, Table, usePageFilter } from "../components";
import { Confirm } from "../dialog";
import { ago, duration, selector } from "../format";
import { NodeNotices } from "../health";
import { currentRoute, link, setParams } from "../route";
import { Rings, Stores, useRings } from "../sources";
import type { NodeStatus, Store } from "../types";

interface Query {
  id: string;
  node: string;
  tenant: string;
  credential?: string;
  query: string;
  caller: string;
  startedAt: number;
  seconds: number;
  succeeded?: boolean;
}

interface Location {
  node: string;
  place: string;
  block?: string;
  series: Labels[];
}

function Queries({ session }: { session: Session }) {
  const queries = useApi<{ active: Query[]; slow: Query[] }>(
    session.mayReadCluster ? "cluster/queries" : "status/queries",
    2,
  );
  const [chosen, setChosen] = useState<Query>();
  const cancel = async ({ id, tenant }: Query) => {
    const { data, warnings } = await post<{ canceled: boolean }>("admin/queries/cancel", { id }, tenant);
    if (!data.canceled) throw new Error(warnings[0] ?? "The query has already ended.");
  };
  const state = (query: Query) => {
    if (query.succeeded === undefined) return <Badge tone="good">running</Badge>;
    return <Badge tone={query.succeeded ? "warn" : "bad"}>{query.succeeded ? "slow" : "failed"}</Badge>;
  };
  const columns: Column<Query>[] = [
    { title: "State", cell: state },
    {
      title: "Query",
      cell: ({ query, tenant, caller }) => (
        <a href={link("query", { tenant, "g0.expr": query })} title={caller}>
          <code>{query}</code>
        </a>
      ),
    },
    { title: "Tenant", cell: (query) => query.tenant },
    { title: "Credential", cell: (query) => query.credential ?? "–" },
    { title: "Node", cell: (query) => <code>{query.node}</code> },
    { title: "Started", numeric: true, cell: (query) => ago(query.startedAt) },
    { title: "Duration", numeric: true, cell: (query) => duration(query.seconds * 1000) },
  ];
  if (session.mayAdminister) {
    const button = (query: Query) =>
      query.succeeded === undefined && (
        <button type="button" onClick={() => setChosen(query)}>
          Cancel…
        </button>
      );
    columns.push({ title: "Action", numeric: true, cell: button });
  }
  return (
    <Card title="Running and slow queries">
      {chosen && (
        <Confirm
          title="Cancel this query?"
          action="Cancel the query"
          onConfirm={() => cancel(chosen)}
          onClose={() => setChosen(undefined)}
        >
          <pre>{chosen.query}</pre>
          <p>Its client gets an error.</p>
        </Confirm>
      )}
      <Async of={queries}>
        {({ active, slow }) => (
          <Table
            label="Queries"
            rows={[...active, ...slow]}
            columns={columns}
            empty="No query is running, and none was slow."
          />
        )}
      </Async>
    </Card>
  );
}

function Locate() {
  const match = currentRoute().params.get("match") ?? "";
  const found = useApi<Location[]>(match !== "" && `status/locate?${new URLSearchParams({ "match[]": match })}`);
  return (
    <Card title="Find a series">
      <div class="controls">
        <Field
          label="Selector"
          size={60}
          placeholder='up{job="node"}'
          value={match}
          onCommit={(match) => setParams({ match })}
        />
      </div>
      {match === "" ? (
        <Empty>Enter a selector to see which nodes and blocks hold its series.</Empty>
      ) : (
        <Async of={found}>
          {(places) => (
            <Table
              label="Places that hold the series"
              rows={places}
              empty="No node and no block holds a matching series. The Senders page shows what was rejected."
              columns={[
                { title: "Place", cell: (row) => <Badge tone="plain">{row.place}</Badge> },
                { title: "Node", cell: (row) => (row.place === "bucket" ? "–" : <code>{row.node}</code>) },
                { title: "Block", cell: (row) => (row.block ? <code>{row.block}</code> : "–") },
                {
                  title: "First matches",
                  cell: (row) =>
                    row.series.map(selector).map((text) => (
                      <code class="line" key={text}>
                        {text}
                      </code>
                    )),
                },
              ]}
            />
          )}
        </Async>
      )}
    </Card>
  );
}

function Configuration() {
  const flags = useApi<Labels>("status/flags");
  const [filter, matches] = usePageFilter("Filter settings");
  const [isLinked] = useState(() => currentRoute().params.has("search"));
  return (
    <details class="card" open={isLinked}>
      <summary>Configuration of this node (secrets are left out)</summary>
      {filter}
      <Async of={flags}>
        {(data) => (
          <Table
            label="Settings"
            rows={Object.entries(data).filter((entry) => matches(entry.join(" ")))}
            empty="No setting matches the filter."
            columns={[
              { title: "Flag", cell: ([name]) => <code>--{name}</code> },
              { title: "Value", cell: ([, value]) => <code>{value}</code> },
            ]}
          />
        )}
      </Async>
    </details>
  );
}

export function Cluster({ session }: { session: Session }) {
  const rings = useRings(session);
  const stores = useApi<Record<string, Store[]>>(session.mayReadCluster && "stores", 5);
  const nodes = useApi<NodeStatus[]>(session.mayReadCluster && "cluster/nodes", 5).data ?? [];
  return (
    <>
      <NodeNotices nodes={nodes} />
      <Rings rings={rings} nodes={nodes} />
      {session.mayReadCluster && <Stores stores={stores} />}
      <Locate />
      <Queries session={session} />
      {session.mayReadCluster && <Configuration />}
    </>
  );
}
