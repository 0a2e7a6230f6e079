// Building blocks of all pages. Text from the server is only ever rendered as text nodes.

import type { ComponentChildren, RefObject } from "preact";
import { useCallback, useLayoutEffect, useState } from "preact/hooks";
import type { Labels, Loaded } from "./api";
import { count, selector } from "./format";
import { currentRoute, linkWith } from "./route";

export type Tone = "good" | "warn" | "bad" | "plain";
type Children = { children?: ComponentChildren };

export function Card({ title, actions, children }: { title?: string; actions?: ComponentChildren } & Children) {
  return (
    <section class="card">
      {title && (
        <header>
          <h2>{title}</h2>
          {actions}
        </header>
      )}
      {children}
    </section>
  );
}

export const Badge = ({ tone, children }: { tone: Tone } & Children) => <span class={`badge ${tone}`}>{children}</span>;

export const Empty = ({ children }: Children) => <p class="empty">{children}</p>;

export function Notice({ tone, children }: { tone: Tone } & Children) {
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>
      {children}
    </div>
  );
}

export function Notices({ tone, texts = [] }: { tone: Tone; texts?: string[] }) {
  return (
    <>
      {texts.map((text) => (
        <Notice key={text} tone={tone}>
          {text}
        </Notice>
      ))}
    </>
  );
}

/** The loading, error and warning states around some data. */
export function Async<T>({ of, children }: { of: Loaded<T>; children: (data: T) => ComponentChildren }) {
  return (
    <>
      {of.error && <Notice tone="bad">{of.error.message}</Notice>}
      <Notices tone="warn" texts={of.warnings} />
      {of.data !== undefined ? children(of.data) : !of.error && <p class="empty loading">Loading…</p>}
    </>
  );
}

export function Stat({ label, value, note }: { label: string; value: string; note?: string }) {
  return (
    <div class="card stat">
      <span class="muted">{label}</span>
      <strong>{value}</strong>
      <span class="muted">{note}</span>
    </div>
  );
}

export function Chips({ labels }: { labels: Labels }) {
  return (
    <span class="chips">
      {Object.entries(labels).map(([name, value]) => (
        <code key={name}>{`${name}=${JSON.stringify(value)}`}</code>
      ))}
    </span>
  );
}

/** A series as a selector, with its label values set off. */
export function SeriesName({ labels }: { labels: Labels }) {
  const parts = selector(labels).split(/("(?:[^"\\]|\\.)*")/);
  return <code class="series">{parts.map((part, index) => (index % 2 ? <span key={index}>{part}</span> : part))}</code>;
}

/** `isLimit` colours the bar as it fills. */
export function Bar({ share, isLimit }: { share: number; isLimit?: boolean }) {
  const tone = isLimit && share >= 0.8 ? (share >= 1 ? "bad" : "warn") : "";
  return (
    <span class={`bar ${tone}`} aria-hidden="true">
      <span style={{ width: `${Math.min(1, share || 0) * 100}%` }} />
    </span>
  );
}

export interface Column<T> {
  title: string;
  cell: (row: T) => ComponentChildren;
  numeric?: boolean;
  /** Lets the user sort by this key. */
  sort?: (row: T) => number | string;
}

const collator = new Intl.Collator("en", { numeric: true });

/** NaN comes last in both directions. */
function sorted<T>(rows: T[], key: (row: T) => number | string, sign: number): T[] {
  const compare = (a: number | string, b: number | string) =>
    typeof a === "number" && typeof b === "number"
      ? Number(Number.isNaN(a)) - Number(Number.isNaN(b)) || sign * (a - b)
      : sign * collator.compare(String(a), String(b));
  return rows
    .map((row) => ({ row, key: key(row) }))
    .sort((a, b) => compare(a.key, b.key))
    .map(({ row }) => row);
}

const PAGE_ROWS = 100;

/** `detail` adds a full-width row below a row. */
export function Table<T>(props: {
  label: string;
  rows: T[];
  columns: Column<T>[];
  empty: string;
  detail?: (row: T) => ComponentChildren;
}) {
  const { columns } = props;
  const [order, setOrder] = useState({ title: "", sign: 1 });
  const key = columns.find(({ title }) => title === order.title)?.sort;
  const rows = key ? sorted(props.rows, key, order.sign) : props.rows;
  const sortBy = ({ title, numeric }: Column<T>) =>
    setOrder({ title, sign: title === order.title ? -order.sign : numeric ? -1 : 1 });
  const [shown, setShown] = useState(PAGE_ROWS);
  if (!rows.length) return <Empty>{props.empty}</Empty>;
  const kind = (column: Column<T>) => (column.numeric ? "numeric" : undefined);
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to scroll a wide table
    <section class="scroll" tabIndex={0} aria-label={props.label}>
      <table>
        <thead>
          <tr>
            {columns.map((column) => (
              <th
                key={column.title}
                class={kind(column)}
                scope="col"
                aria-sort={column.title !== order.title ? undefined : order.sign > 0 ? "ascending" : "descending"}
              >
                {column.sort ? (
                  <button type="button" class="link" onClick={() => sortBy(column)}>
                    {column.title}
                  </button>
                ) : (
                  column.title
                )}
              </th>
            ))}
          </tr>
        </thead>
        {rows.slice(0, shown).map((row, index) => {
          const detail = props.detail?.(row);
          return (
            <tbody key={index}>
              <tr>
                {columns.map((column) => (
                  <td key={column.title} class={kind(column)} data-title={column.title}>
                    {column.cell(row)}
                  </td>
                ))}
              </tr>
              {!!detail && (
                <tr class="detail">
                  <td colSpan={columns.length}>{detail}</td>
                </tr>
              )}
            </tbody>
          );
        })}
      </table>
      {rows.length > shown && (
        <button type="button" class="more" onClick={() => setShown(shown * 4)}>
          Show more ({count(rows.length - shown)} hidden)
        </button>
      )}
    </section>
  );
}

