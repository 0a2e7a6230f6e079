// The open problems: the health conditions of the nodes, with the details that rings, senders and tenants add.

import { plural } from "../format";
import { nodeProblems, recentRejections } from "../health";
import type { Block, NodeProblem, NodeStatus, Ring, Sender, Senders, Store, TenantUsage } from "../types";

export interface Facts {
  senders: Senders;
  nodes: NodeStatus[];
  tenants: TenantUsage[];
  rings: Ring[];
  stores: Store[];
  /** The blocks in the bucket, if a problem concerns some. */
  blocks?: Block[];
  /** Why blocks cannot be compacted, by their IDs. */
  obstacles?: Record<string, string[]>;
}

export interface Problem {
  text: string;
  fix: string;
  page: string;
  /** The URL parameters that filter the page to the cause. */
  params?: Record<string, string>;
  /** The name of the shipped alert for the same condition. */
  alert?: string;
  isCritical?: boolean;
}

/** The alerts whose text ends with the reason of a rejection. */
const LOST_WRITES = ["NarthexSamplesRejected", "NarthexWritesRefused"];

/** The alerts that count blocks, each with the test for those blocks. */
const IS_AFFECTED: Record<string, (block: Block, facts: Facts) => unknown> = {
  NarthexBlocksQuarantined: (block) => block.quarantine,
  NarthexStoredSamplesLost: (block) => block.losses?.length,
  NarthexCompactionBlocked: (block, { obstacles }) => obstacles?.[block.id],
};

const BLOCKS_MAX = 5;

export const concernsBlocks = (nodes: NodeStatus[]) => nodeProblems(nodes).some(({ alert }) => IS_AFFECTED[alert]);

/** Returns a copy of `problem` for each block that it concerns, or the problem itself if none is known. */
function byBlock(problem: NodeProblem, facts: Facts): NodeProblem[] {
  const affected = facts.blocks?.filter((block) => IS_AFFECTED[problem.alert]?.(block, facts)) ?? [];
  const named = affected.slice(0, BLOCKS_MAX).map(({ id, labels: { tenant_id: tenant } }) => {
    const text = `${problem.text.replace(/\.$/, "")}: ${id}${tenant ? ` of tenant ${tenant}` : ""}.`;
    return { ...problem, text, tenant, object: id };
  });
  return named.length === affected.length && named.length ? named : [...named, problem];
}

/** The page that shows the cause of a node's problem. */
function placeOf({ alert, tenant, object = "", reason = "" }: NodeProblem): Pick<Problem, "page" | "params"> {
  const at = (page: string, params = {}) => ({ page, params: { ...(tenant && { tenant }), ...params } });
  if (LOST_WRITES.includes(alert)) return at("senders", { tenant: "", search: reason });
  if (alert === "NarthexSeriesExplosion") return at("usage", { metric: object });
  if (alert === "NarthexSettingsDiffer") return at("cluster", { search: object });
  if (alert === "NarthexTemplatesFailing") return at("rules", { tab: "alerts", search: object });
  // The page shows the error above the rules, which a search would hide.
  if (tenant && /^Narthex(ReloadFailed|RuleGroupInvalid|RulesNotLoaded)/.test(alert))
    return at("rules", { tab: "rules" });
  if (/^NarthexAlerts/.test(alert)) return at("rules", { tab: "alertmanagers", search: object });
  if (/^NarthexRule/.test(alert)) return at("rules", { tab: "rules", search: object });
  if (/^NarthexWrites/.test(alert)) return at("senders", { tenant: "" });
  if (/Compact|^Narthex(BlocksUnreadable|BlocksQuarantined|BlockHealed|StoredSamplesLost)/.test(alert))
    return at("blocks", { search: object });
  return at("cluster");
}

export function problemsOf(facts: Facts): Problem[] {
  const { senders, nodes, tenants, rings, stores } = facts;
  const problems: Problem[] = [];
  const add = (page: string, text: string, fix: string, params = {}) => problems.push({ page, text, fix, params });
  if (rings.some((ring) => ring.incomplete)) {
    const fix = "Start the nodes on their old disks, or run `narthex tools ring accept-loss`.";
    problems.push({
      page: "cluster",
      text: "Disks are missing, and acknowledged samples may be lost.",
      fix,
      isCritical: true,
    });
  } else if (rings.some((ring) => ring.under_replicated.length)) {
    const fix =
      "While all members are ready, you may restart one at a time. Remove none and replace no disk until the repair " +
      "has finished. `narthex tools ring wait` starts it now.";
    add("cluster", "Some samples are under-replicated.", fix);
  }
  const away = rings.flatMap((ring) => ring.members).filter((member) => !member.reachable && member.state !== "GONE");
  const down = new Set([...away.map((member) => member.address), ...nodes.filter((n) => n.error).map((n) => n.node)]);
  for (const store of stores) if (store.lastError) down.add(store.name);
  for (const node of down) {
    add("cluster", `Node ${node} does not respond.`, "Restart it, or check the network to its gRPC port.");
  }
  const byReason = new Map<string, { fix: string; senders: Sender[] }>();
  for (const sender of senders.senders) {
    for (const { reason, fix } of recentRejections(sender, senders.now)) {
      byReason.set(reason, { fix, senders: [...(byReason.get(reason)?.senders ?? []), sender] });
    }
  }
  // The ring and the senders tell more about these than a node does.
  const isCovered: Record<string, boolean> = {
    NarthexUnderReplicated: rings.some((ring) => ring.incomplete || ring.under_replicated.length),
    NarthexPeerUnreachable: down.size > 0,
    NarthexEndpointDown: down.size > 0,
  };
  for (const problem of nodeProblems(nodes).flatMap((problem) => byBlock(problem, facts))) {
    const { alert = "", reason = "", severity, text, fix } = problem;
    if (isCovered[alert] || (LOST_WRITES.includes(alert) && byReason.has(reason))) continue;
    problems.push({ ...placeOf(problem), text, fix, alert, isCritical: severity === "critical" });
  }
  for (const [reason, { fix, senders }] of byReason) {
    const name = senders.length === 1 && [senders[0]?.agent, senders[0]?.address].filter(Boolean).join(" at ");
    const who = name || plural(senders.length, "sender");
    const [tenant = "", ...others] = new Set(senders.map((sender) => sender.tenant));
    add("senders", `Writes of ${who} are rejected: ${reason}.`, fix, {
      tenant: others.length ? "" : tenant,
      search: reason,
    });
  }
  for (const { tenant, series, limits } of tenants) {
    const share = series / (limits.active_series_max ?? Infinity);
    if (share >= 0.8) {
      const text = `Tenant ${tenant} uses ${Math.round(share * 100)}% of its series limit.`;
      add("tenants", text, "Drop its largest metrics, or raise active_series_max.", { tenant, search: tenant });
    }
  }
  return problems.sort((a, b) => Number(!a.isCritical) - Number(!b.isCritical));
}
