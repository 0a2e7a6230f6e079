// The parameters of a panel have Prometheus's names (g0.expr, g0.tab, ...), so that its links open here.

import { useEffect, useRef, useState } from "preact/hooks";
import { call, chosenTenant, type Reply } from "../api";
import { Card, Empty, Field, Notice, Notices, Table, Tabs } from "../components";
import { count, duration, parseDuration, plural, selector, time } from "../format";
import { Editor } from "../query/editor";
import { Graph } from "../query/graph";
import { Heatmap } from "../query/heatmap";
import type { Histogram, Result, Series, Steps } from "../query/result";
import { currentRoute, link, setParams } from "../route";
import type { Span } from "../timeaxis";

const PANELS_MAX = 10;

/** Points of a graph when no step is given. */
const POINTS = 300;

/** Points of a range vector that a table cell shows. */
const CELL_POINTS_MAX = 50;

type Settings = Record<string, string | undefined>;

interface Outcome {
  reply?: Reply<Result>;
  steps?: Steps;
  millis?: number;
  error?: string;
}

/** Prometheus 2 numbers its tabs. */
const tabOf = ({ tab = "" }: Settings) => (tab === "0" ? "graph" : ["graph", "heatmap"].includes(tab) ? tab : "table");

/** Throws if a field is invalid. */
function request(settings: Settings): { body: URLSearchParams; steps?: Steps } {
  const parse = (name: string, text: string) => {
    const ms = parseDuration(text);
    if (!ms) throw new Error(`${name} "${text}" is not a duration such as 30s, 1h or 7d.`);
    return ms / 1000;
  };
  const given = settings.end_input ?? settings.moment_input;
  const end = given ? Date.parse(`${given.replace(" ", "T").replace(/Z$/, "")}Z`) / 1000 : Date.now() / 1000;
  if (Number.isNaN(end)) throw new Error(`"${given}" is not a time such as ${time(Date.now())}.`);
  const body = new URLSearchParams({ query: settings.expr ?? "", stats: "true", source_stats: "true" });
  if (settings.deduplicate === "0") body.set("dedup", "false");
  if (settings.partial_response) body.set("partial_response", settings.partial_response);
  if (settings.max_source_resolution) body.set("max_source_resolution", settings.max_source_resolution);
  if (tabOf(settings) === "table") {
    if (given) body.set("time", String(end));
    return { body };
  }
  const range = parse("Range", settings.range_input ?? "1h");
  const step = settings.step_input ? parse("Step", settings.step_input) : Math.ceil(range / POINTS);
  const last = given ? end : Math.floor(end);
  const steps = { start: last - Math.floor(range / step) * step, end: last, step };
  for (const [name, value] of Object.entries(steps)) body.set(name, value.toFixed(3));
  return { body, steps };
}

function Values({ result }: { result: Result }) {
  if (result.resultType === "scalar" || result.resultType === "string") return <pre>{result.result[1]}</pre>;
  const show = (value: string | Histogram) =>
    typeof value === "string"
      ? value
      : `count ${value.count}, sum ${value.sum}, ${plural(value.buckets?.length ?? 0, "bucket")}`;
  const cell = (series: Series) => {
    const single = series.value ?? series.histogram;
    if (single) return <code>{show(single[1])}</code>;
    const points = [...(series.values ?? []), ...(series.histograms ?? [])];
    const lines = points.slice(-CELL_POINTS_MAX).map(([at, value]) => `${show(value)} @ ${time(at * 1000)}`);
    const earlier = points.length > lines.length ? [`${count(points.length - lines.length)} earlier points`] : [];
    return <code class="lines">{[...earlier, ...lines].join("\n")}</code>;
  };
  return (
    <Table
      label="Result"
      rows={result.result as Series[]}
      empty=""
      columns={[
        { title: "Series", cell: (series) => <code>{selector(series.metric)}</code> },
        { title: "Value", numeric: true, cell },
      ]}
    />
  );
}

function Display({ outcome, tab, onZoom }: { outcome: Outcome; tab: string; onZoom: (span: Span) => void }) {
  const { reply, steps, millis = 0 } = outcome;
  if (!reply) return null;
  const { data } = reply;
  const series = data.resultType === "vector" || data.resultType === "matrix" ? data.result : undefined;
  const Chart = tab === "heatmap" ? Heatmap : Graph;
  const facts = [
    series && plural(series.length, "series", "series"),
    steps && `step ${duration(steps.step * 1000)}`,
    data.stats?.samples && plural(data.stats.samples.totalQueryableSamples, "sample"),
    duration(millis),
  ];
  const sources = data.stats?.sources?.map(({ name, seconds }) => `${name}: ${duration(seconds * 1000)}`) ?? [];
  return (
    <>
      <Notices tone="warn" texts={reply.warnings} />
      <Notices tone="plain" texts={reply.infos} />
      <p class="muted facts">
        <span>{facts.filter(Boolean).join(" · ")}</span>
        {sources.length > 0 && <span>Time per source · {sources.join(" · ")}</span>}
      </p>
      {series?.length === 0 ? (
        <Empty>
          No series match. Check the tenant and the time, or see on the Senders page whether samples are rejected.
        </Empty>
      ) : series && steps ? (
        <Chart series={series} steps={steps} onZoom={onZoom} />
      ) : (
        <Values result={data} />
      )}
    </>
  );
}

