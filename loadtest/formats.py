#!/usr/bin/env python3
"""Compares columnar blocks with Thanos's format: bytes, the CPU time of compaction, and queries of a bucket on S3.

Usage: NARTHEX_BIN=FILE loadtest/formats.py

Three tenants are backfilled and compacted in both formats: two weeks of an HA pair with churn, two days of native
histograms, and a year of a few series. A querier then reads them through a small S3 server that waits 30 ms before each
response. Each query runs on an empty cache directory, again in the same process, and after a restart. It needs numpy.
"""

import contextlib
import json
import os
import resource
import shutil
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np  # type: ignore[import-not-found, unused-ignore]
from numpy.typing import NDArray  # type: ignore[import-not-found, unused-ignore]

NARTHEX = os.path.abspath(os.environ["NARTHEX_BIN"])
FORMATS, LATENCY, ROUNDS = ("thanos", "columnar"), 0.03, 3
HOUR, DAY = 3600, 86_400
END = (int(time.time()) // (14 * DAY) - 1) * 14 * DAY
RNG = np.random.default_rng(0)

# The name, tenant, expression, range, step and resolution of each query. A range of 0 is an instant query.
SHAPES = [
    ("pair, all at an instant", "pair", "sum(rate(requests_total[5m]))", 0, 0, "0s"),
    ("pair, all over 6 hours", "pair", "sum(rate(requests_total[5m]))", 6 * HOUR, 60, "0s"),
    ("pair, all over 14 days", "pair", "sum(rate(requests_total[1h]))", 14 * DAY, HOUR, "0s"),
    ("pair, one host over 14 days", "pair", 'avg(load{host="7"})', 14 * DAY, HOUR, "0s"),
    ("pair, rates at 5m", "pair", "sum(rate(requests_total[1h]))", 14 * DAY, HOUR, "5m"),
    ("pair, averages at 5m", "pair", "avg(avg_over_time(load[1h]))", 14 * DAY, HOUR, "5m"),
    ("histograms, an instant", "histograms", "histogram_quantile(0.9, sum(rate(latency[5m])))", 0, 0, "0s"),
    ("histograms, a day", "histograms", "histogram_quantile(0.9, sum(rate(latency[5m])))", DAY, 300, "0s"),
    ("histograms, at 5m", "histograms", "histogram_quantile(0.9, sum(rate(latency[1h])))", 2 * DAY, HOUR, "5m"),
    ("year, one host", "year", 'avg(load{host="7"})', 364 * DAY, 12 * HOUR, "0s"),
    ("year, all at 1h", "year", "sum(rate(requests_total[12h]))", 364 * DAY, 12 * HOUR, "1h"),
]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number: int, data: bytes) -> bytes:
    return bytes([number << 3 | 2]) + varint(len(data)) + data


def call(url: str, tenant: str, body: bytes | None = None) -> bytes:
    headers = {"X-Scope-OrgID": tenant, "Content-Type": "application/x-protobuf", "Content-Encoding": "snappy"}
    with urllib.request.urlopen(
        urllib.request.Request(url, body, headers if body else {"X-Scope-OrgID": tenant})
    ) as response:
        return bytes(response.read())


def send(url: str, tenant: str, labels: dict[str, str], points: bytes) -> None:
    body = field(
        1,
        b"".join(field(1, field(1, name.encode()) + field(2, value.encode())) for name, value in sorted(labels.items()))
        + points,
    )
    # A single Snappy literal needs no compression library.
    body = varint(len(body)) + b"\xfc" + (len(body) - 1).to_bytes(4, "little") + body
    deadline = time.monotonic() + 60
    while True:
        try:
            call(f"{url}/api/v1/write", tenant, body)
            return
        except urllib.error.HTTPError as error:
            if error.code != 503 or time.monotonic() > deadline:
                raise
            print("repeating a write:", error.read().decode().strip(), file=sys.stderr)
            time.sleep(1)


def scrapes(start: int, end: int, interval: int) -> NDArray[np.int64]:
    """Timestamps of which a third are 3 to 8 ms late."""
    times = np.arange(start, end, interval, dtype=np.int64) * 1000 + RNG.integers(interval * 900)
    return np.asarray(times + RNG.integers(3, 9, len(times)) * (RNG.random(len(times)) < 1 / 3), np.int64)


