import { chosenTenant, type Labels, type Session, useApi } from "../api";
import { Async, Badge, Card, Table, usePageFilter } from "../components";
import { agentName, ago, count, duration, rate } from "../format";
import { RECENT_MS, recentRejections } from "../health";
import { Prose } from "../text";
import type { Sender, Senders } from "../types";

const PROTOCOLS: Labels = {
  "1.0": "Remote write 1.0",
  "2.0": "Remote write 2.0",
  otlp: "OTLP",
  text: "Prometheus text",
  influx: "Influx",
  unknown: "Unknown",
};

const WARNINGS = ["merged_resources", "overlapping_deltas", "doubtful_body"];

function State({ sender, now }: { sender: Sender; now: number }) {
  const reasons = recentRejections(sender, now).map((rejection) => rejection.reason);
  if (reasons.some((reason) => !WARNINGS.includes(reason))) return <Badge tone="bad">rejected</Badge>;
  if (reasons.includes("doubtful_body")) return <Badge tone="warn">doubtful</Badge>;
  if (reasons.length) return <Badge tone="warn">merged</Badge>;
  if (now - sender.lastSeen > RECENT_MS) return <Badge tone="warn">silent</Badge>;
  if ((sender.lagMs ?? 0) > RECENT_MS) return <Badge tone="warn">behind</Badge>;
  return <Badge tone="good">sending</Badge>;
}

function Rejections({ sender, now }: { sender: Sender; now: number }) {
  return (
    <ul class="rejections">
      {sender.rejections.map(({ reason, count: times, lastAt, example, fix }) => (
        <li key={reason} class={now - lastAt < RECENT_MS ? "bad" : undefined}>
          <span>
            <strong>{reason}</strong>{" "}
            <span class="muted">
              {count(times)}×, last {ago(lastAt, now)}
            </span>
          </span>
          <code>{example}</code>
          <span>
            <strong>Fix:</strong> <Prose text={fix} />
          </span>
        </li>
      ))}
    </ul>
  );
}

export function SendersPage({ session }: { session: Session }) {
  const all = session.mayReadCluster && !chosenTenant();
  const loaded = useApi<Senders>(all ? "cluster/senders" : "senders", 5);
  const [filter, matches] = usePageFilter("Filter senders");
  return (
    <Card title={all ? "Senders of all tenants" : "Senders"} actions={filter}>
      <Async of={loaded}>
        {({ senders, now }) => (
          <Table
            label="Senders"
            rows={senders.filter((sender) => matches(JSON.stringify(sender)))}
            empty={
              senders.length
                ? "No sender matches the filter."
                : !session.hasRing
                  ? "No receiver behind this querier has had a write. For a Prometheus with a sidecar, see its targets on the Rules page."
                  : all
                    ? "No write has arrived since the nodes started."
                    : "No write has arrived since the nodes started. Requests with wrong credentials are listed only among the senders of all tenants."
            }
            columns={[
              { title: "State", cell: (sender) => <State sender={sender} now={now} /> },
              { title: "Agent", cell: agentName },
              {
                title: "Address",
                cell: (sender) => <code title={`Received by ${sender.nodes.join(", ")}`}>{sender.address || "–"}</code>,
              },
              { title: "Tenant", cell: (sender) => sender.tenant || <span class="muted">unknown</span> },
              ...(senders.some((sender) => sender.credential)
                ? [{ title: "Credential", cell: (sender: Sender) => sender.credential || "–" }]
                : []),
              { title: "Protocol", cell: (sender) => PROTOCOLS[sender.protocol] ?? sender.protocol },
              { title: "Samples/s", numeric: true, cell: (sender) => rate(sender.samplesPerSecond) },
              { title: "Lag", numeric: true, cell: (sender) => (sender.lagMs === null ? "–" : duration(sender.lagMs)) },
              { title: "Last seen", numeric: true, cell: (sender) => ago(sender.lastSeen, now) },
            ]}
            detail={(sender) => sender.rejections.length > 0 && <Rejections sender={sender} now={now} />}
          />
        )}
      </Async>
    </Card>
  );
}
