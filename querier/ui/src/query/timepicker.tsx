import { useRef, useState } from "preact/hooks";
import { Choice, Field, Notice } from "../components";
import { parseDuration } from "../format";
import { parseTime, time, utc, zoneName } from "../time";
import { isRange, type Settings } from "./settings";

const RANGES = "10s 1m 5m 15m 30m 1h 2h 6h 12h 1d 2d 1w 2w 4w 8w 26w 1y 2y 5y".split(" ");
const REFRESH = { off: "", "5s": "5s", "15s": "15s", "1m": "1m", "5m": "5m" };

/** How far the arrows move an instant query. */
const INSTANT_STEP_MS = 5 * 60_000;

/** Invalid text of a link stays in the settings, and the query reports it. */
function parsed(text: string): number | undefined {
  try {
    return parseTime(text, false);
  } catch {
    return undefined;
  }
}

export function TimePicker({ settings, onChange }: { settings: Settings; onChange: (changes: Settings) => void }) {
  const calendar = useRef<HTMLInputElement>(null);
  const { range_input = "", end_input = "", step_input = "" } = settings;
  const [hasRange, range, end] = [isRange(settings), parseDuration(range_input) ?? 36e5, parsed(end_input)];
  const [refused, setRefused] = useState<{ end_input: string; message: string }>();
  const setEnd = (text: string) => {
    try {
      onChange({ end_input: text === "" || text === "now" ? "" : utc(parseTime(text)) });
      setRefused(undefined);
    } catch (error) {
      setRefused({ end_input, message: (error as Error).message });
    }
  };
  const move = (direction: number) => {
    const at = (end ?? Date.now()) + direction * (hasRange ? range / 2 : INSTANT_STEP_MS);
    onChange({ end_input: at >= Date.now() ? "" : utc(at) });
  };
  const pick = () => {
    if (!calendar.current) return;
    calendar.current.value = time(end ?? Date.now()).slice(0, 16);
    calendar.current.showPicker();
  };
  const button = (label: string, text: string, action: () => void, isEnabled: unknown = true) => (
    <button type="button" aria-label={label} title={label} disabled={!isEnabled} onClick={action}>
      {text}
    </button>
  );
  const shorter = RANGES.findLast((text) => (parseDuration(text) ?? 0) < range);
  const longer = RANGES.find((text) => (parseDuration(text) ?? 0) > range);
  return (
    <div class="controls">
      {hasRange && (
        <span class="joined">
          <Field
            label="Range"
            size={4}
            placeholder="1h"
            value={range_input}
            onCommit={(range_input) => onChange({ range_input })}
          />
          {button("Shorter", "−", () => onChange({ range_input: shorter }), shorter)}
          {button("Longer", "+", () => onChange({ range_input: longer }), longer)}
        </span>
      )}
      <span class="joined">
        <Field
          label={hasRange ? "End" : "Time"}
          size={17}
          placeholder={`now (${zoneName()})`}
          value={end === undefined ? end_input : time(end)}
          onCommit={setEnd}
        />
        <input
          ref={calendar}
          type="datetime-local"
          class="hidden"
          tabIndex={-1}
          aria-label="Date"
          onChange={(event) => setEnd(event.currentTarget.value)}
        />
        {button("Pick a date", "▾", pick)}
        {button("Earlier", "‹", () => move(-1))}
        {button("Later", "›", () => move(1), end_input)}
        {button("Now", "»", () => setEnd(""), end_input)}
      </span>
      {hasRange && (
        <Field
          label="Step"
          size={4}
          placeholder="auto"
          value={step_input}
          onCommit={(step_input) => onChange({ step_input })}
        />
      )}
      <Choice
        label="Refresh"
        options={REFRESH}
        value={settings.refresh}
        onChoose={(refresh) => onChange({ refresh })}
      />
      {refused?.end_input === end_input && <Notice tone="bad">{refused.message}</Notice>}
    </div>
  );
}
