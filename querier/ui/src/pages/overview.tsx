import { type Session, useApi } from "../api";
import { Async, Badge, Card, Stat, Table, type Tone } from "../components";
import { agentName, ago, bytes, count, plural, rate } from "../format";
import { FirstSample } from "../overview/first";
import { concernsBlocks, type Facts, type Problem, problemsOf } from "../overview/problems";
import { Trends } from "../overview/trends";
import { link } from "../route";
import { Rings, Stores, useRings } from "../sources";
import { Prose } from "../text";
import type { Block, NodeStatus, Senders, Store, TenantUsage } from "../types";

type Props = { session: Session; facts: Facts };

const DUTIES: Record<string, string> = {
  store: "serves blocks from the bucket",
  compact: "compacts the bucket",
  sidecar: "serves its Prometheus",
  "query-frontend": "splits and caches queries",
};

const isQuerier = (session: Session) => session.hasViews && !session.hasRing;
const activeSenders = ({ senders }: Facts) => senders.senders.filter((sender) => sender.samplesPerSecond > 0);
const hasSamples = ({ tenants, senders }: Facts) =>
  tenants.some((tenant) => tenant.series) || senders.senders.some((sender) => sender.samples);

/** Whether the process reads from something other than the members of a ring. */
function hasEndpoints({ rings, stores }: Facts): boolean {
  const members = new Set(rings.flatMap((ring) => [ring.node, ...ring.members.map((member) => member.address)]));
  return stores.some((store) => !members.has(store.name));
}

const isWaiting = ({ session, facts }: Props) =>
  session.hasRing && !session.isRuler && !hasSamples(facts) && !hasEndpoints(facts);

function headline({ session, facts }: Props, problems: Problem[]): [Tone, string] {
  if (problems.length)
    return [
      problems[0]?.isCritical ? "bad" : "warn",
      `${plural(problems.length, "problem needs", "problems need")} attention.`,
    ];
  if (isWaiting({ session, facts })) return ["plain", "Narthex is running and waiting for samples."];
  // Only a caller who may read the cluster learns of the nodes' problems.
  const healthy = (duty: string): [Tone, string] =>
    session.mayReadCluster ? ["good", `Narthex is healthy and ${duty}.`] : ["plain", `Narthex is running and ${duty}.`];
  if (!session.hasViews) return healthy(DUTIES[facts.nodes[0]?.role ?? ""] ?? "running");
  if (session.isRuler) return healthy("evaluates rules");
  if (session.hasRing && hasSamples(facts)) {
    const { length } = activeSenders(facts);
    return length
      ? healthy(`receives samples from ${plural(length, "sender")}`)
      : ["warn", "No samples have arrived in the last two minutes."];
  }
  if (!session.mayReadCluster) return ["plain", "Narthex is running and serves queries."];
  const sources = facts.stores.length + Number(isQuerier(session) && session.hasBucket);
  return sources
    ? healthy(`reads from ${plural(sources, "source")}`)
    : ["warn", "This querier has no sources. Add some with --endpoint."];
}

function Figures({ session, facts }: Props) {
  const { tenants, rings, stores, nodes, senders } = facts;
  const blocks = useApi<Block[]>(isQuerier(session) && session.mayReadCluster && "cluster/blocks", 300);
  const sum = (values: number[]) => values.reduce((sum, value) => sum + value, 0);
  const [active, upload] = [activeSenders(facts), Math.max(0, ...nodes.map((node) => node.lastUploadAt ?? 0))];
  const living = rings.map((ring) => ring.members.filter((member) => member.state !== "GONE"));
  const copies = Math.min(...rings.map((ring, index) => Math.min(ring.replication_factor, living[index]?.length ?? 0)));
  const members = living.flat();
  const free = nodes.flatMap((node) => node.diskFreeBytes ?? []);
  const days = Math.min(...nodes.map((node) => node.diskDaysLeft ?? Infinity));
  return (
    <div class="stats">
      {(rings.length > 0 || hasSamples(facts)) && (
        <>
          {session.mayReadCluster ? (
            <Stat label="Senders" value={count(active.length)} note="in the last two minutes" />
          ) : (
            <Stat
              label="Samples per second"
              value={rate(sum(active.map((sender) => sender.samplesPerSecond)))}
              note={`from ${plural(active.length, "sender")}`}
            />
          )}
          <Stat
            label="Active series"
            value={count(sum(tenants.map((tenant) => tenant.series)))}
            note={`in ${plural(tenants.length, "tenant")}`}
          />
        </>
      )}
      {rings.length > 0 && (
        <Stat
          label="Replication"
          value={plural(copies, "copy", "copies")}
          note={`${members.filter((member) => member.reachable).length} of ${plural(members.length, "node")} up`}
        />
      )}
      {hasEndpoints(facts) && (
        <Stat label="Sources" value={`${stores.filter((store) => !store.lastError).length} of ${stores.length} up`} />
      )}
      {!!blocks.data?.length && (
        <Stat
          label="Blocks"
          value={count(blocks.data.length)}
          note={`${blocks.warnings?.length ? "at least " : ""}${bytes(sum(blocks.data.map((block) => block.bytes)))} on Narthex sources`}
        />
      )}
      {free.length > 0 && (
        <Stat
          label={free.length > 1 ? "Least free disk" : "Free disk"}
          value={bytes(Math.min(...free))}
          note={days < 3650 ? `full in about ${plural(Math.ceil(days), "day")}` : "no growth seen"}
        />
      )}
      {session.mayReadCluster && (upload > 0 || rings.length > 0) && (
        <Stat
          label="Last upload"
          value={upload ? ago(upload, senders.now) : "None yet"}
          note="a block is cut every two hours"
        />
      )}
    </div>
  );
}

