#!/usr/bin/env python3
"""Compares a Narthex binary with checkouts of Prometheus and Thanos; see docs/contributing.md.

Names are extracted from the Go sources, which are not built. The binary is then asked about each one.
"""

import argparse
import contextlib
import http.client
import json
import os
import re
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

# What Narthex leaves out on purpose: for each kind, reasons with their space-separated names.
OMITTED: dict[str, dict[str, str]] = {
    "feature flags": {
        "Narthex does not scrape": "extra-scrape-metrics metadata-relabeling st-synthesis zstd-scrape",
        "they tune Prometheus's own storage": "delayed-compaction fast-startup histograms-st-encoding "
        "memory-snapshot-on-shutdown use-uncached-io xor2-encoding",
        "Narthex needs no flag for them": "auto-reload-config exemplar-storage openmetrics2",
        "the rules of a group run in order": "concurrent-rule-eval",
        "Narthex has its own UI": "old-ui",
        "Narthex does not estimate the cost of queries": "query-cost",
    },
    "routes": {
        "Narthex does not estimate the cost of queries": "/api/v1/query_cost /api/v1/query_range_cost",
        "Narthex does not scrape": "/api/v1/scrape_pools/config /api/v1/targets/relabel_steps",
    },
    "Thanos flags": {
        "only Thanos's own tests use it": "--inject-test-addresses",
    },
}

# A name that no project has. A probe that does not report it as unknown is broken.
NONSENSE = "no_such_name"
TIMEOUT_SECONDS = 60


class Broken(Exception):
    """The comparison itself has failed, as when upstream has moved a file."""


def find(pattern: str, text: str, what: str) -> list[str]:
    found: list[str] = re.findall(pattern, text, re.DOTALL | re.MULTILINE)
    if not found:
        raise Broken(f"cannot find {what}: nothing matches {pattern}")
    return found


def block(text: str, start: str) -> str:
    """Returns the top-level Go declaration that begins with the pattern `start`."""
    return find(rf"^{start}.*?^}}$", text, "a declaration")[0]


class Prometheus:
    def __init__(self, root: Path) -> None:
        self.root = root

    def read(self, path: str) -> str:
        return (self.root / path).read_text()

    def functions(self) -> list[str]:
        table = block(self.read("promql/parser/functions.go"), "var Functions = ")
        keywords = block(self.read("promql/parser/lex.go"), "var key = ")
        aggregations = find(r"// Aggregators\.(.*?)\n\n", keywords, "the aggregations")[0]
        return find(r'^\t"(\w+)":', table, "functions") + find(r'"(\w+)":', aggregations, "aggregations")

    def operators(self) -> list[str]:
        keywords = block(self.read("promql/parser/lex.go"), "var key = ")
        return find(r'"(\w+)":', find(r"// Operators\.(.*?)\n\n", keywords, "the operators")[0], "operators")

    def template_functions(self) -> list[str]:
        return find(r'^\t\t\t"(\w+)":', block(self.read("template/template.go"), "func NewTemplateExpander"), "names")

    def features(self) -> list[str]:
        parser = block(self.read("cmd/prometheus/main.go"), r"func \(c \*flagConfig\) setFeatureListOptions")
        return find(r'"([\w-]+)"', " ".join(find(r'^\t+case ("[^\n]+):$', parser, "cases")), "features")

    def routes(self) -> list[str]:
        api = block(self.read("web/api/v1/api.go"), r"func \(api \*API\) Register\(")
        calls = find(r'\br\.((?:Get|Post|Put|Del)\("[^"]+)"', api, "routes")
        return [call.replace("Del(", "Delete(").replace('("', " /api/v1") for call in calls]

    def rule_keys(self) -> list[str]:
        source = self.read("model/rulefmt/rulefmt.go") + self.read("model/metadata/metadata.go")
        places = {"RuleGroups": "", "RuleGroup": "groups.", "Rule": "groups.rules."}
        places["Metadata"] = "groups.rules.metadata."
        return [
            place + key
            for name, place in places.items()
            for key in find(r'yaml:"(\w+)', block(source, f"type {name} struct"), f"the keys of {name}")
        ]

    def record_types(self) -> list[str]:
        types = find(r"^\t(\w+ Type = \d+)$", self.read("tsdb/record/record.go"), "record types")
        return [text.replace(" Type = ", " ") for text in types if not text.startswith("Unknown ")]


