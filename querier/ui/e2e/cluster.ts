// A ring of three, Prometheus with node_exporter and sidecars, and other roles, all on loopback.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, openSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect } from "@playwright/test";
import { createApplication, MARKUP } from "./application";

const NARTHEX = process.env.NARTHEX_BIN ?? "../../target/release/narthex";

export const [OPERATOR, READER] = ["operator-token-for-tests", "reader-token-for-tests"];
export const LIMITED = "limited-token-for-tests";

const FILES = {
  "web.yml": `bearer_tokens:
  - {name: operator, token: ${OPERATOR}, roles: [read, write, admin], tenants: ["*"]}
  - {name: reader, token: ${READER}, roles: [read], tenants: [acme]}
  - {name: limited, token: ${LIMITED}, roles: [read], tenants: [default-tenant], selector: '{owner="db"}'}`,
  "limits.yml":
    "tenants: {acme: {active_series_max: 5000, samples_per_second_max: 100000}, growing: {active_series_max: 500}}",
  "rules.yml": `groups:
  - name: node
    interval: 2s
    rules:
      - alert: NodeExporterSeen
        expr: up{job="node"} == 1
        labels: {severity: page}
        annotations:
          summary: "${MARKUP}"
          runbook_url: https://runbooks.invalid/node
          dashboard_url: "javascript:alert(1)//https://runbooks.invalid/"
          notes_url: "data:text/html,hello"
      - {alert: SlowToFire, expr: 'up{job="node"}', for: 1h30m}
      - {alert: NeverFires, expr: up < 0}
      - record: job:up:sum
        expr: sum by (job) (up)`,
};

/** Below the ephemeral ports, which any connection could take before the server has started. */
let nextPort = 20_000 + Math.floor(Math.random() * 10_000);

async function freeAddress(): Promise<string> {
  const port = nextPort++;
  const server = createServer().listen(port, "127.0.0.1");
  try {
    await once(server, "listening");
  } catch {
    return freeAddress();
  }
  await once(server.close(), "close");
  return `127.0.0.1:${port}`;
}

export interface Node {
  url: string;
  grpc: string;
  process: ChildProcess;
}

export class Cluster {
  private readonly dir = mkdtempSync(join(tmpdir(), "narthex-ui-"));
  private readonly processes: ChildProcess[] = [];
  readonly bucket = `--objstore.config={type: FILESYSTEM, config: {directory: ${this.dir}/bucket}}`;
  readonly ring: Node[] = [];
  readonly replicas: { url: string; process: ChildProcess }[] = [];
  readonly sidecars: Node[] = [];
  private readonly application = createApplication().listen(0, "127.0.0.1").unref();

  private run(program: string, ...flags: string[]): ChildProcess {
    const log = openSync(join(this.dir, "log"), "a");
    const child = spawn(program, flags, { stdio: ["ignore", log, log] });
    this.processes.push(child);
    return child;
  }

  private async narthex(command: string[], flags: string[], address?: string): Promise<Node> {
    const [http, grpc] = [await freeAddress(), address ?? (await freeAddress())];
    const own = [`--http.address=${http}`, `--grpc.address=${grpc}`, `--data.dir=${this.dir}/${this.processes.length}`];
    if (flags.some((flag) => flag.startsWith("--rule"))) own.push("--rule-query-offset=0s");
    return { url: `http://${http}`, grpc, process: this.run(NARTHEX, ...command, ...own, ...flags) };
  }

  private async ready(node: Node): Promise<Node> {
    await expect(async () => {
      const response = await fetch(`${node.url}/-/ready`).catch(() => undefined);
      expect(response?.status, readFileSync(join(this.dir, "log"), "utf8").slice(-2000)).toBe(200);
    }).toPass({ timeout: 60_000, intervals: [200] });
    return node;
  }

  /** Starts a single node that evaluates `rule` for `tenant`. */
  async startWithRule(tenant: string, rule: string): Promise<Node> {
    mkdirSync(join(this.dir, "tenants", tenant), { recursive: true });
    writeFileSync(join(this.dir, "tenants", tenant, "a.yml"), `groups: [{name: g, interval: 1s, rules: [${rule}]}]`);
    return this.ready(await this.narthex([], [`--rule.tenant-dir=${this.dir}/tenants`, "--web.enable-admin-api"]));
  }

  async startRing(...more: string[]) {
    mkdirSync(join(this.dir, "bucket"));
    for (const [name, text] of Object.entries(FILES)) writeFileSync(join(this.dir, name), `${text}\n`);
    writeFileSync(join(this.dir, "rules.yml"), "groups: []");
    const addresses = [await freeAddress(), await freeAddress(), await freeAddress()];
    for (const [number, address] of addresses.entries()) {
      const flags = [
        this.bucket,
        `--cluster.join=${addresses}`,
        "--cluster.replication-factor=3",
        `--cluster.zone=zone-${"abc"[number]}`,
        `--web.config.file=${this.dir}/web.yml`,
        `--limits.file=${this.dir}/limits.yml`,
        `--rule-file=${this.dir}/rules.yml`,
        "--web.enable-admin-api",
        `--compact.enable=${number === 0}`,
        ...more,
      ];
      this.ring.push(await this.narthex(["receive"], flags, address));
    }
    await Promise.all(this.ring.map((node) => this.ready(node)));
    await expect.poll(async () => (await (await this.call("ring")).text()).match(/ACTIVE.*true\n/g)?.length).toBe(3);
  }

