import type { Labels } from "./api";

const grouped = new Intl.NumberFormat("en");

export const count = (value: number) => grouped.format(Math.round(value));
export const rate = (value: number) => (value >= 100 ? count(value) : String(Number(value.toPrecision(2))));
export const plural = (value: number, one: string, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

/** Uses up to eight digits rather than round up to a power of ten: 99.96% is not 100%. */
function rounded(value: number, digits: number): number {
  for (let more = digits; more <= 8; more++) {
    const text = value.toExponential(more - 1);
    if (Math.abs(Number(text)) <= Math.abs(value) || !/^-?1\.0*e/.test(text)) return Number(text);
  }
  return Number(value.toPrecision(digits));
}

/** The texts of `values`, with as many digits, up to `digitsMax`, as it takes to tell different ones apart. */
export function distinct(
  values: number[],
  format: (value: number, digits: number) => string,
  digits: number,
  digitsMax: number,
): string[] {
  const texts = (digits: number) => values.map((value) => format(value, digits));
  const wanted = new Set(texts(digitsMax)).size;
  while (digits < digitsMax && new Set(texts(digits)).size < wanted) digits++;
  return texts(digits);
}

/** Formats a value in the largest of the ascending `units` that it reaches. */
function scaled(units: [size: number, suffix: string][]) {
  return (value: number, digits = 3): string => {
    if (!Number.isFinite(value)) return Number.isNaN(value) ? "NaN" : value > 0 ? "+Inf" : "-Inf";
    const [size, suffix] = units.findLast(([size]) => Math.abs(value || 1) >= size) ?? units[0] ?? [1, ""];
    return `${rounded(value / size, digits)}${suffix}`;
  };
}

export const short = scaled(["", ..."kMGTPE"].map((prefix, power) => [1000 ** power, prefix]));
export const bytes = scaled(["B", "KiB", "MiB", "GiB", "TiB", "PiB"].map((unit, power) => [1024 ** power, ` ${unit}`]));
export const seconds = scaled([
  [1e-9, " ns"],
  [1e-6, " µs"],
  [1e-3, " ms"],
  [1, " s"],
  [60, " min"],
  [3600, " h"],
  [86_400, " d"],
]);

const UNITS = { y: 31_536e6, w: 6048e5, d: 864e5, h: 36e5, m: 6e4, s: 1e3, ms: 1 };

/** A rounded duration, for reading. */
export function duration(ms: number): string {
  const fits = ([unit, size]: [string, number]) => unit !== "w" && Math.abs(ms) >= size;
  const [unit, size] = Object.entries(UNITS).find(fits) ?? ["ms", 1];
  return `${Number((ms / size).toFixed(Math.abs(ms) < 10 * size ? 1 : 0))} ${unit === "m" ? "min" : unit}`;
}

/** A duration as a rule file has it, such as `1h30m`. */
export function exactDuration(ms: number): string {
  let [rest, text] = [Math.round(ms), ""];
  for (const [unit, size] of Object.entries(UNITS)) {
    if (rest >= size) text += Math.floor(rest / size) + unit;
    rest %= size;
  }
  return text || "0s";
}

/** Parses a Prometheus duration or a number of seconds. */
export function parseDuration(text: string): number | undefined {
  if (/^\d+(\.\d+)?$/.test(text)) return Number(text) * 1000 || undefined;
  if (!/^(\d+(ms|[ywdhms]))+$/.test(text)) return undefined;
  const parts = [...text.matchAll(/(\d+)(ms|[ywdhms])/g)];
  return parts.reduce((sum, [, n, unit]) => sum + Number(n) * UNITS[unit as keyof typeof UNITS], 0) || undefined;
}

export const ago = (at: number, now = Date.now()) => (now - at < 1000 ? "just now" : `${duration(now - at)} ago`);

/** A series as a PromQL selector. */
export function selector({ __name__: name, ...labels }: Labels): string {
  const quoted = (text: string) => (/^[a-zA-Z_]\w*$/.test(text) ? text : JSON.stringify(text));
  const pairs = Object.entries(labels).map(([key, value]) => `${quoted(key)}=${JSON.stringify(value)}`);
  if (name && !/^[a-zA-Z_:][\w:]*$/.test(name)) return `{${[JSON.stringify(name), ...pairs].join(", ")}}`;
  return name && !pairs.length ? name : `${name ?? ""}{${pairs.join(", ")}}`;
}

/** Rules and Thanos's gRPC writes have no address. */
export const agentName = (sender: { agent: string; address: string }) =>
  sender.agent || (sender.address ? "No user agent" : "Rules or Thanos gRPC");
