// Building blocks of all pages. Text from the server is only ever rendered as text nodes.

import type { ComponentChildren, RefObject } from "preact";
import { useEffect, useLayoutEffect, useState } from "preact/hooks";
import type { Labels, Loaded } from "./api";
import { count } from "./format";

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
  const { rows, columns } = props;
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
              <th key={column.title} class={kind(column)} scope="col">
                {column.title}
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
                  <td key={column.title} class={kind(column)}>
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
export function useFilter(label: string): [ComponentChildren, (text: string) => boolean] {
  const [filter, setFilter] = useState("");
  const words = filter.toLowerCase().split(/\s+/);
  return [
    <input
      key="filter"
      type="search"
      aria-label={label}
      placeholder={label}
      value={filter}
      onInput={(event) => setFilter(event.currentTarget.value)}
    />,
    (text) => !filter || words.every((word) => text.toLowerCase().includes(word)),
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
  useEffect(() => setDraft(props.value), [props.value]);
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

/** The width of an element and the current theme: what a canvas must be redrawn for. */
export function useSurface(element: RefObject<HTMLElement | null>): { width: number; theme: string } {
  const [surface, setSurface] = useState({ width: 0, theme: "" });
  useLayoutEffect(() => {
    const update = () => {
      const next = { width: element.current?.clientWidth ?? 0, theme: document.documentElement.dataset.theme ?? "" };
      setSurface((old) => (old.width === next.width && old.theme === next.theme ? old : next));
    };
    const [resized, themed] = [new ResizeObserver(update), new MutationObserver(update)];
    if (element.current) resized.observe(element.current);
    themed.observe(document.documentElement, { attributeFilter: ["data-theme"] });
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