class Thanos:
    """Follows the functions that register commands and flags, from `main`."""

    def __init__(self, root: Path) -> None:
        self.components = (root / "pkg/component/component.go").read_text()
        # For each function name: the type of its receiver, its body, and the text of its file.
        self.functions: dict[str, list[tuple[str, str, str]]] = {}
        for path in [*root.glob("cmd/thanos/*.go"), *root.glob("pkg/**/*.go")]:
            text = "" if path.name.endswith("_test.go") else path.read_text()
            for match in re.finditer(r"(?ms)^func (?:\(\w+ \*?(\w+)\) )?(main|[rR]egister\w*)\((.*?)^}$", text):
                takes_command = re.search("FlagClause|extkingpin.App", match[3].partition("\n")[0])
                if takes_command or (match[2], path.name) == ("main", "main.go"):
                    self.functions.setdefault(match[2], []).append((match[1] or "", match[3], text))
        if "main" not in self.functions:
            raise Broken(f"{root} has no cmd/thanos/main.go")

    def component(self, body: str) -> str:
        """Returns the name of the first component that a function mentions."""
        variable = find(r"\bcomponent\.(\w+)", body, "a component")[0]
        return find(rf'^\t{variable} +=[^\n]*name: "([\w-]+)"', self.components, f"the name of {variable}")[0]

    def callee(self, owner: str, name: str, caller_file: str) -> tuple[str, str]:
        """Returns the body and the file of `owner.name`."""
        candidates = self.functions[name]
        if len(candidates) > 1:
            declared = re.findall(rf"\b{owner}(?: := &?| +\*?)(?:\w+\.)?(\w+)", caller_file)
            candidates = [function for function in candidates if function[0] in declared]
        if len(candidates) != 1:
            raise Broken(f"cannot tell which function {owner}.{name} is")
        return candidates[0][1:]

    def walk(self, body: str, file: str) -> tuple[set[str], dict[str, set[str]]]:
        """Returns the flags that a function registers, and its commands with theirs."""
        flags = set(re.findall(r'\.Flag\(\s*"([^"]+)"', body))
        paired = re.findall(r'RegisterPathOrContent\(\s*[^,"]+,\s*"([^"]+)"', body)
        paired += [f"objstore{end}.config" for end in re.findall(r'RegisterCommonObjStoreFlags\(\w+, "([^"]*)"', body)]
        flags |= {name + end for name in paired for end in ("", "-file")}
        commands: dict[str, set[str]] = {}
        for owner, name in re.findall(r"(?:(\w+)\.)?\b([rR]egister\w*)\(", body):
            if name not in self.functions:
                continue
            inner_body, inner_file = self.callee(owner, name, file)
            inner_flags, inner_commands = self.walk(inner_body, inner_file)
            if not (command := re.search(r'\.Command\((?:"([^"]+)")?', inner_body)):
                flags |= inner_flags
                continue
            word = command[1] or self.component(inner_body)
            for path, own in (inner_commands or {"": set()}).items():
                commands[f"{word} {path}".strip()] = inner_flags | own
        return flags, commands

    def flags(self) -> list[str]:
        common, commands = self.walk(*self.functions["main"][0][1:])
        if not commands or not all(commands.values()):
            raise Broken("cannot find the commands of Thanos and their flags")
        return [f"{command} --{flag}" for command, own in commands.items() for flag in common | own]


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


