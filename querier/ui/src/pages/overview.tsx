import { useState } from "preact/hooks";
import { chosenTenant, type Session, useApi } from "../api";
import { Async, Badge, Card, Notice, Stat, Table, Tabs } from "../components";
import { agentName, ago, count, plural, rate } from "../format";
import { nodeProblems } from "../health";
import { link } from "../route";
import type { NodeStatus, Ring, Sender, Senders, TenantUsage } from "../types";
import { recentRejections } from "./senders";

interface Problem {
  text: string;
  fix: string;
  page: string;
}

function problemsOf(senders: Senders, nodes: NodeStatus[], tenants: TenantUsage[], ring?: Ring): Problem[] {
  const problems: Problem[] = [];
  const add = (page: string, text: string, fix: string) => problems.push({ page, text, fix });
  if (ring?.incomplete) {
    const fix = "Start the nodes on their old disks, or run `narthex tools ring accept-loss`.";
    add("cluster", "Disks are missing, and acknowledged samples may be lost.", fix);
  } else if (ring?.under_replicated.length) {
    const fix = "Take no other node out until the repair has finished. `narthex tools ring wait` starts it now.";
    add("cluster", "Some samples are under-replicated.", fix);
  }
  const away = ring?.members.filter((member) => !member.reachable && member.state !== "GONE") ?? [];
  const down = new Set([...away.map((member) => member.address), ...nodes.filter((n) => n.error).map((n) => n.node)]);
  for (const node of down) {
    add("cluster", `Node ${node} does not respond.`, "Restart it, or check the network to its gRPC port.");
  }
  const byReason = new Map<string, { fix: string; senders: Sender[] }>();
  for (const sender of senders.senders) {
    for (const { reason, fix } of recentRejections(sender, senders.now)) {
      byReason.set(reason, { fix, senders: [...(byReason.get(reason)?.senders ?? []), sender] });
    }
  }
  // The ring and the senders tell more about these than a node does.
  const isCovered: Record<string, boolean> = {
    NarthexUnderReplicated: Boolean(ring?.incomplete || ring?.under_replicated.length),
    NarthexPeerUnreachable: down.size > 0,
    NarthexEndpointDown: down.size > 0,
    NarthexSamplesRejected: byReason.size > 0,
  };
  for (const { alert = "", text, fix } of nodeProblems(nodes)) {
    if (!isCovered[alert]) add("cluster", text, fix);
  }
  for (const [reason, { fix, senders }] of byReason) {
    const who = (senders.length === 1 && senders[0]?.agent) || plural(senders.length, "sender");
    add("senders", `Writes of ${who} are rejected: ${reason}.`, fix);
  }
  for (const { tenant, series, limits } of tenants) {
    const share = series / (limits.active_series_max ?? Infinity);
    if (share >= 0.8) {
      const text = `Tenant ${tenant} uses ${Math.round(share * 100)}% of its series limit.`;
      add("tenants", text, "Drop its largest metrics, or raise active_series_max.");
    }
  }
  return problems;
}

function snippets(): Record<string, string> {
  const tenant = chosenTenant();
  const base = `${location.origin}${location.pathname}${tenant && `t/${tenant}/`}`;
  return {
    Prometheus: `# prometheus.yml\nremote_write:\n  - url: ${base}api/v1/write`,
    Alloy: `prometheus.remote_write "narthex" {\n  endpoint {\n    url = "${base}api/v1/write"\n  }\n}`,
    vmagent: `vmagent -promscrape.config=scrape.yml -remoteWrite.url=${base}api/v1/write`,
    OpenTelemetry: `exporters:\n  otlphttp:\n    metrics_endpoint: ${base}v1/metrics`,
    Telegraf: `[[outputs.influxdb]]\n  urls = ["${base.slice(0, -1)}"]\n  skip_database_creation = true`,
    curl: `curl --data-binary 'hello 1' ${base}api/v1/import/prometheus`,
  };
}

function FirstSample({ isReceiver }: { isReceiver: boolean }) {
  const [agent, setAgent] = useState("Prometheus");
  const all = snippets();
  return (
    <Card title="Send your first sample">
      <p>Point an agent at a receiver. This page changes as soon as a sample arrives.</p>
      {!isReceiver && (
        <Notice tone="plain">This process only serves queries: use the address of a receiver below.</Notice>
      )}
      <Tabs label="Agent" tabs={Object.keys(all)} chosen={agent} onChoose={setAgent} />
      <pre>{all[agent]}</pre>
    </Card>
  );
}

export function Overview({ session }: { session: Session }) {
  const all = session.mayReadCluster;
  const senders = useApi<Senders>(all ? "cluster/senders" : "senders", 3);
  const usage = useApi<TenantUsage[]>(all ? "cluster/tenants" : "status/usage", 3);
  const nodes = useApi<NodeStatus[]>(all && "cluster/nodes", 5);
  const ring = useApi<Ring>(session.hasRing && "cluster/ring", 5);
  const error = senders.error ?? usage.error ?? nodes.error ?? ring.error;
  const isLoaded = usage.data && (nodes.data || !all) && (ring.data || !session.hasRing);
  return (
    <Async of={{ data: isLoaded ? senders.data : undefined, error }}>
      {(data) => {
        const tenants = usage.data ?? [];
        const problems = problemsOf(data, nodes.data ?? [], tenants, ring.data);
        const series = tenants.reduce((sum, tenant) => sum + tenant.series, 0);
        const samples = data.senders.reduce((sum, sender) => sum + sender.samplesPerSecond, 0);
        const active = data.senders.filter((sender) => sender.samplesPerSecond > 0);
        const isEmpty = !series && data.senders.every((sender) => !sender.samples);
        const members = ring.data?.members.filter((member) => member.state !== "GONE") ?? [];
        const up = members.filter((member) => member.reachable).length;
        const upload = Math.max(0, ...(nodes.data ?? []).map((node) => node.lastUploadAt ?? 0));
        const [tone, health] = problems.length
          ? ["warn", `${plural(problems.length, "problem needs", "problems need")} attention.`]
          : isEmpty
            ? ["plain", "Narthex is running and waiting for samples."]
            : ["good", `Narthex is healthy and receives samples from ${plural(active.length, "sender")}.`];
        return (
          <>
            <p class={`health ${tone}`} role="status">
              {health}
            </p>
            <div class="stats">
              <Stat label="Samples per second" value={rate(samples)} note={`from ${plural(active.length, "sender")}`} />
              <Stat label="Active series" value={count(series)} note={`in ${plural(tenants.length, "tenant")}`} />
              {ring.data && (
                <Stat
                  label="Replication"
                  value={plural(Math.min(ring.data.replication_factor, members.length), "copy", "copies")}
                  note={`${up} of ${plural(members.length, "node")} up`}
                />
              )}
              {all && (
                <Stat
                  label="Last upload"
                  value={upload ? ago(upload, data.now) : "None yet"}
                  note="a block is cut every two hours"
                />
              )}
            </div>
            {problems.length > 0 && (
              <Card title="Problems">
                <ul class="problems">
                  {problems.map(({ text, fix, page }) => (
                    <li key={text}>
                      <a href={link(page)}>{text}</a>
                      <span class="muted">{fix}</span>
                    </li>
                  ))}
                </ul>
              </Card>
            )}
            {isEmpty ? (
              <FirstSample isReceiver={session.hasRing} />
            ) : (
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
            )}
          </>
        );
      }}
    </Async>
  );
}