def send_host(url: str, tenant: str, labels: dict[str, str], times: list[NDArray[np.int64]], count: int) -> None:
    """Sends `count` counters, half of them nearly idle, and as many gauges, from each replica in `times`."""
    size = len(times[0])
    for number in range(count):
        counter = np.cumsum(RNG.poisson([0.02, 40][number % 2], size)).astype(float)
        gauge = np.round(np.abs(np.cumsum(RNG.normal(0, [0.001, 0.05][number % 2], size))), 2)
        for name, values in ("requests_total", counter), ("load", gauge):
            for replica, own in enumerate(times):
                rows = np.empty((size, 18), np.uint8)
                rows[:, [0, 1, 2, 11]], rows[:, 3:11] = [18, 16, 9, 16], values.view(np.uint8).reshape(-1, 8)
                for index in range(6):
                    rows[:, 12 + index] = own >> 7 * index & 127 | 128 * (index < 5)
                send(
                    url,
                    tenant,
                    {"__name__": name, "n": str(number), "prometheus_replica": str(replica), **labels},
                    rows.tobytes(),
                )


def send_histograms(url: str, number: int) -> None:
    """Sends a histogram of 40 buckets with log-normal observations, at 0.2 to 200 a second."""
    times, weights = scrapes(END - 2 * DAY, END, 15), np.exp(-(((np.arange(40) - 18) / 7) ** 2))
    added = RNG.poisson(weights / weights.sum() * 3 * 10 ** (number % 4), (len(times), 40))
    counts = np.cumsum(added, axis=0) + 1
    sums = np.cumsum((added * 2 ** (np.arange(40) / 8) * RNG.uniform(0.92, 1, added.shape)).sum(axis=1))
    deltas, points = np.diff(counts, prepend=0), []
    for at, count, total, row in zip(
        times.tolist(), counts.sum(axis=1).tolist(), sums.tolist(), (deltas << 1 ^ deltas >> 63).tolist()
    ):
        head = b"\x08" + varint(count) + b"\x19" + struct.pack("<d", total) + b"\x20\x06" + field(11, b"\x10\x28")
        points.append(field(4, head + field(12, b"".join(map(varint, row))) + b"\x78" + varint(at)))
    send(url, "histograms", {"__name__": "latency", "n": str(number)}, b"".join(points))


