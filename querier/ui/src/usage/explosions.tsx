import { useApi } from "../api";
import { Card, Notice, Table } from "../components";
import { agentName, ago } from "../format";
import { recentRejections } from "../health";
import { link } from "../route";
import type { Senders } from "../types";

/** The metrics whose new series are being refused because they grow too fast. */
export function Explosions() {
  const { data, error } = useApi<Senders>("senders", 10);
  if (error) return <Notice tone="warn">Contained explosions did not load: {error.message}</Notice>;
  const { senders = [], now = 0 } = data ?? {};
  const rows = senders.flatMap((sender) =>
    recentRejections(sender, now).flatMap((rejection) => {
      const cause = rejection.explosion;
      return cause ? { ...cause, sender, lastAt: rejection.lastAt } : [];
    }),
  );
  if (!rows.length) return null;
  return (
    <Card title="Contained explosions">
      <p class="muted">
        A series limit is reached, so new series of these metrics are refused. All others are still accepted.
      </p>
      <Table
        label="Contained explosions"
        rows={rows}
        empty=""
        columns={[
          { title: "Metric", cell: ({ text }) => <code class="bad">{text}</code> },
          {
            title: "Growing label",
            cell: ({ metric, label }) => (
              <a href={link("usage", { metric, label })}>
                <code>{label}</code>
              </a>
            ),
          },
          { title: "Sender", cell: ({ sender }) => `${agentName(sender)} ${sender.address}` },
          { title: "Last refused", numeric: true, cell: ({ lastAt }) => ago(lastAt, now) },
        ]}
      />
    </Card>
  );
}
