import { useState } from "preact/hooks";
import { chosenTenant } from "../api";
import { Card, Tabs } from "../components";
import { Snippet } from "../text";

function snippets(): Record<string, string> {
  const tenant = chosenTenant();
  const base = `${location.origin}${location.pathname}${tenant && `t/${tenant}/`}`;
  return {
    Prometheus: `# prometheus.yml\nremote_write:\n  - url: ${base}api/v1/write`,
    Alloy: `prometheus.remote_write "narthex" {\n  endpoint {\n    url = "${base}api/v1/write"\n  }\n}`,
    vmagent: `vmagent -promscrape.config=scrape.yml -remoteWrite.url=${base}api/v1/write`,
    OpenTelemetry: `exporters:\n  otlphttp:\n    metrics_endpoint: ${base}v1/metrics`,
    Telegraf: `[[outputs.influxdb]]\n  urls = ["${base.slice(0, -1)}"]\n  skip_database_creation = true`,
    curl: `curl --data-binary 'hello 1' ${base}api/v1/import/prometheus`,
  };
}

export function FirstSample() {
  const [agent, setAgent] = useState("Prometheus");
  const all = snippets();
  return (
    <Card title="Send your first sample">
      <p>Point an agent at a receiver. This page changes as soon as a sample arrives.</p>
      <Tabs label="Agent" tabs={Object.keys(all)} chosen={agent} onChoose={setAgent} />
      <Snippet text={all[agent] ?? ""} />
    </Card>
  );
}