  /** On a busy machine evaluations can be late, which the overview reports. So tests of health run before this. */
  async loadRules(rules = FILES["rules.yml"]) {
    writeFileSync(join(this.dir, "rules.yml"), rules);
    for (const node of this.ring.keys()) expect((await this.call("-/reload", "", {}, node)).ok).toBe(true);
  }

  setLimitsValid(isValid: boolean) {
    writeFileSync(join(this.dir, "limits.yml"), isValid ? FILES["limits.yml"] : "tenants: [");
  }

  private get applicationAddress() {
    return `127.0.0.1:${(this.application.address() as AddressInfo).port}`;
  }

  /** Returns the flags for a real Alertmanager and one that fails. */
  async startAlertmanagers(): Promise<string[]> {
    const [address, file] = [await freeAddress(), join(this.dir, "alertmanager.yml")];
    writeFileSync(file, "{route: {receiver: none}, receivers: [{name: none}]}");
    const files = [`--config.file=${file}`, `--storage.path=${this.dir}/alertmanager`];
    this.run("prometheus-alertmanager", ...files, `--web.listen-address=${address}`, "--cluster.listen-address=");
    return [address, this.applicationAddress].map((address) => `--alertmanagers.url=http://${address}`);
  }

  /** The replicas scrape the same targets, and the first writes to the ring. The others evaluate rules. */
  async startPrometheus(replicas = ["a"]) {
    const exporter = await freeAddress();
    const collectors = ["cpu", "loadavg", "meminfo"].map((name) => `--collector.${name}`);
    this.run(
      "prometheus-node-exporter",
      `--web.listen-address=${exporter}`,
      "--collector.disable-defaults",
      ...collectors,
    );
    const writing = `remote_write:
  - url: ${this.ring[0]?.url}/api/v1/write
    authorization: {credentials: ${OPERATOR}}
    send_exemplars: true
    send_native_histograms: true
    metadata_config: {send_interval: 2s}
    queue_config: {batch_send_deadline: 1s}`;
    for (const replica of replicas) {
      const [address, path] = [await freeAddress(), join(this.dir, `prometheus-${replica}`)];
      const configuration = `global: {scrape_interval: 1s, external_labels: {cluster: test, replica: ${replica}}}
scrape_configs:
  - {job_name: node, static_configs: [{targets: ["${exporter}"]}]}
  - {job_name: text, metrics_path: /text, static_configs: [{targets: ["${this.applicationAddress}"]}]}
  - {job_name: native, metrics_path: /native, static_configs: [{targets: ["${this.applicationAddress}"]}]}
${this.replicas.length ? "rule_files: [rules.yml]" : writing}`;
      writeFileSync(`${path}.yml`, configuration);
      const flags = [`--config.file=${path}.yml`, `--storage.tsdb.path=${path}`, `--web.listen-address=${address}`];
      const process = this.run("prometheus", ...flags, "--enable-feature=exemplar-storage,native-histograms");
      this.replicas.push({ url: `http://${address}`, process });
    }
  }

  async start(role: string, ...flags: string[]): Promise<Node> {
    return this.ready(await this.narthex([role], flags));
  }

  /** A querier over a sidecar for each Prometheus, below the prefix `/monitoring`. */
  async startQuerier(): Promise<Node> {
    for (const { url } of this.replicas) this.sidecars.push(await this.start("sidecar", `--prometheus.url=${url}`));
    const endpoints = this.sidecars.map(({ grpc }) => `--endpoint=${grpc}`);
    return this.start("query", ...endpoints, "--query.replica-label=replica", "--web.route-prefix=/monitoring");
  }

  /** Marks a block as a compactor would, and returns its id. */
  markBlockForDeletion(): string {
    const id = readdirSync(join(this.dir, "bucket")).find((name) => /^[0-9A-Z]{26}$/.test(name)) ?? "";
    const mark = { id, version: 1, deletion_time: Math.floor(Date.now() / 1000) };
    writeFileSync(join(this.dir, "bucket", id, "deletion-mark.json"), JSON.stringify(mark));
    return id;
  }

  async startBucketViewer(): Promise<Node> {
    return this.ready(await this.narthex(["tools", "bucket", "web"], [this.bucket]));
  }

  /** A request as the operator; a POST if it has a body. */
  call(path: string, body?: string, headers: Record<string, string> = {}, node = 0) {
    const init = { method: body === undefined ? "GET" : "POST", body };
    return fetch(`${this.ring[node]?.url}/${path}`, {
      ...init,
      headers: { Authorization: `Bearer ${OPERATOR}`, ...headers },
    });
  }

  async push(tenant: string, agent: string, lines: string[]): Promise<number> {
    const headers = { "X-Scope-OrgID": tenant, "User-Agent": agent };
    return (await this.call("api/v1/import/prometheus", `${lines.join("\n")}\n`, headers, 1)).status;
  }

  async stop() {
    const running = this.processes.filter((child) => child.exitCode === null && child.signalCode === null);
    await Promise.all(running.map((child) => child.kill("SIGKILL") && once(child, "exit")));
    this.application.close();
    rmSync(this.dir, { recursive: true, force: true });
  }
}
