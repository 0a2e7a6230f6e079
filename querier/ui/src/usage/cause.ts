/** How a rejection names the cause. No quote precedes it, so a label value of the refused series cannot match. */
const CAUSE = /^[^"]*: metric(s?) "((?:[^"\\]|\\.)*)"( and others)? grows? fastest, by label "((?:[^"\\]|\\.)*)"(;|$)/;

const ESCAPES: Record<string, string> = { n: "\n", r: "\r", t: "\t", 0: "\0" };

/** The server quotes names as Rust does, which also escapes combining marks. */
const unescaped = (text: string) =>
  text.replace(/\\(?:u\{([\da-f]{1,5})\}|(.))/g, (_, code, letter) =>
    code ? String.fromCodePoint(Number.parseInt(code, 16)) : (ESCAPES[letter] ?? letter),
  );

/** The explosion that a rejection names, if any. `metric` is empty if it spans several. */
export function causeOf({ reason, example }: { reason: string; example: string }) {
  const [, isPrefix, name, others = "", label = ""] = CAUSE.exec(example) ?? [];
  if (!name || reason !== "series_limit") return undefined;
  return { text: unescaped(name) + others, metric: isPrefix || others ? "" : unescaped(name), label: unescaped(label) };
}