class Narthex:
    def __init__(self, binary: Path, scratch: Path) -> None:
        self.binary = binary
        self.scratch = scratch
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("NARTHEX_")}

    def output(self, *arguments: str) -> str:
        command = [str(self.binary), *arguments]
        done = subprocess.run(command, capture_output=True, env=self.environment, timeout=TIMEOUT_SECONDS, check=False)
        return (done.stdout + done.stderr).decode(errors="replace")

    def check_rules(self, document: object) -> str:
        path = self.scratch / "rules.yml"
        path.write_text(json.dumps(document))
        return self.output("check", "rules", "--enable-feature=promql-experimental-functions", str(path))

    def check_alert(self, expr: str, template: str = "") -> str:
        rule = {"alert": "A", "expr": expr, "annotations": {"text": template}}
        return self.check_rules({"groups": [{"name": "g", "rules": [rule]}]})

    def has_function(self, name: str) -> bool:
        return "unknown function" not in self.check_alert(f"{name}(x)")

    def has_operator(self, name: str) -> bool:
        return ": ok" in self.check_alert(f"x {name} y")

    def has_template_function(self, name: str) -> bool:
        return ": ok" in self.check_alert("x", "{{" + name + "}}")

    def has_rule_key(self, path: str) -> bool:
        metadata: dict[str, object] = {}
        rule: dict[str, object] = {"record": "a", "expr": "x", "metadata": metadata}
        group: dict[str, object] = {"name": "g", "rules": [rule]}
        document: dict[str, object] = {"groups": [group]}
        [document, group, rule, metadata][path.count(".")].setdefault(path.rpartition(".")[2], None)
        return ": ok" in self.check_rules(document)

    def has_feature(self, name: str) -> bool:
        return "invalid value" not in self.output(f"--enable-feature={name}", "--help")

    def has_flag(self, line: str) -> bool:
        # The last flag is unknown for certain, so nothing starts, and the error names the first unknown one.
        *command, flag = line.split()
        return f"unexpected argument '{flag}'" not in self.output(*command, f"{flag}=1", "--no-such-flag")

    def has_record_type(self, text: str) -> bool:
        record = bytes([int(text.split()[1])])
        with tempfile.TemporaryDirectory(dir=self.scratch) as name:
            wal = Path(name, "prometheus/wal")
            wal.mkdir(parents=True)
            (wal / "00000000").write_bytes(struct.pack(">BHI", 1, len(record), crc32c(record)) + record)
            flags = [f"--prometheus.data={wal.parent}", f"--data.dir={name}/data", "--no-labels"]
            return "unknown type" not in self.output("tools", "import", *flags)

    @contextlib.contextmanager
    def serving(self) -> Iterator[Callable[[str], bool]]:
        """Starts an empty node on loopback, and yields a function that tells whether it has a route."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]

        def request(method: str, path: str) -> tuple[int, str]:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_SECONDS)) as connection:
                connection.request(method, path)
                response = connection.getresponse()
                # Other responses may be endless streams.
                return response.status, response.read().decode().replace(path, "") if response.status == 404 else ""

        def has_route(route: str) -> bool:
            method, path = route.split()
            response = request(method.upper(), re.sub(r":\w+", "job", path))
            return response[0] != 405 and response != request(method.upper(), f"/api/v1/{NONSENSE}")

        flags = [f"--http.address=127.0.0.1:{port}", "--grpc.address=127.0.0.1:0", f"--data.dir={self.scratch}/node"]
        flags += ["--web.enable-admin-api", "--enable-feature=search-api"]
        log = self.scratch / "node.log"
        with (
            log.open("w") as output,
            subprocess.Popen([self.binary, *flags], env=self.environment, stdout=output, stderr=output) as node,
        ):
            try:
                deadline, is_ready = time.monotonic() + TIMEOUT_SECONDS, False
                while not is_ready:
                    if node.poll() is not None or time.monotonic() > deadline:
                        raise Broken(f"the node does not start: {log.read_text()}")
                    time.sleep(0.1)
                    with contextlib.suppress(ConnectionError):
                        is_ready = request("GET", "/-/ready")[0] == 200
                yield has_route
            finally:
                node.kill()


def compare(kind: str, names: Iterable[str], is_known: Callable[[str], bool], nonsense: str = NONSENSE) -> bool:
    """Prints the names that Narthex does not know. Returns whether it lacks exactly those that are omitted."""
    if is_known(nonsense):
        raise Broken(f"the probe for {kind} accepts {nonsense}")
    names = sorted(set(names))
    unknown = [name for name in names if not is_known(name)]
    omitted = {name for listed in OMITTED.get(kind, {}).values() for name in listed.split()}
    missing = [name for name in unknown if name.split()[-1] not in omitted]
    outdated = sorted(omitted - {name.split()[-1] for name in unknown})
    print(f"{kind}: {len(names)} upstream, {len(missing)} unknown, {len(unknown) - len(missing)} left out on purpose")
    for name in missing:
        print(f"  unknown: {name}")
    for name in outdated:
        print(f"  in OMITTED, but known or not upstream: {name}")
    return not missing and not outdated


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("binary", "prometheus", "thanos"):
        parser.add_argument(name, type=Path)
    arguments = parser.parse_args()
    prometheus, thanos = Prometheus(arguments.prometheus), Thanos(arguments.thanos)
    versions = [(root / "VERSION").read_text().strip() for root in (arguments.prometheus, arguments.thanos)]
    print(f"Prometheus {versions[0]}, Thanos {versions[1]}", flush=True)
    scripts = prometheus.root / "promql/promqltest/testdata"
    run = subprocess.run([arguments.binary, "tools", "promqltest", "--list-failures", scripts], check=False)
    with tempfile.TemporaryDirectory() as scratch:
        narthex = Narthex(arguments.binary, Path(scratch))
        with narthex.serving() as has_route:
            has_routes = compare("routes", prometheus.routes(), has_route, f"Get /api/v1/status/{NONSENSE}")
        results = [
            compare("functions", prometheus.functions(), narthex.has_function),
            compare("operators", prometheus.operators(), narthex.has_operator),
            compare("template functions", prometheus.template_functions(), narthex.has_template_function),
            compare("feature flags", prometheus.features(), narthex.has_feature),
            compare("rule keys", prometheus.rule_keys(), narthex.has_rule_key),
            compare("WAL record types", prometheus.record_types(), narthex.has_record_type, f"{NONSENSE} 254"),
            compare("Thanos flags", thanos.flags(), narthex.has_flag, f"receive --{NONSENSE}"),
        ]
    return run.returncode == 0 and has_routes and all(results)


if __name__ == "__main__":
    try:
        sys.exit(0 if main() else 1)
    except (Broken, OSError) as error:
        print(f"cannot compare: {error}", file=sys.stderr)
        sys.exit(2)