@contextlib.contextmanager
def server(*words: str) -> Iterator[tuple[str, int]]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    command = [NARTHEX, *words, "--grpc.address=127.0.0.1:0", f"--http.address={address}"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            while process.poll() is None:
                with contextlib.suppress(OSError):
                    call(f"http://{address}/-/ready", "pair")
                    break
                time.sleep(0.05)
            yield f"http://{address}", process.pid
        finally:
            process.terminate()


def directory(name: str) -> str:
    return f"--objstore.config={{type: FILESYSTEM, config: {{directory: {name}}}}}"


def fill() -> None:
    with server("--data.dir=source", directory("uploads"), "--web.enable-admin-api", "--compact.enable=false") as (
        url,
        _,
    ):
        for host in range(30):
            # Every other host is replaced every two days.
            life = [14 * DAY, 2 * DAY][host % 2 == 0]
            for start in range(END - 14 * DAY, END, life):
                send_host(
                    url,
                    "pair",
                    {"host": str(host), "pod": str(start)},
                    [scrapes(start, start + life, 30) for _ in range(2)],
                    10,
                )
        for host in range(10):
            send_host(url, "year", {"host": str(host)}, [scrapes(END - 364 * DAY, END, 300)], 4)
        for number in range(24):
            send_histograms(url, number)
        subprocess.run([NARTHEX, "tools", "cut", "--server", url], check=True, stdout=subprocess.DEVNULL)


def compact(name: str) -> dict[str, float]:
    """Returns the CPU seconds of the compaction, and the bytes of each tenant."""
    shutil.copytree("uploads", name, copy_function=os.link)
    flags = ["--consistency-delay=0s", "--delete-delay=0s", f"--compact.block-format={name}", "--log.level=error"]
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([NARTHEX, "compact", directory(name), *flags], check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    costs = {"compaction, CPU seconds": after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime}
    for meta in Path(name).glob("*/meta.json"):
        key = json.loads(meta.read_text())["thanos"]["labels"]["tenant_id"] + ", MB"
        costs[key] = (
            costs.get(key, 0) + sum(file.stat().st_size for file in meta.parent.rglob("*") if file.is_file()) / 1e6
        )
    return costs


class Bucket(BaseHTTPRequestHandler):
    """A read-only S3 server, whose buckets are the subdirectories of the working directory."""

    protocol_version, disable_nagle_algorithm, sample_requests = "HTTP/1.1", True, list[str]()

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def respond(self, status: int, body: bytes = b"", **headers: str) -> None:
        time.sleep(LATENCY)
        self.send_response(status)
        fixed = {"Content_Length": str(len(body)), "ETag": '"0"', "Last_Modified": "Wed, 01 Jan 2020 00:00:00 GMT"}
        for name, value in (fixed | headers).items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        self.wfile.write(body if self.command != "HEAD" else b"")

    def do_GET(self) -> None:
        url = urllib.parse.urlsplit(self.path)
        path, query = Path(url.path.strip("/")), urllib.parse.parse_qs(url.query)
        if "list-type" in query:
            (prefix,), (after,) = query.get("prefix", [""]), query.get("start-after", [""])
            sizes = {
                str(file.relative_to(path)): file.stat().st_size for file in sorted(path.rglob("*")) if file.is_file()
            }
            entry = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
            entries = "".join(
                entry.format(key, size) for key, size in sizes.items() if key.startswith(prefix) and key > after
            )
            return self.respond(200, f"<ListBucketResult>{entries}</ListBucketResult>".encode())
        if not path.is_file():
            return self.respond(404)
        if path.name == "index" or path.name.isdigit():
            self.sample_requests.append(url.path)
        size, (first, _, last) = path.stat().st_size, self.headers.get("Range", "bytes=0-")[6:].partition("-")
        start, end = (int(first), min(int(last or size) + 1, size)) if first else (max(size - int(last), 0), size)
        with path.open("rb") as file:
            body = os.pread(file.fileno(), end - start, start)
        return self.respond(
            206 if "Range" in self.headers else 200, body, Content_Range=f"bytes {start}-{end - 1}/{size}"
        )

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.respond(403)

    do_HEAD, do_DELETE, do_POST = do_GET, do_PUT, do_PUT

    def log_message(self, format: str, *args: object) -> None:
        pass


def measure(url: str, pid: int, tenant: str, path: str) -> tuple[list[float], object]:
    """Returns the milliseconds, CPU milliseconds and requests for block files that a query takes, and its result."""

    def counters() -> list[float]:
        cpu = sum(int(thread.read_text().split()[0]) for thread in Path(f"/proc/{pid}/task").glob("*/schedstat"))
        return [time.monotonic() * 1000, cpu / 1e6, len(Bucket.sample_requests)]

    before, response, after = counters(), call(url + path, tenant), counters()
    result = json.loads(response)["data"]["result"]
    assert result, path
    return [new - old for new, old in zip(after, before)], result


def run_shape(name: str, port: int, tenant: str, path: str) -> tuple[NDArray[np.float64], object]:
    """Returns the costs of a query when cold, warm and restarted, and its result."""
    bucket = f"{{type: S3, config: {{bucket: {name}, endpoint: '127.0.0.1:{port}', insecure: true, region: r, access_key: k, secret_key: s}}}}"
    words = ["query", "--data.dir=cache", f"--objstore.config={bucket}", "--query-range.cache-bytes=0"]
    shutil.rmtree("cache", ignore_errors=True)
    with server(*words) as (url, pid):
        (cold, result), warm = measure(url, pid, tenant, path), [measure(url, pid, tenant, path)[0] for _ in range(3)]
    with server(*words) as (url, pid):
        return np.array(
            [cold, [statistics.median(costs) for costs in zip(*warm)], measure(url, pid, tenant, path)[0]]
        ), result


def compare(port: int) -> None:
    print(f"{'Thanos / columnar':<30}{'':<9}{'ms':>16}{'CPU ms':>16}{'requests':>12}")
    for title, tenant, text, length, step, resolution in SHAPES:
        times = {"start": END - length + step, "end": END, "step": step} if length else {"time": END - 15 * HOUR}
        parameters = urllib.parse.urlencode({"query": text, "max_source_resolution": resolution, **times})
        path = f"/api/v1/{'query_range' if length else 'query'}?{parameters}"
        runs = [[run_shape(name, port, tenant, path) for name in FORMATS] for _ in range(ROUNDS)]
        (_, expected), (_, found) = runs[0]
        values = [
            [
                float(point[1])
                for series in json.loads(json.dumps(result))
                for point in series.get("values") or [series["value"]]
            ]
            for result in (expected, found)
        ]
        assert np.allclose(values[0], values[1], rtol=1e-9), title
        thanos, columnar = np.median([[costs for costs, _ in run] for run in runs], axis=0)
        for state, old, new in zip(["cold", "warm", "restart"], thanos, columnar):
            print(
                f"{title:<30}{state:<9}{old[0]:>8.1f}/{new[0]:<7.1f}{old[1]:>8.1f}/{new[1]:<7.1f}{old[2]:>6.0f}/{new[2]:<5.0f}",
                flush=True,
            )


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as work,
        contextlib.chdir(work),
        ThreadingHTTPServer(("127.0.0.1", 0), Bucket) as s3,
    ):
        fill()
        thanos, columnar = map(compact, FORMATS)
        for key in sorted(thanos):
            print(f"{key:<30}{thanos[key]:>8.2f} /{columnar[key]:>8.2f}", flush=True)
        s3.socket.listen(512)
        threading.Thread(target=s3.serve_forever, daemon=True).start()
        compare(s3.server_port)


if __name__ == "__main__":
    main()
