import { useApi } from "../api";
import { Card, Table } from "../components";
import { agentName, ago } from "../format";
import { recentRejections } from "../health";
import { link } from "../route";
import type { Senders } from "../types";

/** How a rejection names the cause. No quote precedes it, so a label value of the refused series cannot match. */
const CAUSE = /^[^"]*: metric(s?) "(.*?)"( and others)? grows? fastest, by label "(.*?)"(;|$)/;

/** The metrics whose new series are being refused because they grow too fast. */
export function Explosions() {
  const { senders = [], now = 0 } = useApi<Senders>("senders", 10).data ?? {};
  const rows = senders.flatMap((sender) =>
    recentRejections(sender, now).flatMap(({ example, lastAt }) => {
      const [, isPrefix, name, others = "", label = ""] = CAUSE.exec(example) ?? [];
      return name ? { text: name + others, metric: isPrefix || others ? "" : name, label, sender, lastAt } : [];
    }),
  );
  if (!rows.length) return null;
  return (
    <Card title="Contained explosions">
      <p class="muted">
        A series limit is near, so new series of these metrics are refused. All others are still accepted.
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
