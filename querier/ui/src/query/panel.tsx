// One query with its controls and result.

import { useRef, useState } from "preact/hooks";
import { chosenTenant, post } from "../api";
import { Card, Check, Choice, Empty, Notice, Notices, Tabs } from "../components";
import { duration, plural } from "../format";
import { utc } from "../time";
import type { Span } from "../timeaxis";
import { downloadCsv } from "./csv";
import { Editor, type EditorHandle } from "./editor";
import { Explain } from "./explain";
import { Explorer } from "./explorer";
import { Graph } from "./graph";
import { Heatmap } from "./heatmap";
import { History, remember } from "./history";
import { slowestFirst } from "./result";
import { type Outcome, useQuery } from "./run";
import { isRange, type Settings, TABS } from "./settings";
import { TimePicker } from "./timepicker";
import { FORMATS, formatsOf } from "./units";
import { Values } from "./values";

const UNITS = { auto: "", ...Object.fromEntries([...FORMATS.keys()].map((unit) => [unit, unit])) };

/** The Explain tab lists the others. */
const SOURCES_MAX = 5;

interface Props {
  settings: Settings;
  onChange: (changes: Settings) => void;
}

function Display({ outcome, settings, onChange }: Props & { outcome: Outcome }) {
  const { reply, steps, tab, exemplars, millis = 0 } = outcome;
  if (!reply) return null;
  const { data } = reply;
  const series = data.resultType === "vector" || data.resultType === "matrix" ? data.result : undefined;
  const facts = [
    series && plural(series.length, "series", "series"),
    steps && `step ${duration(steps.step * 1000)}`,
    data.stats?.samples && plural(data.stats.samples.totalQueryableSamples, "sample"),
    duration(millis),
  ];
  const sources = slowestFirst(data.stats?.sources ?? []);
  const formats = formatsOf(outcome.syntax, settings.unit);
  const onZoom = ([from, to]: Span) =>
    onChange({ end_input: utc(to), range_input: `${Math.max(1, Math.round((to - from) / 1000))}s`, step_input: "" });
  const view = () => {
    if (tab === "explain") return <Explain stats={data.stats} millis={millis} />;
    if (series?.length === 0) return <Empty>No series match. Check the selectors, the tenant and the time.</Empty>;
    if (!series || !steps) return <Values result={data} formats={formats} />;
    if (tab === "heatmap") return <Heatmap {...{ series, steps, onZoom }} format={formats.bound} />;
    return <Graph {...{ series, steps, formats, exemplars, onZoom }} isStacked={settings.stacked === "1"} />;
  };
  return (
    <>
      <Notices tone="warn" texts={reply.warnings} />
      <Notices tone="plain" texts={reply.infos} />
      {view()}
      <p class="muted facts">
        <span>
          {facts.filter(Boolean).join(" · ")} ·{" "}
          <button type="button" class="link" onClick={() => downloadCsv(data)}>
            Download CSV
          </button>
        </span>
        {sources.length > 0 && tab !== "explain" && (
          <span>
            Time per source
            {sources.slice(0, SOURCES_MAX).map(({ name, seconds, failed }) => (
              <span
                key={name}
                class={failed ? "bad toned" : undefined}
              >{` · ${name}: ${failed ? "failed" : duration(seconds * 1000)}`}</span>
            ))}
            {sources.length > SOURCES_MAX && ` · ${sources.length - SOURCES_MAX} more`}
          </span>
        )}
      </p>
    </>
  );
}

function Options({ settings, onChange }: Props) {
  const choice = (label: string, name: string, options: Record<string, string>) => (
    <Choice {...{ label, options }} value={settings[name]} onChoose={(value) => onChange({ [name]: value })} />
  );
  const check = (label: string, name: string, on = "1") => (
    <Check label={label} isOn={settings[name] === on} onToggle={(isOn) => onChange({ [name]: isOn ? on : "" })} />
  );
  return (
    <div class="controls spread small options">
      <div class="controls">
        {settings.tab === "explain" ? check("Range query", "explain", "range") : choice("Unit", "unit", UNITS)}
        {settings.tab === "graph" && check("Stacked", "stacked")}
        {settings.tab === "graph" && check("Show exemplars", "show_exemplars")}
        {settings.tenant && check(`As tenant ${settings.tenant}`, "tenant", settings.tenant)}
        {settings.store_matches && check("Only the link's stores", "store_matches", settings.store_matches)}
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
  );
}

export function Panel({ settings, onChange, onRemove }: Props & { onRemove?: () => void }) {
  const tenant = settings.tenant ?? chosenTenant();
  const editor = useRef<EditorHandle>(null);
  const { outcome, isLoading, repeat } = useQuery(settings, tenant);
  const [dialog, setDialog] = useState<"explorer" | "history">();
  const [formatError, setFormatError] = useState("");
  const draft = () => editor.current?.text().trim() ?? settings.expr ?? "";
  const change = (changes: Settings) => {
    setFormatError("");
    if (draft()) remember(draft(), tenant);
    onChange({ expr: draft(), ...changes });
  };
  const run = () => {
    if (draft() === settings.expr) repeat();
    change({});
  };
  const format = async () => {
    const query = draft();
    try {
      const { data } = await post<string>("format_query", { query }, tenant);
      if (draft() === query) editor.current?.replace(data);
      setFormatError("");
    } catch (error) {
      setFormatError((error as Error).message);
    }
  };
  const onClose = () => setDialog(undefined);
  const insert = (name: string) => {
    const wasEmpty = !draft();
    onClose();
    editor.current?.insert(name);
    if (wasEmpty) run();
  };
  const recall = (expr: string) => {
    onClose();
    editor.current?.replace(expr);
    run();
  };
  const show = (tab: string) => change({ tab, explain: tab === "explain" && isRange(settings) ? "range" : "" });
  const error = formatError || outcome.error;
  return (
    <Card>
      <div class="expression">
        <Editor key={tenant} handle={editor} tenant={tenant} value={settings.expr ?? ""} onRun={run} />
        <button type="button" class="primary" onClick={run}>
          Run
        </button>
        <span class="joined">
          <button type="button" onClick={() => setDialog("explorer")}>
            Metrics
          </button>
          <button type="button" onClick={() => setDialog("history")}>
            History
          </button>
          <button type="button" onClick={format}>
            Format
          </button>
          {onRemove && (
            <button type="button" aria-label="Remove" title="Remove" onClick={onRemove}>
              ×
            </button>
          )}
        </span>
      </div>
      {dialog === "explorer" && <Explorer {...{ tenant, onClose }} onChoose={insert} />}
      {dialog === "history" && <History {...{ tenant, onClose }} onChoose={recall} />}
      <div class="controls spread">
        <Tabs label="Display" tabs={TABS} chosen={settings.tab ?? ""} onChoose={show} />
        <TimePicker settings={settings} onChange={change} />
      </div>
      <Options settings={settings} onChange={change} />
      {error && (
        <Notice tone="bad">
          {error}{" "}
          {outcome.hasPartialResult && !formatError && (
            <button type="button" onClick={() => change({ partial_response: "1" })}>
              Show the partial result
            </button>
          )}
        </Notice>
      )}
      {!settings.expr && <Empty>Enter an expression. Ctrl+Space suggests metrics, labels and functions.</Empty>}
      {settings.expr && isLoading && !outcome.reply && <p class="empty loading">Running…</p>}
      <div class="result" aria-busy={isLoading}>
        <Display {...{ outcome, settings, onChange }} />
      </div>
    </Card>
  );
}