function Panel({ index, settings, onRemove }: { index: number; settings: Settings; onRemove?: () => void }) {
  const set = (changes: Record<string, string>) =>
    setParams(Object.fromEntries(Object.entries(changes).map(([name, value]) => [`g${index}.${name}`, value])));
  const draft = useRef(settings.expr ?? "");
  const [runs, setRuns] = useState(0);
  const [outcome, setOutcome] = useState<Outcome>({});
  const [isLoading, setLoading] = useState(false);
  const [tab, tenant, encoded] = [tabOf(settings), chosenTenant(), JSON.stringify(settings)];
  useEffect(() => {
    const settings: Settings = JSON.parse(encoded);
    const abort = new AbortController();
    const run = async (): Promise<Outcome> => {
      if (!settings.expr) return {};
      const [{ body, steps }, started] = [request(settings), performance.now()];
      const reply = await call<Result>(
        steps ? "query_range" : "query",
        { method: "POST", body, signal: abort.signal },
        tenant,
      );
      return { reply, steps, millis: performance.now() - started };
    };
    setLoading(true);
    void run()
      .catch((error: Error) => ({ error: error.message }))
      .then((outcome) => {
        if (abort.signal.aborted) return;
        setOutcome(outcome);
        setLoading(false);
      });
    return () => abort.abort();
  }, [encoded, tenant, runs]);
  const change = (changes: Record<string, string>) => set({ expr: draft.current.trim(), ...changes });
  const run = () => (draft.current.trim() === settings.expr ? setRuns(runs + 1) : change({}));
  const zoom = ([from, to]: Span) =>
    set({ end_input: time(to), range_input: `${Math.max(1, Math.round((to - from) / 1000))}s`, step_input: "" });
  const field = (label: string, name: string, size: number, placeholder: string) => (
    <Field
      {...{ label, size, placeholder }}
      value={settings[name] ?? ""}
      onCommit={(value) => change({ [name]: value })}
    />
  );
  const choice = (label: string, name: string, options: Record<string, string>) => (
    <label>
      {label}
      <select value={settings[name] ?? ""} onChange={(event) => change({ [name]: event.currentTarget.value })}>
        {Object.entries(options).map(([text, value]) => (
          <option key={value} value={value}>
            {text}
          </option>
        ))}
      </select>
    </label>
  );
  return (
    <Card>
      <div class="expression">
        <Editor key={tenant} value={settings.expr ?? ""} onChange={(text) => (draft.current = text)} onRun={run} />
        <button type="button" class="primary" onClick={run}>
          Run
        </button>
        {onRemove && (
          <button type="button" onClick={onRemove}>
            Remove
          </button>
        )}
      </div>
      <div class="controls spread">
        <div class="controls">
          <Tabs label="Display" tabs={["table", "graph", "heatmap"]} chosen={tab} onChoose={(tab) => change({ tab })} />
          {tab !== "table" && field("Range", "range_input", 4, "1h")}
          {field(tab === "table" ? "Time (UTC)" : "End (UTC)", "end_input", 16, "now")}
          {tab !== "table" && field("Step", "step_input", 4, "auto")}
        </div>
        <div class="controls">
          {choice("Dedup", "deduplicate", { on: "", off: "0" })}
          {choice("Partial response", "partial_response", { default: "", allow: "1", fail: "0" })}
          {choice("Resolution", "max_source_resolution", {
            default: "",
            auto: "auto",
            raw: "0s",
            "5m": "5m",
            "1h": "1h",
          })}
        </div>
      </div>
      {outcome.error && <Notice tone="bad">{outcome.error}</Notice>}
      {!settings.expr && <Empty>Enter an expression. Ctrl+Space suggests metrics, labels and functions.</Empty>}
      {settings.expr && isLoading && !outcome.reply && <p class="empty loading">Running…</p>}
      <div class="result" aria-busy={isLoading}>
        <Display outcome={outcome} tab={tab} onZoom={zoom} />
      </div>
    </Card>
  );
}

export function Query() {
  const panels: Settings[] = [{}];
  for (const [key, value] of currentRoute().params) {
    const [, index, name] = /^g(\d)\.(\w+)$/.exec(key) ?? [];
    if (name && value) panels[Number(index)] = { ...panels[Number(index)], [name]: value };
  }
  const all = Array.from(panels, (settings) => settings ?? {});
  const replace = (next: Settings[]) => {
    const entries = next.flatMap((panel, index) =>
      Object.entries(panel).map(([name, value]) => [`g${index}.${name}`, value]),
    );
    location.hash = link("query", Object.fromEntries(entries));
  };
  return (
    <>
      {all.map((settings, index) => (
        <Panel
          key={index}
          {...{ index, settings }}
          onRemove={all.length > 1 ? () => replace(all.toSpliced(index, 1)) : undefined}
        />
      ))}
      {all.length < PANELS_MAX && (
        <button type="button" class="add" onClick={() => replace([...all, { tab: "table" }])}>
          Add a query
        </button>
      )}
    </>
  );
}
