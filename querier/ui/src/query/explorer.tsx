import { useState } from "preact/hooks";
import { useApi } from "../api";
import { Async, Badge, Notice, Table, useFilter } from "../components";
import { Dialog } from "../dialog";
import { plural, selector } from "../format";
import { link } from "../route";

type Metadata = Record<string, { type: string; help: string }[]>;

const LOOKBACK_SECONDS = 12 * 3600;

/** The metric names with their types and help texts. */
export function Explorer(props: { tenant: string; onChoose: (expr: string) => void; onClose: () => void }) {
  const { tenant } = props;
  const [start] = useState(Math.floor(Date.now() / 1000) - LOOKBACK_SECONDS);
  const names = useApi<string[]>(`label/__name__/values?start=${start}&partial_response=true`, 0, tenant);
  const { data: metadata = {}, error } = useApi<Metadata>("metadata", 0, tenant);
  const [filter, matches] = useFilter("Search names and help texts");
  const about = (name: string) =>
    metadata[name]?.[0] ?? metadata[name.replace(/_(bucket|count|sum|total|info)$/, "")]?.[0];
  return (
    <Dialog title="Metrics explorer" onClose={props.onClose} isWide>
      <div class="controls spread">
        {filter}
        {names.data && <span class="muted">{plural(names.data.length, "metric")} in the last 12 hours</span>}
      </div>
      {error && <Notice tone="warn">The help texts did not load: {error.message}</Notice>}
      <Async of={names}>
        {(all) => (
          <Table
            label="Metrics"
            rows={all.filter((name) => matches(`${name} ${about(name)?.help ?? ""}`))}
            empty={all.length ? "No metric matches." : "This tenant has no recent metrics."}
            columns={[
              {
                title: "Metric",
                cell: (name) => (
                  <button type="button" class="link" onClick={() => props.onChoose(selector({ __name__: name }))}>
                    <code>{name}</code>
                  </button>
                ),
              },
              { title: "Type", cell: (name) => about(name) && <Badge tone="plain">{about(name)?.type}</Badge> },
              {
                title: "Details",
                numeric: true,
                cell: (metric) => <a href={link("usage", { tenant, metric })}>Labels</a>,
              },
            ]}
            detail={(name) => about(name)?.help && <p class="muted">{about(name)?.help}</p>}
          />
        )}
      </Async>
    </Dialog>
  );
}
