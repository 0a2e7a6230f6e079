import { type Session, useApi } from "../api";
import { Async, Notice, Tabs, usePageFilter } from "../components";
import { plural } from "../format";
import { currentRoute, link, setParams } from "../route";
import { Alertmanagers, type Delivery } from "../rules/alertmanagers";
import { Groups } from "../rules/groups";
import { Targets } from "../rules/targets";

export function Rules({ session }: { session: Session }) {
  const { params } = currentRoute();
  const tabs = ["alerts", "rules", "targets", ...(session.hasViews ? ["alertmanagers"] : [])];
  const tab = tabs.find((tab) => tab === params.get("tab")) ?? "alerts";
  const [filter, matches] = usePageFilter(`Filter ${tab}`);
  const deliveries = useApi<Delivery[]>(session.hasViews && tab.startsWith("alert") && "status/alertmanagers", 5);
  const failing = new Set(deliveries.data?.filter((row) => row.lastError).map((row) => row.url));
  return (
    <>
      <div class="controls spread sections">
        <Tabs label="View" tabs={tabs} chosen={tab} onChoose={(tab) => setParams({ tab, state: "" })} />
        {filter}
      </div>
      {tab === "alerts" && failing.size > 0 && (
        <Notice tone="warn">
          Alerts do not reach {plural(failing.size, "Alertmanager")}.{" "}
          <a href={link("rules", { tab: "alertmanagers" })}>See the errors</a>
        </Notice>
      )}
      {(tab === "alerts" || tab === "rules") && <Groups key={tab} matches={matches} onlyAlerts={tab === "alerts"} />}
      {tab === "targets" && <Targets matches={matches} />}
      {tab === "alertmanagers" && (
        <Async of={deliveries}>{(rows) => <Alertmanagers deliveries={rows} matches={matches} />}</Async>
      )}
    </>
  );
}
