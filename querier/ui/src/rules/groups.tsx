// Rules by group, with their alerts.

import { useState } from "preact/hooks";
import { type Labels, useApi } from "../api";
import { Async, Card, Chips, Empty, Table } from "../components";
import { count, duration, exactDuration, selector } from "../format";
import { link } from "../route";
import { Annotations, type Filter, State, since, stateFilter, TONES } from "./parts";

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
  duration?: number;
  keepFiringFor?: number;
  labels?: Labels;
  annotations?: Labels;
  alerts?: Alert[];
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

const PAGE_GROUPS = 50;

/** With more rules that need attention, all start collapsed. */
const OPEN_MAX = 10;

/** Most urgent first. */
const URGENT = ["firing", "error", "pending"];

/** A rule keeps firing while its evaluation fails. */
const stateOf = ({ state, health }: Rule) => (health === "err" && state !== "firing" ? "error" : (state ?? health));

/** The filters that find a rule: a firing one can also be failing, or have pending alerts. */
const statesOf = (rule: Rule) => [
  ...new Set([
    stateOf(rule),
    ...(rule.health === "err" ? ["error"] : []),
    ...(rule.alerts ?? []).map(({ state }) => state),
  ]),
];

const urgency = ({ rules }: Group) =>
  [...URGENT, ""].findIndex((state) => !state || rules.some((rule) => stateOf(rule) === state));

const graph = (expr: string) => link("query", { "g0.expr": expr, "g0.tab": "graph" });

function Details({ rule }: { rule: Rule }) {
  const isAlerting = rule.type === "alerting";
  const output = selector(isAlerting ? { __name__: "ALERTS", alertname: rule.name } : { __name__: rule.name });
  return (
    <div class="stack">
      <pre>{rule.query}</pre>
      {rule.lastError && <code class={rule.health === "ok" ? "warn" : "bad"}>{rule.lastError}</code>}
      <div class="controls">
        <a href={graph(rule.query)}>Graph the expression</a>
        <a href={graph(output)}>{isAlerting ? "Alert history" : "Recorded series"}</a>
        <span class="muted">
          Evaluated {since(rule.lastEvaluation)}, in {duration(rule.evaluationTime * 1000)}
        </span>
      </div>
      {rule.alerts?.length ? (
        <Table
          label={`Alerts of ${rule.name}`}
          rows={rule.alerts.toSorted((a, b) => a.state.localeCompare(b.state))}
          empty=""
          columns={[
            { title: "State", cell: (alert) => <State name={alert.state} /> },
            { title: "Labels", cell: ({ labels: { alertname: _, ...labels } }) => <Chips labels={labels} /> },
            {
              title: "Value",
              numeric: true,
              cell: ({ value }) => (Number.isNaN(Number(value)) ? value : Number(value)),
            },
            { title: "Active since", numeric: true, cell: (alert) => since(alert.activeAt) },
          ]}
          detail={({ annotations }) => Object.keys(annotations ?? {}).length > 0 && <Annotations of={annotations} />}
        />
      ) : (
        <Annotations of={rule.annotations} />
      )}
    </div>
  );
}

function RuleEntry({ rule, startsOpen }: { rule: Rule; startsOpen: boolean }) {
  const [toggled, setToggled] = useState<boolean>();
  const [isOpen, state] = [toggled ?? startsOpen, stateOf(rule)];
  return (
    <details
      class={`entry rule ${TONES[state] ?? ""}`}
      open={isOpen}
      onToggle={(event) => setToggled(event.currentTarget.open)}
    >
      <summary class="controls">
        <strong>{rule.name}</strong>
        {!!rule.duration && <span class="muted">for {exactDuration(rule.duration * 1000)}</span>}
        {!!rule.keepFiringFor && <span class="muted">keeps firing for {exactDuration(rule.keepFiringFor * 1000)}</span>}
        <Chips labels={rule.labels ?? {}} />
        <span class="end">
          {rule.health === "err" && state !== "error" && <State name="error" />}{" "}
          <State name={state} times={rule.alerts?.filter((alert) => alert.state === state).length} />
        </span>
      </summary>
      {isOpen && <Details rule={rule} />}
    </details>
  );
}

function List({ groups, matches, onlyAlerts }: Filter & { groups: Group[]; onlyAlerts: boolean }) {
  const [limit, setLimit] = useState(PAGE_GROUPS);
  const states = groups.flatMap((group) => group.rules.map(statesOf));
  const [buttons, hasState] = stateFilter(["firing", "pending", "inactive", "error"], states);
  const text = (rule: Rule) => {
    const sets = [rule, ...(rule.alerts ?? [])].map((one) => selector({ ...one.annotations, ...one.labels }));
    return `${rule.name} ${rule.query} ${sets.join(" ")}`;
  };
  const shown = groups
    .map((group, key) => {
      const all = group.rules.map((rule, key) => ({ ...rule, key }));
      return {
        ...group,
        key,
        rules: all.filter((rule) => statesOf(rule).some(hasState) && matches(`${group.name} ${text(rule)}`)),
      };
    })
    .filter((group) => group.rules.length);
  if (onlyAlerts) shown.sort((a, b) => urgency(a) - urgency(b));
  const rules = shown.flatMap((group) => group.rules);
  const open = rules.filter((rule) => !onlyAlerts || rules.length === 1 || URGENT.includes(stateOf(rule)));
  const none = `This tenant has no ${onlyAlerts ? "alerting " : ""}rules. Load some with --rule-file.`;
  return (
    <>
      {buttons}
      {!shown.length && (
        <Card>
          <Empty>{states.length ? "No rule matches the filter." : none}</Empty>
        </Card>
      )}
      {shown.slice(0, limit).map((group) => (
        <Card
          key={group.key}
          title={group.name}
          actions={
            <span class="muted small">
              {group.file} · every {exactDuration(group.interval * 1000)}
            </span>
          }
        >
          {group.rules.map((rule) => (
            <RuleEntry key={rule.key} rule={rule} startsOpen={open.length <= OPEN_MAX && open.includes(rule)} />
          ))}
        </Card>
      ))}
      {shown.length > limit && (
        <button type="button" class="add" onClick={() => setLimit(limit * 4)}>
          Show more groups ({count(shown.length - limit)} hidden)
        </button>
      )}
    </>
  );
}

export function Groups(props: Filter & { onlyAlerts: boolean }) {
  const loaded = useApi<{ groups: Group[] }>(props.onlyAlerts ? "rules?type=alert" : "rules?exclude_alerts=true", 5);
  return <Async of={loaded}>{({ groups }) => <List groups={groups} {...props} />}</Async>;
}
