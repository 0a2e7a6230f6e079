import "./globals";
import { expect, test } from "@playwright/test";
import { problemsOf } from "../src/overview/problems";

const warning = { severity: "warning", fix: "" } as const;

test("a node's lost writes are listed unless a sender has the same reason", () => {
  const rejections = [{ reason: "unauthenticated", count: 1, lastAt: 0, example: "", fix: "Replace the token." }];
  const traffic = { protocol: "1.0", nodes: [], samplesPerSecond: 0, lagMs: null, requests: 1, samples: 0 };
  const sender = { ...traffic, tenant: "", address: "10.0.0.1", agent: "Prometheus/3", lastSeen: 0, rejections };
  const problems = [
    { alert: "NarthexWritesRefused", reason: "unauthenticated", text: "it has refused write requests.", ...warning },
    { alert: "NarthexSamplesRejected", reason: "too_old", text: "it has rejected samples: too_old.", ...warning },
  ];
  const facts = { senders: { now: 0, senders: [sender] }, nodes: [{ node: "a", problems }] };
  expect(problemsOf({ ...facts, tenants: [], rings: [], stores: [] }).map(({ text }) => text)).toEqual([
    "Node a has rejected samples: too_old.",
    "Writes of Prometheus/3 at 10.0.0.1 are rejected: unauthenticated.",
  ]);
});

test("an invalid rule file leads to the rules of its tenant", () => {
  const problems = [{ alert: "NarthexReloadFailed", tenant: "acme", object: "a.yml", text: "", ...warning }];
  const facts = { senders: { now: 0, senders: [] }, nodes: [{ node: "a", problems }] };
  const [problem] = problemsOf({ ...facts, tenants: [], rings: [], stores: [] });
  expect([problem?.page, problem?.params]).toEqual(["rules", { tenant: "acme", tab: "rules" }]);
});

test("a problem that counts blocks names each with its tenant, and leads to it", () => {
  const sizes = { minTime: 0, maxTime: 1, resolution: 0, level: 1, series: 1, samples: 1, bytes: 1 };
  const block = (id: string, more = {}) => ({ id, labels: { tenant_id: "acme" }, ...sizes, ...more });
  const blocks = [block("A"), block("B", { quarantine: "damaged" }), block("C", { losses: ["1 sample"] })];
  const alerts = ["NarthexBlocksQuarantined", "NarthexStoredSamplesLost", "NarthexCompactionBlocked"];
  const problems = alerts.map((alert) => ({ alert, text: `it has ${alert}.`, ...warning }));
  const nodes = [{ node: "a", problems }];
  const facts = { senders: { now: 0, senders: [] }, nodes, tenants: [], rings: [], stores: [] };
  const found = problemsOf({ ...facts, blocks, obstacles: { A: ["is too large"] } });
  expect(found.map(({ params }) => params)).toEqual(["B", "C", "A"].map((search) => ({ tenant: "acme", search })));
  expect(found[0]?.text).toBe("Node a has NarthexBlocksQuarantined: B of tenant acme.");
  expect(problemsOf(facts).map(({ page }) => page)).toEqual(["blocks", "blocks", "blocks"]);
});
