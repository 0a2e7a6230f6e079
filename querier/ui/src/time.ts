// Times in the zone that the user has chosen. Addresses always hold UTC, so that a shared link means the same to all.

const ZONE_KEY = "narthex.zone";
const { dataset } = document.documentElement;
dataset.zone = localStorage.getItem(ZONE_KEY) ?? "utc";

export const isLocal = () => dataset.zone === "local";
export const zoneName = () => (isLocal() ? "local time" : "UTC");

export function setLocal(local: boolean): void {
  dataset.zone = local ? "local" : "utc";
  localStorage.setItem(ZONE_KEY, dataset.zone);
}

const localOffset = (at: number) => -60_000 * new Date(at).getTimezoneOffset() || 0;

/** By how many milliseconds the chosen zone is ahead of UTC. */
export const zoneOffset = (at: number) => (isLocal() ? localOffset(at) : 0);

/** As `2024-03-01 12:00:00`. */
export function utc(at: number): string {
  return at > -6e13 && at < 2.5e14 ? new Date(at).toISOString().slice(0, 19).replace("T", " ") : "unbounded";
}

const DAY_MS = 864e5;

/** When local clocks show `reading`: never or twice in the hour in which they change. */
function instants(reading: number): number[] {
  const offsets = new Set([localOffset(reading - DAY_MS), localOffset(reading + DAY_MS)]);
  return [...offsets].map((offset) => reading - offset).filter((at) => at + localOffset(at) === reading);
}

/** In the chosen zone. A time that occurs twice there gets its offset. */
export function time(at: number): string {
  const offset = zoneOffset(at);
  const isAmbiguous = isLocal() && instants(at + offset).length > 1;
  return utc(at + offset) + (isAmbiguous ? (offset < 0 ? "-" : "+") + utc(Math.abs(offset)).slice(11, 16) : "");
}

/** The times from `from` to `to` at which the chosen zone's clocks show a multiple of `interval`. */
export function ticks(from: number, to: number, interval: number): number[] {
  const all: number[] = [];
  const seasons = [0, 90, 180, 270].map((days) => from + days * DAY_MS);
  for (const offset of new Set([...seasons, to].map(zoneOffset))) {
    for (let at = Math.ceil((from + offset) / interval) * interval - offset; at <= to; at += interval) {
      if (zoneOffset(at) === offset) all.push(at);
    }
  }
  return all.sort((a, b) => a - b);
}

/** Parses a date with an optional time and offset. Throws if it is invalid. */
export function parseTime(text: string, local = isLocal()): number {
  const [, date, clock = "00:00", offset = local ? "" : "Z"] =
    /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d(?::\d\d(?:\.\d+)?)?)(Z|[+-]\d\d:\d\d)?)?$/.exec(text) ?? [];
  const at = Date.parse(`${date}T${clock}${offset}`);
  // Browsers read February 30 as a day in March.
  if (!date || Number.isNaN(at) || !utc(Date.parse(date)).startsWith(date)) {
    throw new Error(`"${text}" is not a time such as ${time(Date.now())}.`);
  }
  const found = offset ? [at] : instants(Date.parse(`${date}T${clock}Z`));
  if (!found.length) throw new Error(`"${text}" does not exist in local time, because the clocks change.`);
  if (found.length > 1) throw new Error(`"${text}" occurs twice. Enter ${found.map(time).join(" or ")}.`);
  return at;
}
