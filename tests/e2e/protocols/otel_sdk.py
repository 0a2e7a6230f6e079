"""Records metrics with the OpenTelemetry SDK, and exports the same collection to each target.

usage: otel_sdk.py cumulative|delta TARGET...    where TARGET is http://HOST:PORT/PATH or grpc://HOST:PORT
"""
import sys
import time

import grpc
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.grpc.metric_exporter import OTLPMetricExporter as GrpcExporter
from opentelemetry.exporter.otlp.proto.http import Compression
from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter as HttpExporter
from opentelemetry.metrics import Observation
from opentelemetry.sdk.metrics import Counter, Histogram, MeterProvider
from opentelemetry.sdk.metrics.export import AggregationTemporality, InMemoryMetricReader, MetricExportResult
from opentelemetry.sdk.metrics.view import (
    ExplicitBucketHistogramAggregation,
    ExponentialBucketHistogramAggregation,
    View,
)
from opentelemetry.sdk.resources import Resource


def exporter(target):
    if target.startswith("grpc://"):
        return GrpcExporter(target.removeprefix("grpc://"), insecure=True, compression=grpc.Compression.Gzip, timeout=30)
    return HttpExporter(target, compression=Compression.Gzip, timeout=30)


temporality = AggregationTemporality[sys.argv[1].upper()]
exporters = [exporter(target) for target in sys.argv[2:]]
reader = InMemoryMetricReader({Counter: temporality, Histogram: temporality})
provider = MeterProvider(
    [reader],
    Resource({"service.namespace": "shop", "service.name": "api", "service.instance.id": "1", "cloud.zone": "a"}),
    views=[
        View(instrument_name="http.duration", aggregation=ExplicitBucketHistogramAggregation([0.1, 1])),
        View(instrument_name="http.size", aggregation=ExponentialBucketHistogramAggregation()),
    ],
)
meter = provider.get_meter("demo", "1.2", "https://example.org/schema", {"layer": "web"})
requests = meter.create_counter("http.requests", "{request}", "Requests served.")
queued = meter.create_up_down_counter("queue.size", "By")
duration = meter.create_histogram("http.duration", "s")
size = meter.create_histogram("http.size", "By")
meter.create_observable_gauge("cpu.utilization", [lambda _: [Observation(0.25, {"cpu": 0})]], "1")
span = trace.NonRecordingSpan(trace.SpanContext(0xABC, 0xDEF, False, trace.TraceFlags(trace.TraceFlags.SAMPLED)))

for _ in range(2):
    queued.add(-3)
    for value in [0.05, 0.5]:
        duration.record(value)
    for value in [0, 3, 3.5, 900]:
        size.record(value)
    with trace.use_span(span):
        requests.add(2, {"http.route": "/ü", "ok": True, "share": 1e-7, "tags": ["a", "<b>"]})
        duration.record(4)
    collection = reader.get_metrics_data()
    for each in exporters:
        if each.export(collection) != MetricExportResult.SUCCESS:
            sys.exit("the export failed")
    # Timestamps are stored in milliseconds.
    time.sleep(0.01)
