// A server that Prometheus scrapes for known values, and that fails as an Alertmanager.

import { createServer } from "node:http";

/** Text that would run or load something if it were ever parsed as HTML. */
export const MARKUP = "<img src=x onerror=alert(1)>";

function text(): string {
  const now = Date.now() / 1000;
  return `# HELP disk_used_bytes Space that volumes take. ${MARKUP}
# TYPE disk_used_bytes gauge
disk_used_bytes{volume="${MARKUP}"} 22e9
disk_used_bytes{volume="=1+1, \\"quoted\\""} 11e9
# TYPE sent_bytes counter
sent_bytes_total ${now * 2048}
# TYPE wait_seconds histogram
wait_seconds_bucket{le="0.5"} ${Math.floor(now)} # {trace_id="${MARKUP}"} 0.25 ${Math.floor(now)}
wait_seconds_bucket{le="+Inf"} ${Math.floor(now)}
wait_seconds_count ${Math.floor(now)}
wait_seconds_sum ${Math.floor(now) / 4}
${[1, 2, 3].map((id) => `forgotten{id="${id}",owner="${id > 1 ? MARKUP : "db"}"} 1`).join("\n")}
# EOF
`;
}

/** A MetricFamily in protobuf: 3 observations in (0.25, 0.5] and 7 in (0.5, 1]. */
function nativeHistogram(): Buffer {
  const nested = (field: number, bytes: number[]) => [(field << 3) | 2, bytes.length, ...bytes];
  const small = (field: number, value: number) => [field << 3, value];
  const signed = (field: number, value: number) => small(field, (value << 1) ^ (value >> 31));
  const double = (field: number, value: number) => [(field << 3) | 1, ...new Uint8Array(Float64Array.of(value).buffer)];
  const span = nested(12, [...signed(1, -1), ...small(2, 2)]);
  const histogram = [small(1, 10), double(2, 6.5), double(6, 1e-9), span, signed(13, 3), signed(13, 4)].flat();
  const family = [nested(1, [...Buffer.from("call_seconds")]), small(3, 4), nested(4, nested(7, histogram))].flat();
  return Buffer.from([family.length, ...family]);
}

const PROTOBUF = "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited";

export const createApplication = () =>
  createServer(({ url }, response) => {
    if (url === "/text") response.setHeader("Content-Type", "application/openmetrics-text; version=1.0.0").end(text());
    else if (url === "/native") response.setHeader("Content-Type", PROTOBUF).end(nativeHistogram());
    else response.writeHead(500).end(MARKUP);
  });
