import { Card, Table } from "../components";
import { ago, count } from "../format";
import { type Filter, State } from "./parts";

/** How one ruler delivers the tenant's alerts to one Alertmanager. */
export interface Delivery {
  node: string;
  url: string;
  queued: number;
  lastAttemptAt: number | null;
  lastError: string | null;
}

const stateOf = (row: Delivery) =>
  row.lastError ? "error" : row.lastAttemptAt ? "ok" : row.queued ? "pending" : "unused";

export function Alertmanagers({ deliveries, matches }: Filter & { deliveries: Delivery[] }) {
  return (
    <Card>
      <Table
        label="Alertmanagers"
        rows={deliveries
          .filter((row) => matches(`${row.url} ${row.node} ${stateOf(row)}`))
          .sort((a, b) => stateOf(a).localeCompare(stateOf(b)))}
        empty={
          deliveries.length
            ? "No Alertmanager matches the filter."
            : "No Narthex ruler has an Alertmanager; set --alertmanagers.url. A Prometheus behind a sidecar sends its own alerts."
        }
        columns={[
          { title: "State", cell: (row) => <State name={stateOf(row)} /> },
          { title: "Alertmanager", cell: (row) => <code>{row.url}</code> },
          { title: "Ruler", cell: (row) => <code>{row.node}</code> },
          { title: "Queued alerts", numeric: true, cell: (row) => count(row.queued) },
          { title: "Last request", numeric: true, cell: (row) => (row.lastAttemptAt ? ago(row.lastAttemptAt) : "–") },
        ]}
        detail={(row) => row.lastError && <code class="line bad">{row.lastError}</code>}
      />
    </Card>
  );
}