export function Tabs(props: { label: string; tabs: string[]; chosen: string; onChoose: (tab: string) => void }) {
  return (
    <fieldset class="tabs" aria-label={props.label}>
      {props.tabs.map((tab) => (
        <button type="button" key={tab} aria-pressed={tab === props.chosen} onClick={() => props.onChoose(tab)}>
          {tab}
        </button>
      ))}
    </fieldset>
  );
}

/** A search box, and a test for rows by their text. */
export const useFilter = (label: string) => useSearchBox(label, ...useState(""));

/** The same for the main filter of a page, which is part of its address. Typing adds nothing to the browser's history. */
export function usePageFilter(label: string) {
  const [, rerender] = useState({});
  return useSearchBox(label, currentRoute().params.get("search") ?? "", (search) => {
    history.replaceState(null, "", linkWith({ search }));
    rerender({});
  });
}

function useSearchBox(
  label: string,
  filter: string,
  setFilter: (text: string) => void,
): [ComponentChildren, (text: string) => boolean] {
  const matches = useCallback(
    (text: string) =>
      !filter ||
      filter
        .toLowerCase()
        .split(/\s+/)
        .every((word) => text.toLowerCase().includes(word)),
    [filter],
  );
  return [
    <input
      key="filter"
      type="search"
      aria-label={label}
      placeholder={label}
      value={filter}
      onInput={(event) => setFilter(event.currentTarget.value)}
    />,
    matches,
  ];
}

/** A text field that reports its value on Enter or blur. Re-rendering does not disturb typing. */
export function Field(props: {
  label: string;
  value: string;
  size: number;
  placeholder?: string;
  list?: string;
  onCommit: (value: string) => void;
}) {
  const [draft, setDraft] = useState(props.value);
  useLayoutEffect(() => setDraft(props.value), [props.value]);
  return (
    <label>
      {props.label}
      <input
        size={props.size}
        placeholder={props.placeholder}
        list={props.list}
        spellcheck={false}
        value={draft}
        onInput={(event) => setDraft(event.currentTarget.value)}
        onChange={(event) => props.onCommit(event.currentTarget.value.trim())}
      />
    </label>
  );
}

/** A list of `options`, from text to value. A value that only a link has is listed too. */
export function Choice(props: { label: string; options: Labels; value?: string; onChoose: (value: string) => void }) {
  const { options, value = "" } = props;
  return (
    <label>
      {props.label}
      <select value={value} onChange={(event) => props.onChoose(event.currentTarget.value)}>
        {Object.entries(options).map(([text, value]) => (
          <option key={value} value={value}>
            {text}
          </option>
        ))}
        {!Object.values(options).includes(value) && <option>{value}</option>}
      </select>
    </label>
  );
}

export function Check(props: { label: string; isOn: boolean; onToggle: (isOn: boolean) => void }) {
  return (
    <label>
      <input type="checkbox" checked={props.isOn} onChange={(event) => props.onToggle(event.currentTarget.checked)} />
      {props.label}
    </label>
  );
}

/** The width of an element, the theme and the time zone: what a canvas must be redrawn for. */
export function useSurface(element: RefObject<HTMLElement | null>) {
  const [surface, setSurface] = useState({ width: 0, theme: "", zone: "" });
  useLayoutEffect(() => {
    const update = () => {
      const { theme = "", zone = "" } = document.documentElement.dataset;
      const next = { width: element.current?.clientWidth ?? 0, theme, zone };
      setSurface((old) => (old.width === next.width && old.theme === theme && old.zone === zone ? old : next));
    };
    const [resized, themed] = [new ResizeObserver(update), new MutationObserver(update)];
    if (element.current) resized.observe(element.current);
    themed.observe(document.documentElement, { attributeFilter: ["data-theme", "data-zone"] });
    return () => {
      resized.disconnect();
      themed.disconnect();
    };
  }, [element]);
  return surface;
}

export const themeColor = (name: string) => getComputedStyle(document.body).getPropertyValue(`--${name}`);

/** Sizes a canvas for the screen's pixel density. */
export function prepareCanvas(canvas: HTMLCanvasElement, width: number, height: number) {
  canvas.width = width * devicePixelRatio;
  canvas.height = height * devicePixelRatio;
  canvas.style.height = `${height}px`;
  const context = canvas.getContext("2d") as CanvasRenderingContext2D;
  context.scale(devicePixelRatio, devicePixelRatio);
  context.font = "12px system-ui, sans-serif";
  context.textBaseline = "middle";
  return context;
}
