import { useState } from "preact/hooks";
import { call, type Labels, type Session, useApi } from "../api";
import { Async, Badge, Bar, Card, Chips, type Column, Empty, Field, Notice, Table, useFilter } from "../components";
import { ago, count, duration, plural, selector, time } from "../format";
import { NodeNotices } from "../health";
import { currentRoute, link, setParams } from "../route";
import type { NodeStatus, Ring } from "../types";

interface Store {
  name: string;
  lastCheck: string;
  lastError: string | null;
  labelSets: Labels[];
  minTime: number;
  maxTime: number;
}

interface Query {
  id: string;
  node: string;
  tenant: string;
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

const isGone = (member: Ring["members"][number]) => member.state === "GONE";

function Members({ ring, nodes }: { ring: Ring; nodes: NodeStatus[] }) {
  // This node comes first, under its listening address, which may differ from its address in the ring.
  const own = ring.members.find((member) => member.id === ring.this)?.address;
  const status = (address: string) => (address === own ? nodes[0] : nodes.find((node) => node.node === address));
  const total = ring.members.reduce((sum, member) => sum + (status(member.address)?.series ?? 0), 0);
  const zones = new Set(ring.members.map((member) => member.zone).filter(Boolean));
  return (
    <>
      <p class="muted">
        Replication factor {ring.replication_factor}, {plural(ring.members.filter((m) => !isGone(m)).length, "member")}
        {zones.size > 0 && ` in ${plural(zones.size, "zone")}`}.
      </p>
      {ring.incomplete && <Notice tone="bad">Disks are missing, and acknowledged samples may be lost.</Notice>}
      {ring.under_replicated.length > 0 && (
        <Notice tone="warn">Some samples are under-replicated: {ring.under_replicated.join("; ")}.</Notice>
      )}
      <Table
        label="Ring members"
        rows={ring.members}
        empty="This node has not joined a ring yet."
        columns={[
          {
            title: "State",
            cell: (member) =>
              member.reachable || isGone(member) ? (
                <Badge tone={member.state === "ACTIVE" ? "good" : "warn"}>{member.state.toLowerCase()}</Badge>
              ) : (
                <Badge tone="bad">unreachable</Badge>
              ),
          },
          {
            title: "Address",
            cell: (member) => (
              <>
                <code>{member.address}</code> {member.id === ring.leader && <Badge tone="plain">leader</Badge>}
              </>
            ),
          },
          { title: "Zone", cell: (member) => member.zone || "–" },
          { title: "Version", cell: (member) => status(member.address)?.version ?? "–" },
          { title: "Weight", numeric: true, cell: (member) => member.weight ?? "–" },
          {
            title: "Series held",
            numeric: true,
            cell: ({ address }) => {
              const series = status(address)?.series;
              if (typeof series !== "number") return "–";
              return (
                <>
                  {count(series)} <span class="muted">({Math.round((100 * series) / (total || 1))}%)</span>
                  <Bar share={series / total} />
                </>
              );
            },
          },
        ]}
      />
    </>
  );
}

function Stores() {
  const stores = useApi<Record<string, Store[]>>("stores", 5);
  const span = ({ minTime, maxTime }: Store) =>
    minTime > maxTime ? "empty" : minTime < -1e15 && maxTime > 1e15 ? "any" : `${time(minTime)} to ${time(maxTime)}`;
  return (
    <Card title="Stores">
      <Async of={stores}>
        {(data) => (
          <Table
            label="Stores"
            rows={Object.entries(data).flatMap(([kind, list]) => list.map((store) => ({ kind, ...store })))}
            empty="This process reads only its own data."
            columns={[
              {
                title: "State",
                cell: (s) => <Badge tone={s.lastError ? "bad" : "good"}>{s.lastError ? "down" : "up"}</Badge>,
              },
              { title: "Address", cell: (store) => <code>{store.name}</code> },
              { title: "Kind", cell: (store) => store.kind },
              {
                title: "Labels",
                cell: (s) => s.labelSets.slice(0, 5).map((set) => <Chips key={selector(set)} labels={set} />),
              },
              { title: "Time range (UTC)", cell: span },
              {
                title: "Checked",
                numeric: true,
                cell: (s) => (Date.parse(s.lastCheck) ? ago(Date.parse(s.lastCheck)) : "never"),
              },
            ]}
            detail={(store) => store.lastError && <code class="bad">{store.lastError}</code>}
          />
        )}
      </Async>
    </Card>
  );
}

function Queries({ session }: { session: Session }) {
  const queries = useApi<{ active: Query[]; slow: Query[] }>(
    session.mayReadCluster ? "cluster/queries" : "status/queries",
    2,
  );
  const [error, setError] = useState("");
  const cancel = ({ id, tenant }: Query) =>
    call(`admin/queries/cancel?id=${id}`, { method: "POST" }, tenant).then(
      () => setError(""),
      (error) => setError(error.message),
    );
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
    { title: "Node", cell: (query) => <code>{query.node}</code> },
    { title: "Started", numeric: true, cell: (query) => ago(query.startedAt) },
    { title: "Duration", numeric: true, cell: (query) => duration(query.seconds * 1000) },
  ];
  if (session.mayAdminister) {
    const button = (query: Query) =>
      query.succeeded === undefined && (
        <button type="button" onClick={() => cancel(query)}>
          Cancel
        </button>
      );
    columns.push({ title: "Action", numeric: true, cell: button });
  }
  return (
    <Card title="Running and slow queries">
      {error && <Notice tone="bad">{error}</Notice>}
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
  const [filter, matches] = useFilter("Filter settings");
  return (
    <details class="card">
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
  const ring = useApi<Ring>(session.hasRing && "cluster/ring", 5);
  const nodes = useApi<NodeStatus[]>(session.mayReadCluster && "cluster/nodes", 5).data ?? [];
  return (
    <>
      <NodeNotices nodes={nodes} />
      {session.hasRing && (
        <Card title="Ring">
          <Async of={ring}>{(data) => <Members ring={data} nodes={nodes} />}</Async>
        </Card>
      )}
      {session.mayReadCluster && <Stores />}
      <Locate />
      <Queries session={session} />
      {session.mayReadCluster && <Configuration />}
    </>
  );
}
