// The choice of a tenant.

import { useEffect, useState } from "preact/hooks";
import { chosenTenant, pathTenant, type Session, shownTenant, useApi } from "./api";
import { Field } from "./components";
import { currentRoute, linkWith, setParams } from "./route";
import type { TenantUsage } from "./types";

/** Switches once from an empty default tenant to the largest tenant, unless the URL has parameters. */
function useTenantWithData(session: Session, usage: TenantUsage[]) {
  const [isOpen, setOpen] = useState(() => !currentRoute().params.size && !session.namedTenant);
  const [largest] = usage.toSorted((a, b) => b.series - a.series);
  const isIdle = !usage.some(({ tenant, series }) => tenant === session.defaultTenant && series);
  // The default tenant may have data outside the heads, such as that of a sidecar.
  const names = useApi<string[]>(isOpen && isIdle && !!largest && "label/__name__/values?limit=1", 0, "").data;
  useEffect(() => {
    if (!names || !largest) return;
    setOpen(false);
    const { page, params } = currentRoute();
    // Without a tenant, the Senders page shows all of them.
    if (!names.length && !params.size && page !== "senders") location.replace(linkWith({ tenant: largest.tenant }));
  }, [names, largest]);
}

export function TenantField({ session }: { session: Session }) {
  const usage =
    useApi<TenantUsage[]>(!pathTenant && session.mayReadCluster && session.hasViews && "cluster/tenants", 60, "")
      .data ?? [];
  useTenantWithData(session, usage);
  const fixed = pathTenant ? shownTenant(session) : session.tenants?.length === 1 && session.tenants[0];
  // A link may name another tenant, which the user must be able to see and change.
  if (fixed && [fixed, ""].includes(chosenTenant())) return <span class="muted">Tenant {fixed}</span>;
  return (
    <>
      <Field
        label="Tenant"
        size={12}
        list="tenants"
        value={chosenTenant()}
        placeholder={session.namedTenant ?? session.defaultTenant}
        onCommit={(tenant) => setParams({ tenant })}
      />
      <datalist id="tenants">
        {(session.tenants ?? usage.map(({ tenant }) => tenant)).map((tenant) => (
          <option key={tenant} value={tenant} />
        ))}
      </datalist>
    </>
  );
}
