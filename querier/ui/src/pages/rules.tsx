import { type Labels, useApi } from "../api";
import { Async, Badge, Card, Chips, Empty, Table, Tabs, type Tone, useFilter } from "../components";
import { ago, duration } from "../format";
import { currentRoute, link, setParams } from "../route";

interface Alert {
  labels: Labels;
  annotations: Labels;
  state: string;
  activeAt: string;
  value: string;
}

interface Rule {
  name: string;
  query: string;
  type: string;
  health: string;
  state?: string;
  lastError?: string;
  lastEvaluation: string;
  evaluationTime: number;
}

interface Group {
  name: string;
  file: string;
  interval: number;
  rules: Rule[];
}

interface Target {
  labels: Labels;
  scrapePool: string;
  scrapeUrl: string;
  health: string;
  lastError: string;
  lastScrape: string;
  lastScrapeDuration: number;
}

type Filter = { matches: (text: string) => boolean };

const TONES: Record<string, Tone> = { firing: "bad", err: "bad", down: "bad", pending: "warn", ok: "good", up: "good" };
const state = (name: string) => <Badge tone={TONES[name] ?? "plain"}>{name === "err" ? "error" : name}</Badge>;
const since = (text: string) => (Date.parse(text) > 0 ? ago(Date.parse(text)) : "never");

function Alerts({ matches }: Filter) {
  return (
    <Async of={useApi<{ alerts: Alert[] }>("alerts", 5)}>
      {({ alerts }) => (
        <Table
          label="Alerts"
          rows={alerts.filter((alert) => matches(JSON.stringify(alert))).sort((a, b) => a.state.localeCompare(b.state))}
          empty={alerts.length ? "No alert matches the filter." : "No alert is pending or firing."}
          columns={[
            { title: "State", cell: (alert) => state(alert.state) },
            { title: "Alert", cell: (alert) => <strong>{alert.labels.alertname}</strong> },
            { title: "Labels", cell: ({ labels: { alertname: _, ...labels } }) => <Chips labels={labels} /> },
            { title: "Value", numeric: true, cell: (alert) => String(Number(alert.value)) },
            { title: "Active since", numeric: true, cell: (alert) => since(alert.activeAt) },
          ]}
          detail={({ annotations }) =>
            Object.keys(annotations).length > 0 &&
            Object.entries(annotations).map(([name, text]) => (
              <div key={name}>
                <span class="muted">{name}:</span> {text}
              </div>
            ))
          }
        />
      )}
    </Async>
  );
}

function Groups({ matches }: Filter) {
  return (
    <Async of={useApi<{ groups: Group[] }>("rules?exclude_alerts=true", 5)}>
      {({ groups }) => {
        if (!groups.length) return <Empty>This tenant has no rules. Load some with --rule-file.</Empty>;
        const rows = groups.flatMap((group) => group.rules.map((rule) => ({ ...rule, group })));
        return (
          <Table
            label="Rules"
            rows={rows.filter((rule) =>
              matches(`${rule.group.name} ${rule.name} ${rule.query} ${rule.state} ${rule.health}`),
            )}
            empty="No rule matches the filter."
            columns={[
              { title: "State", cell: (rule) => state(rule.health === "ok" ? (rule.state ?? "ok") : rule.health) },
              { title: "Rule", cell: (rule) => <strong>{rule.name}</strong> },
              { title: "Type", cell: (rule) => rule.type },
              {
                title: "Group",
                cell: ({ group }) => (
                  <span title={group.file}>{`${group.name}, every ${duration(group.interval * 1000)}`}</span>
                ),
              },
              { title: "Evaluated", numeric: true, cell: (rule) => since(rule.lastEvaluation) },
              { title: "Duration", numeric: true, cell: (rule) => duration(rule.evaluationTime * 1000) },
            ]}
            detail={(rule) => (
              <>
                <a href={link("query", { "g0.expr": rule.query })}>
                  <code>{rule.query}</code>
                </a>
                {rule.lastError && <code class="line bad">{rule.lastError}</code>}
              </>
            )}
          />
        );
      }}
    </Async>
  );
}

function Targets({ matches }: Filter) {
  return (
    <Async of={useApi<{ activeTargets: Target[] }>("targets?state=active", 10)}>
      {({ activeTargets: targets }) => (
        <Table
          label="Targets"
          rows={targets
            .filter((target) => matches(JSON.stringify(target)))
            .sort((a, b) => a.health.localeCompare(b.health))}
          empty={
            targets.length
              ? "No target matches the filter."
              : "Narthex scrapes nothing itself. Targets appear here when a Prometheus sidecar is an endpoint."
          }
          columns={[
            { title: "State", cell: (target) => state(target.health) },
            { title: "Pool", cell: (target) => target.scrapePool },
            { title: "Address", cell: (target) => <code>{target.scrapeUrl}</code> },
            { title: "Labels", cell: (target) => <Chips labels={target.labels} /> },
            { title: "Scraped", numeric: true, cell: (target) => since(target.lastScrape) },
            { title: "Duration", numeric: true, cell: (target) => duration(target.lastScrapeDuration * 1000) },
          ]}
          detail={(target) => target.lastError && <code class="bad">{target.lastError}</code>}
        />
      )}
    </Async>
  );
}

const VIEWS = { alerts: Alerts, rules: Groups, targets: Targets };

export function Rules() {
  const wanted = currentRoute().params.get("tab") ?? "";
  const tab = Object.hasOwn(VIEWS, wanted) ? (wanted as keyof typeof VIEWS) : "alerts";
  const [filter, matches] = useFilter(`Filter ${tab}`);
  const View = VIEWS[tab];
  return (
    <Card title="Rules, alerts and targets" actions={filter}>
      <Tabs label="View" tabs={Object.keys(VIEWS)} chosen={tab} onChoose={(tab) => setParams({ tab })} />
      <View matches={matches} />
    </Card>
  );
}
