// A ring of three, Prometheus with node_exporter and a sidecar, and a querier, all on loopback.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect } from "@playwright/test";

const NARTHEX = process.env.NARTHEX_BIN ?? "../../target/release/narthex";

export const [OPERATOR, READER] = ["operator-token-for-tests", "reader-token-for-tests"];

/** Text that would run or load something if it were ever parsed as HTML. */
export const MARKUP = "<img src=x onerror=alert(1)>";

const FILES = {
  "web.yml": `bearer_tokens:
  - {name: operator, token: ${OPERATOR}, roles: [read, write, admin], tenants: ["*"]}
  - {name: reader, token: ${READER}, roles: [read], tenants: [acme]}`,
  "limits.yml": "tenants: {acme: {active_series_max: 5000, samples_per_second_max: 100000}}",
  "rules.yml": `groups:
  - name: node
    interval: 2s
    rules:
      - alert: NodeExporterSeen
        expr: up{job="node"} == 1
        labels: {severity: page}
        annotations: {summary: "${MARKUP}"}
      - record: job:up:sum
        expr: sum by (job) (up)`,
};

async function freeAddress(): Promise<string> {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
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
  private readonly bucket = `--objstore.config={type: FILESYSTEM, config: {directory: ${this.dir}/bucket}}`;
  readonly ring: Node[] = [];
  private prometheus = "";

  private run(program: string, ...flags: string[]): ChildProcess {
    const log = openSync(join(this.dir, "log"), "a");
    const child = spawn(program, flags, { stdio: ["ignore", log, log] });
    this.processes.push(child);
    return child;
  }

  private async narthex(command: string[], flags: string[], address?: string): Promise<Node> {
    const [http, grpc] = [await freeAddress(), address ?? (await freeAddress())];
    const own = [`--http.address=${http}`, `--grpc.address=${grpc}`, `--data.dir=${this.dir}/${this.processes.length}`];
    return { url: `http://${http}`, grpc, process: this.run(NARTHEX, ...command, ...own, ...flags) };
  }

  private async ready(node: Node): Promise<Node> {
    await expect(async () => {
      const response = await fetch(`${node.url}/-/ready`).catch(() => undefined);
      expect(response?.status, readFileSync(join(this.dir, "log"), "utf8").slice(-2000)).toBe(200);
    }).toPass({ timeout: 60_000, intervals: [200] });
    return node;
  }

  async startRing() {
    mkdirSync(join(this.dir, "bucket"));
    for (const [name, text] of Object.entries(FILES)) writeFileSync(join(this.dir, name), `${text}\n`);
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
      ];
      this.ring.push(await this.narthex(["receive"], flags, address));
    }
    await Promise.all(this.ring.map((node) => this.ready(node)));
    await expect.poll(async () => (await (await this.call("ring")).text()).match(/ACTIVE.*true\n/g)?.length).toBe(3);
  }

  setLimitsValid(isValid: boolean) {
    writeFileSync(join(this.dir, "limits.yml"), isValid ? FILES["limits.yml"] : "tenants: [");
  }

  async startPrometheus() {
    const [exporter, own] = [await freeAddress(), await freeAddress()];
    const collectors = ["cpu", "loadavg", "meminfo"].map((name) => `--collector.${name}`);
    this.run(
      "prometheus-node-exporter",
      `--web.listen-address=${exporter}`,
      "--collector.disable-defaults",
      ...collectors,
    );
    const configuration = `global: {scrape_interval: 1s, external_labels: {cluster: test}}
scrape_configs:
  - {job_name: node, static_configs: [{targets: ["${exporter}"]}]}
remote_write:
  - url: ${this.ring[0]?.url}/api/v1/write
    authorization: {credentials: ${OPERATOR}}
    queue_config: {batch_send_deadline: 1s}`;
    writeFileSync(join(this.dir, "prometheus.yml"), configuration);
    const files = [`--config.file=${this.dir}/prometheus.yml`, `--storage.tsdb.path=${this.dir}/prometheus`];
    this.run("prometheus", ...files, `--web.listen-address=${own}`);
    this.prometheus = `http://${own}`;
  }

  /** A querier over the sidecar, below the prefix `/monitoring`. */
  async startQuerier(): Promise<Node> {
    const sidecar = await this.narthex(["sidecar"], [`--prometheus.url=${this.prometheus}`]);
    await this.ready(sidecar);
    return this.ready(await this.narthex(["query"], [`--endpoint=${sidecar.grpc}`, "--web.route-prefix=/monitoring"]));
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
    rmSync(this.dir, { recursive: true, force: true });
  }
}
