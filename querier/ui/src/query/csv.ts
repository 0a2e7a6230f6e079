import { points, type Result, type Series } from "./result";

/** Spreadsheets run text that starts like a formula, so that gets an apostrophe. */
function cell(text: string): string {
  const isFormula = /^\s*[=+\-@]|^[\t\r]/.test(text) && !/^[+-](Inf|[\d.]+(e[+-]?\d+)?)$/.test(text);
  const safe = isFormula ? `'${text}` : text;
  return /[",;\t\r\n]/.test(safe) ? `"${safe.replaceAll('"', '""')}"` : safe;
}

/** One row per sample and one column per label. A native histogram is its JSON. */
export function lines(data: Result): string[] {
  const all =
    data.resultType === "scalar" || data.resultType === "string"
      ? [{ metric: {}, value: data.result }]
      : (data.result as Series[]);
  const names = [...new Set(all.flatMap(({ metric }) => Object.keys(metric)))].sort();
  const rows = all.flatMap((series) => {
    const own = new Map(Object.entries(series.metric));
    const labels = names.map((name) => `${cell(own.get(name) ?? "")},`).join("");
    return points(series).map(([at, value]) => {
      const text = typeof value === "string" ? value : JSON.stringify(value);
      return `${labels}${new Date(Math.round(at * 1000)).toISOString()},${cell(text)}\r\n`;
    });
  });
  const unused = (name: string): string => (names.includes(name) ? unused(`label_${name}`) : name);
  const titles = names.map((name) => (name === "timestamp" || name === "value" ? unused(name) : name));
  return [`${[...titles, "timestamp", "value"].map(cell).join()}\r\n`, ...rows];
}

export function downloadCsv(data: Result): void {
  const href = URL.createObjectURL(new Blob([lines(data).join("")], { type: "text/csv" }));
  Object.assign(document.createElement("a"), { href, download: "query.csv" }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
