// The rings and stores that a process reads from.

import { type Loaded, type Session, useApi } from "./api";
import { Async, Badge, Bar, Card, Chips, Notice, Table } from "./components";
import { ago, count, plural, selector } from "./format";
import { time, zoneName } from "./time";
import type { NodeStatus, Ring, Store } from "./types";

/** The ring of a member, or the rings behind a querier. */
export function useRings({ hasRing, hasViews, mayReadCluster }: Session): Loaded<Ring[]> {
  const path = hasRing ? "cluster/ring" : hasViews && mayReadCluster && "cluster/rings";
  const { data, error } = useApi<Ring | Ring[]>(path, 5);
  return { data: path ? data && [data].flat() : [], error };
}

const isGone = (member: Ring["members"][number]) => member.state === "GONE";

function Members({ ring, nodes }: { ring: Ring; nodes: NodeStatus[] }) {
  // The member that describes the ring may be known here under another address than in the ring.
  const own = ring.members.find((member) => member.id === ring.this)?.address;
  const status = (address: string) =>
    nodes.find(({ node }) => node === (address === own ? (ring.node ?? nodes[0]?.node) : address));
  const total = ring.members.reduce((sum, member) => sum + (status(member.address)?.series ?? 0), 0);
  const zones = new Set(ring.members.map((member) => member.zone).filter(Boolean));
  const groups = ring.group_shares?.length ?? 0;
  const moved = Math.round(100 * (ring.groups_changeover ?? 1));
  return (
    <>
      <p class="muted">
        Replication factor {ring.replication_factor}, {plural(ring.members.filter((m) => !isGone(m)).length, "member")}
        {zones.size > 0 && ` in ${plural(zones.size, "zone")}`}
        {groups > 1 && `, ${groups} replica groups`}.
        {groups > 1 && moved < 100 && ` ${moved}% of the series have moved to their groups.`}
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
          { title: "Groups", cell: (member) => member.groups?.join(", ") || "–" },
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

export function Rings({ rings, nodes }: { rings: Loaded<Ring[]>; nodes: NodeStatus[] }) {
  return (
    <Async of={rings}>
      {(all) =>
        all.map((ring, index) => (
          <Card key={index} title="Ring">
            <Members ring={ring} nodes={nodes} />
          </Card>
        ))
      }
    </Async>
  );
}

export function Stores({ stores }: { stores: Loaded<Record<string, Store[]>> }) {
  const span = ({ minTime, maxTime }: Store) =>
    minTime > maxTime
      ? "empty"
      : minTime < -1e15 && maxTime > 1e15
        ? "any"
        : maxTime > 1e15
          ? `since ${time(minTime)}`
          : `${time(minTime)} to ${time(maxTime)}`;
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
                cell: (s) => (
                  <>
                    {s.labelSets.slice(0, 5).map((set) => (
                      <Chips key={selector(set)} labels={set} />
                    ))}
                    {s.labelSets.length > 5 && <span class="muted">and {count(s.labelSets.length - 5)} more</span>}
                  </>
                ),
              },
              { title: `Time range (${zoneName()})`, cell: span },
              {
                title: "Checked",
                numeric: true,
                cell: (s) => (Date.parse(s.lastCheck) > 0 ? ago(Date.parse(s.lastCheck)) : "never"),
              },
            ]}
            detail={(store) => store.lastError && <code class="line bad">{store.lastError}</code>}
          />
        )}
      </Async>
    </Card>
  );
}
