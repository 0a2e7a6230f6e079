// The unit of a result, from the names of its metrics and what the expression does to them. In doubt there is none.

import { bytes, seconds, short } from "../format";

/** A node of the response of `parse_query`. */
export interface Syntax {
  type: string;
  name?: string;
  matchers?: { name: string; type: string; value: string }[];
  op?: string;
  bool?: boolean;
  func?: { name: string };
  args?: Syntax[];
  expr?: Syntax;
  lhs?: Syntax;
  rhs?: Syntax;
}

export type Format = (value: number, digits?: number) => string;

const suffixed =
  (suffix: string, format: Format = short): Format =>
  (value, digits) =>
    format(value, digits) + suffix;
const symbol =
  (unit: string): Format =>
  (value, digits) =>
    short(value, digits).replace(/[kMGTPE]?$/, ` $&${unit}`);

export const FORMATS = new Map<string, Format>([
  ["none", short],
  ["bytes", bytes],
  ["bytes/s", suffixed("/s", bytes)],
  ["seconds", seconds],
  ["count/s", suffixed("/s")],
  ["ratio", (value, digits) => `${short(value * 100, digits)}%`],
  ["percent", suffixed("%")],
  ["celsius", suffixed(" °C")],
  ["hertz", symbol("Hz")],
  ["volts", symbol("V")],
  ["amperes", symbol("A")],
  ["watts", symbol("W")],
  ["joules", symbol("J")],
]);

const KEEPING =
  /^(sum|avg|min|max|stddev|quantile|topk|bottomk|limitk|limit_ratio|abs|ceil|floor|round|clamp.*|sort.*|label_.*|increase|i?delta|predict_linear|scalar|vector|info|histogram_sum|(sum|avg|min|max|first|last|stddev|mad)_over_time)$/;

/** The metric of a selector, also if it is quoted. Dots separate words as underscores do. */
const metricOf = ({ name, matchers }: Syntax) =>
  (name || matchers?.find((one) => one.name === "__name__" && one.type === "=")?.value)?.replaceAll(".", "_");

function ofName(name: string): string | undefined {
  if (/_(count|bucket)$/.test(name)) return "count";
  if (/(timestamp|(start|boot|node|push|push_failure)_time)_seconds$/.test(name)) return "timestamp";
  if (/_(per|nano|micro|milli|kilo|mega|giga)_[a-z]+(_total|_sum)?$/.test(name)) return undefined;
  const last = /_([a-z]+?)(_total|_sum)?$/.exec(name)?.[1] ?? "";
  return FORMATS.has(last) ? last : name.endsWith("_total") ? "count" : undefined;
}

/** The unit of what the histogram in an expression observes. */
function observed(node?: Syntax): string | undefined {
  if (!node) return undefined;
  const name = metricOf(node);
  return name ? ofName(name.replace(/_bucket$/, "")) : observed(node.expr ?? node.args?.[0]);
}

function ofCall(name: string, [first, second]: Syntax[]): string | undefined {
  if (["rate", "irate", "deriv"].includes(name)) return unitOf(first)?.concat("/s");
  if (["time", "timestamp"].includes(name)) return "timestamp";
  if (name === "quantile_over_time") return unitOf(second);
  if (name === "histogram_quantile") return observed(second);
  if (["histogram_avg", "histogram_stddev"].includes(name)) return observed(first);
  return KEEPING.test(name) ? unitOf(first) : undefined;
}

function ofBinary({ op = "", bool, lhs, rhs }: Syntax): string | undefined {
  const [left, right] = [unitOf(lhs), unitOf(rhs)];
  if (op === "and" || op === "unless") return left;
  if (/^[<>=!]/.test(op)) return bool ? undefined : left === "number" ? right : left;
  if (op === "-" && left === "timestamp" && right === left) return "seconds";
  if (["+", "-", "or"].includes(op))
    return left === "number" ? right : [left, "number"].includes(right) ? left : undefined;
  // An average, as in rate(x_sum[5m]) / rate(x_count[5m]).
  if (op === "/" && right === (left?.endsWith("/s") ? "count/s" : "count")) return left?.replace(/\/s$/, "");
  // A factor usually converts to another unit.
  return undefined;
}

function unitOf(node?: Syntax): string | undefined {
  if (!node) return undefined;
  switch (node.type) {
    case "numberLiteral":
      return "number";
    case "call":
      return ofCall(node.func?.name ?? "", node.args ?? []);
    case "aggregation":
      return KEEPING.test(node.op ?? "") ? unitOf(node.expr) : undefined;
    case "binaryExpr":
      return ofBinary(node);
    default:
      return node.expr ? unitOf(node.expr) : ofName(metricOf(node) ?? "");
  }
}

/** The formats of an expression's values, and of its bucket bounds and exemplars. A `chosen` unit replaces both. */
export function formatsOf(syntax?: Syntax, chosen?: string): { value: Format; bound: Format } {
  const format = (unit?: string) => FORMATS.get(chosen ?? unit ?? "") ?? short;
  return { value: format(unitOf(syntax)), bound: format(observed(syntax) ?? unitOf(syntax)) };
}
