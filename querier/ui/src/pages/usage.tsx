import { type Session, shownTenant } from "../api";
import { currentRoute, link } from "../route";
import { Drilldown } from "../usage/drilldown";
import { Explosions } from "../usage/explosions";
import { Report } from "../usage/report";

export function Usage({ session }: { session: Session }) {
  const { metric = "", label = "", value = "", within = "" } = Object.fromEntries(currentRoute().params);
  const earlier = [...new URLSearchParams(within)];
  const trail = [
    [session.pages.includes("tenants") ? "Tenants" : "", link("tenants")],
    [shownTenant(session), link("usage")],
    [metric, link("usage", { metric })],
    ...earlier.map(([label, value], index) => [
      `${label}=${JSON.stringify(value)}`,
      link("usage", { metric, label, value, within: String(new URLSearchParams(earlier.slice(0, index))) }),
    ]),
    [label, link("usage", { metric, label, within })],
    [value, ""],
  ].filter(([text]) => text);
  return (
    <>
      <ul class="trail" aria-label="Drill-down">
        {trail.map(([text, href], index) => (
          <li key={href}>{index < trail.length - 1 ? <a href={href}>{text}</a> : <strong>{text}</strong>}</li>
        ))}
      </ul>
      {metric || label ? (
        <Drilldown key={location.hash} place={{ metric, label, value, within }} />
      ) : (
        <>
          {session.pages.includes("senders") && <Explosions />}
          <Report />
        </>
      )}
    </>
  );
}
