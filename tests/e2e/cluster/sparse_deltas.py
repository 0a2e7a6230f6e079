"""Four workers count rare events for 40 simulated minutes. Deltas must raise the same alerts as cumulative points.

Arguments: the nodes' addresses.
"""
import json, sys, time, urllib.parse, urllib.request

begin = now = int(time.time()) - 42 * 60
time.time_ns = lambda: int(now * 10**9)

from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.sdk.metrics import Counter, MeterProvider
from opentelemetry.sdk.metrics.export import AggregationTemporality, PeriodicExportingMetricReader
from opentelemetry.sdk.resources import Resource

nodes = [f"http://{address}" for address in sys.argv[1:]]
JOBS = ["cumulative", "delta", "uninitialized", "shared"]
# The workers that have an event in each minute.
EVENTS = {3: [0], 13: [0, 1, 2, 3], 23: [2], 24: [1], 29: [3], 33: [3]}


def start(job, worker):
    temporality = AggregationTemporality.CUMULATIVE if job == "cumulative" else AggregationTemporality.DELTA
    exporter = OTLPMetricExporter(nodes[worker % len(nodes)] + "/v1/metrics", timeout=60, preferred_temporality={Counter: temporality})
    resource = Resource({"service.name": job, "service.instance.id": "all" if job == "shared" else str(worker)})
    reader = PeriodicExportingMetricReader(exporter, export_interval_millis=float("inf"))
    provider = MeterProvider([reader], resource, shutdown_on_exit=False)
    counter = provider.get_meter("test").create_counter("failures")
    if job != "uninitialized":
        counter.add(0)
    return provider, counter


def get(path, **parameters):
    return json.load(urllib.request.urlopen(f"{nodes[0]}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]


workers = [[start(job, worker) for job in JOBS] for worker in range(4)]
for minute in range(1, 41):
    # The exports overtake each other, and two share a millisecond.
    for worker, shift in enumerate([0.0031, 0, 0.0035, 7]):
        now = begin + 60 * minute + shift
        for provider, counter in workers[worker]:
            if worker in EVENTS.get(minute, []):
                counter.add(5)
            provider.force_flush(60_000)


def minutes(query):
    result = get("query_range", query=query, start=begin + 30, end=now, step=60)["result"]
    return {(at - begin) // 60: float(value) for series in result for at, value in series["values"]}


for job in JOBS:
    # Without extrapolation the values are equal, and so are the alerts at any threshold.
    exact = 'sum(increase(failures_total{job="%s"}[5m] anchored)) > 0'
    assert minutes(exact % job) == minutes(exact % "cumulative"), (job, minutes(exact % job))
    # With extrapolation the values differ, so the thresholds lie between the values for one, two and four events.
    for threshold in [8, 16] if job != "shared" else []:
        large = f'sum(increase(failures_total{{job="%s"}}[5m])) > {threshold}'
        assert minutes(large % job).keys() == minutes(large % "cumulative").keys(), (job, minutes(large % job))
    alert = f'sum(increase(failures_total{{job="{job}"}}[5m])) > 0'
    points = get("query_range", query=alert, start=begin + 30, end=now, step=60)["result"][0]["values"]
    firing = {(at - begin) // 60 for at, _ in points}
    expected = {minute + later for minute in EVENTS for later in range(4)}
    # In a shared series, one worker's export is a baseline for the next, so that event stays in range for longer.
    assert firing == expected | ({17} if job == "shared" else set()), (job, firing)
    sizes = [float(size) for at, size in points if (at - begin) // 60 >= 33]
    assert all(5 <= size < 7 for size in sizes), (job, sizes)
    total = get("query", query=f'sum(last_over_time(failures_total{{job="{job}"}}[1h]))')["result"][0]["value"][1]
    assert total == "45", (job, total)
assert "overlapping_deltas" in str(get("senders"))
