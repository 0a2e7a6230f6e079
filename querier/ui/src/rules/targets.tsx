import { type Labels, useApi } from "../api";
import { Async, Card, Chips, Table } from "../components";
import { duration, selector } from "../format";
import { type Filter, State, since, stateFilter } from "./parts";

interface Target {
  labels: Labels;
  scrapePool: string;
  scrapeUrl: string;
  health: string;
  lastError: string;
  lastScrape: string;
  lastScrapeDuration: number;
}

function List({ targets, matches }: Filter & { targets: Target[] }) {
  const [buttons, hasState] = stateFilter(
    ["down", "up"],
    targets.map((target) => [target.health]),
  );
  const text = (target: Target) =>
    `${target.scrapePool} ${target.scrapeUrl} ${selector(target.labels)} ${target.lastError}`;
  return (
    <>
      {buttons}
      <Card>
        <Table
          label="Targets"
          rows={targets
            .filter((target) => hasState(target.health) && matches(text(target)))
            .sort((a, b) => a.health.localeCompare(b.health))}
          empty={
            targets.length
              ? "No target matches the filter."
              : "Narthex scrapes nothing itself. Targets appear here when a Prometheus sidecar is an endpoint."
          }
          columns={[
            { title: "State", cell: (target) => <State name={target.health} /> },
            { title: "Pool", sort: (target) => target.scrapePool, cell: (target) => target.scrapePool },
            { title: "Address", cell: (target) => <code>{target.scrapeUrl}</code> },
            { title: "Labels", cell: (target) => <Chips labels={target.labels} /> },
            { title: "Scraped", numeric: true, cell: (target) => since(target.lastScrape) },
            {
              title: "Duration",
              numeric: true,
              sort: (target) => target.lastScrapeDuration,
              cell: (target) => duration(target.lastScrapeDuration * 1000),
            },
          ]}
          detail={(target) => target.lastError && <code class="line bad">{target.lastError}</code>}
        />
      </Card>
    </>
  );
}

export function Targets({ matches }: Filter) {
  const loaded = useApi<{ activeTargets: Target[] }>("targets?state=active", 10);
  return <Async of={loaded}>{({ activeTargets }) => <List targets={activeTargets} matches={matches} />}</Async>;
}
