"""Writes with the official clients through a balancer that picks a node at random for each request.

Arguments: the nodes' addresses. Each line of input runs a number of rounds, and is acknowledged with a line of output.
"""
import http.client, http.server, random, sys, threading, time

import influxdb, influxdb_client, prometheus_client
from influxdb_client.client.write_api import SYNCHRONOUS
from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.sdk.metrics import Counter, MeterProvider
from opentelemetry.sdk.metrics.export import AggregationTemporality, PeriodicExportingMetricReader


class Balancer(http.server.BaseHTTPRequestHandler):
    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        for _ in range(200):
            try:
                node = http.client.HTTPConnection(random.choice(sys.argv[1:]), timeout=30)
                node.request(self.command, self.path, body, dict(self.headers))
                response = node.getresponse()
                content = response.read()
                if response.status != 503:
                    break
            except (OSError, http.client.HTTPException):
                pass
            time.sleep(0.05)
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            self.send_header(name, value)
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_DELETE = forward


random.seed(1)
balancer = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Balancer)
threading.Thread(target=balancer.serve_forever, daemon=True).start()
url = f"http://127.0.0.1:{balancer.server_port}"

exporter = OTLPMetricExporter(url + "/v1/metrics", timeout=60, preferred_temporality={Counter: AggregationTemporality.DELTA})
provider = MeterProvider([PeriodicExportingMetricReader(exporter, export_interval_millis=float("inf"))])
deltas = provider.get_meter("test").create_counter("deltas")
registry = prometheus_client.CollectorRegistry()
pushed = prometheus_client.Counter("pushed", "Sum of the rounds.", registry=registry)
v1 = influxdb.InfluxDBClient("127.0.0.1", balancer.server_port, database="home")
assert v1.ping()
v1.create_database("home")
v2 = influxdb_client.InfluxDBClient(url, token="none", org="none")
assert v2.ping() and v2.version()
writer = v2.write_api(SYNCHRONOUS)

number, began = 0, int(time.time() * 1000) - 60_000
for line in sys.stdin:
    for _ in range(int(line)):
        number += 1
        deltas.add(number)
        provider.force_flush(60_000)
        pushed.inc(number)
        prometheus_client.push_to_gateway(url, "nightly/backup", registry, {"instance": ""})
        prometheus_client.pushadd_to_gateway(url, "round", registry, {"number": number})
        prometheus_client.delete_from_gateway(url, "round", {"number": number - 1})
        v1.write_points([{"measurement": "v1", "fields": {"n": number}, "time": began + number}], time_precision="ms")
        writer.write("home", record=influxdb_client.Point("v2").field("n", number).time(began + number, "ms"))
    print(number, flush=True)
