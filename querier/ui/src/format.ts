import type { Labels } from "./api";

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const grouped = new Intl.NumberFormat("en");

export const count = (value: number) => grouped.format(Math.round(value));
export const short = (value: number) => compact.format(value);
export const rate = (value: number) => (value >= 100 ? count(value) : String(Number(value.toPrecision(2))));
export const plural = (value: number, one: string, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

export function bytes(value: number): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return `${Number((value / 1024 ** power).toPrecision(3))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

const UNITS = { y: 31_536e6, w: 6048e5, d: 864e5, h: 36e5, m: 6e4, s: 1e3, ms: 1 };

/** A rounded duration, for reading. */
export function duration(ms: number): string {
  const fits = ([unit, size]: [string, number]) => unit !== "w" && Math.abs(ms) >= size;
  const [unit, size] = Object.entries(UNITS).find(fits) ?? ["ms", 1];
  return `${Number((ms / size).toFixed(Math.abs(ms) < 10 * size ? 1 : 0))} ${unit === "m" ? "min" : unit}`;
}

/** Parses a Prometheus duration or a number of seconds. */
export function parseDuration(text: string): number | undefined {
  if (/^\d+(\.\d+)?$/.test(text)) return Number(text) * 1000 || undefined;
  if (!/^(\d+(ms|[ywdhms]))+$/.test(text)) return undefined;
  const parts = [...text.matchAll(/(\d+)(ms|[ywdhms])/g)];
  return parts.reduce((sum, [, n, unit]) => sum + Number(n) * UNITS[unit as keyof typeof UNITS], 0) || undefined;
}

export const ago = (at: number, now = Date.now()) => (now - at < 1000 ? "just now" : `${duration(now - at)} ago`);

/** A time in UTC, as `2024-03-01 12:00:00`. */
export function time(at: number): string {
  return Math.abs(at) < 2.5e14 ? new Date(at).toISOString().slice(0, 19).replace("T", " ") : "unbounded";
}

/** A series as a PromQL selector. */
export function selector({ __name__: name, ...labels }: Labels): string {
  const quoted = (text: string) => (/^[a-zA-Z_]\w*$/.test(text) ? text : JSON.stringify(text));
  const pairs = Object.entries(labels).map(([key, value]) => `${quoted(key)}=${JSON.stringify(value)}`);
  if (name && !/^[a-zA-Z_:][\w:]*$/.test(name)) return `{${[JSON.stringify(name), ...pairs].join(", ")}}`;
  return name && !pairs.length ? name : `${name ?? ""}{${pairs.join(", ")}}`;
}

/** Rules and Thanos's gRPC writes have neither an address nor a user agent. */
export const agentName = (sender: { agent: string; address: string }) =>
  sender.agent || (sender.address ? "No user agent" : "Rules or Thanos gRPC");