function Problems({ problems, session }: { problems: Problem[]; session: Session }) {
  return (
    <Card title="Problems">
      <ul class="problems">
        {problems.map(({ text, fix, page, params, alert, isCritical }) => (
          <li key={text} class={isCritical ? "bad" : "warn"}>
            <div class="controls">
              {session.pages.includes(page) ? <a href={link(page, params)}>{text}</a> : <strong>{text}</strong>}
              {isCritical && <Badge tone="bad">critical</Badge>}
              {params?.tenant && <Badge tone="plain">{params.tenant}</Badge>}
              {alert && <Badge tone="plain">{alert}</Badge>}
            </div>
            <span class="muted">
              <Prose text={fix} />
            </span>
          </li>
        ))}
      </ul>
    </Card>
  );
}

/** The nodes of a ring share a bucket, so each kind of advice is shown once. */
function Advice({ nodes }: { nodes: NodeStatus[] }) {
  const byFix = new Map(nodes.flatMap((node) => node.advice ?? []).map((advice) => [advice.fix, advice.text]));
  if (!byFix.size) return null;
  return (
    <Card title="Advice">
      {[...byFix].map(([fix, text]) => (
        <p key={fix}>
          <strong>{text}</strong>{" "}
          <span class="muted">
            <Prose text={fix} />
          </span>
        </p>
      ))}
    </Card>
  );
}

function BusiestSenders({ facts }: { facts: Facts }) {
  const active = activeSenders(facts);
  return (
    <Card title="Busiest senders" actions={<a href={link("senders")}>All senders</a>}>
      <Table
        label="Busiest senders"
        rows={active.toSorted((a, b) => b.samplesPerSecond - a.samplesPerSecond).slice(0, 5)}
        empty="Nothing was sent in the last two minutes."
        columns={[
          { title: "Agent", cell: agentName },
          { title: "Address", cell: (sender) => <code>{sender.address || "–"}</code> },
          { title: "Tenant", cell: (sender) => <Badge tone="plain">{sender.tenant}</Badge> },
          { title: "Samples/s", numeric: true, cell: (sender) => rate(sender.samplesPerSecond) },
        ]}
      />
    </Card>
  );
}

export function Overview({ session }: { session: Session }) {
  const { mayReadCluster: all, hasViews } = session;
  const senders = useApi<Senders>(hasViews && (all ? "cluster/senders" : "senders"), 3);
  const tenants = useApi<TenantUsage[]>(hasViews && (all ? "cluster/tenants" : "status/usage"), 3);
  const nodes = useApi<NodeStatus[]>(all && "cluster/nodes", 5);
  const stores = useApi<Record<string, Store[]>>(all && hasViews && "stores", 5);
  const rings = useRings(session);
  const needsBlocks = session.hasBucket && concernsBlocks(nodes.data ?? []);
  const timeline = useApi<Pick<Facts, "blocks">>(needsBlocks && "blocks/timeline", 300);
  const plan = useApi<Pick<Facts, "obstacles">>(needsBlocks && "blocks", 300);
  // A query frontend forwards this request, and has no other way to learn that its querier is gone.
  const downstream = useApi(!hasViews && session.pages.includes("query") && "format_query?query=1", 10);
  const needed = [rings, hasViews && senders, hasViews && tenants, all && nodes, all && hasViews && stores].filter(
    (part) => !!part,
  );
  const facts: Facts = {
    senders: senders.data ?? { now: Date.now(), senders: [] },
    tenants: tenants.data ?? [],
    nodes: nodes.data ?? [],
    rings: rings.data ?? [],
    stores: Object.values(stores.data ?? {}).flat(),
    blocks: timeline.data?.blocks,
    obstacles: plan.data?.obstacles,
  };
  const [problems, error] = [problemsOf(facts), needed.find((part) => part.error)?.error];
  if (downstream.error && (downstream.error.status || 500) >= 500 && !error) {
    problems.unshift({
      page: "",
      text: "The downstream querier does not respond.",
      fix: downstream.error.message,
      isCritical: true,
    });
  }
  // For other callers, the problems already name the nodes that the figures lack.
  const warnings = all ? [] : [...new Set([senders, tenants].flatMap((part) => part.warnings ?? []))];
  const [tone, health] = error ? ["plain", "The current state is unknown."] : headline({ session, facts }, problems);
  return (
    <Async of={{ data: needed.every((part) => part.data) || undefined, error, warnings }}>
      {() => (
        <>
          <p class={`health ${tone}`} role="status">
            {health}
          </p>
          {problems.length > 0 && <Problems {...{ problems, session }} />}
          {isWaiting({ session, facts }) && <FirstSample />}
          {all && <Trends hasQueries={session.pages.includes("query")} />}
          <Figures {...{ session, facts }} />
          <Advice nodes={facts.nodes} />
          {isQuerier(session) && <Rings rings={rings} nodes={facts.nodes} />}
          {hasEndpoints(facts) && <Stores stores={stores} />}
          {hasSamples(facts) && <BusiestSenders facts={facts} />}
        </>
      )}
    </Async>
  );
}
