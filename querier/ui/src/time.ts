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

/** By how many milliseconds the chosen zone is ahead of UTC. */
export const zoneOffset = (at: number) => (isLocal() && -60_000 * new Date(at).getTimezoneOffset()) || 0;

/** As `2024-03-01 12:00:00`. */
export function utc(at: number): string {
  return at > -6e13 && at < 2.5e14 ? new Date(at).toISOString().slice(0, 19).replace("T", " ") : "unbounded";
}

export const time = (at: number) => utc(at + zoneOffset(at));

/** Parses a date with an optional time and offset. Throws if it is invalid. */
export function parseTime(text: string, local = isLocal()): number {
  const [, date, clock = "00:00", offset = local ? "" : "Z"] =
    /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d(?::\d\d(?:\.\d+)?)?)(Z|[+-]\d\d:\d\d)?)?$/.exec(text) ?? [];
  const at = Date.parse(`${date}T${clock}${offset}`);
  // Browsers read February 30 as a day in March.
  if (!date || Number.isNaN(at) || !utc(Date.parse(date)).startsWith(date)) {
    throw new Error(`"${text}" is not a time such as ${time(Date.now())}.`);
  }
  return at;
}
