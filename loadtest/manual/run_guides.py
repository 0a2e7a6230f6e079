#!/usr/bin/env python3
"""Runs the commands of the guide as a reader would. docs/contributing.md describes the markup.

run_guides.py NARTHEX_BINARY [SCENARIO...]
"""

import contextlib
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
ISOLATED = str(ROOT / "loadtest/isolated")
GUIDE_PARTS = ["start", "deploy", "migrate", "use", "operate", "concepts"]
SCENARIO_SECONDS_MAX = 600

# Pages and sections that continue from each other in one shell. Every other page is a scenario of its own.
SEQUENCES = {
    "ring": ["deploy/ring", "deploy/monitoring", "operate/scale"],
    "ring-recovery": [
        "deploy/ring",
        "operate/backup",
        "operate/disaster-recovery#Recover from a lost quorum",
        "operate/disaster-recovery#Restore a ring",
        "operate/disaster-recovery#Repair damaged blocks",
    ],
    "single-node": [
        "deploy/single-node",
        "operate/upgrade",
        "deploy/security",
        "operate/delete",
        "operate/backup",
        "operate/disaster-recovery#Restore a single node",
    ],
}
# These pages change the machine or need a cluster.
NOT_RUN = {"start/install", "deploy/systemd", "deploy/kubernetes"}
# Programs from NARTHEX_PEERS, by the name under which a scenario calls them. These scenarios run only when named.
PEERS = {"migrate/thanos": {"thanos": "thanos"}}

STEP = re.compile(
    r"^<!-- test: (?P<hidden>[^\n]*) -->$"
    r"|^(?P<skip><!-- not run: [^\n]* -->\n\n)?```(?P<language>\w+)\n(?P<code>.*?)^```\n"
    r"(?:\n```text\n(?P<output>.*?)^```\n)?",
    re.MULTILINE | re.DOTALL,
)


def line_pattern(line: str) -> str:
    """Returns the extended regular expression for a line of documented output."""
    escaped = re.sub(r"[][\\.^$*+?(){}|]", r"\\\g<0>", line.strip())
    return "^ *" + re.sub(" +", " +", escaped).replace("…", ".*") + " *$"


def command(step: re.Match[str]) -> str:
    """Returns the shell code for a step, which is empty if the step is only an illustration."""
    if step["hidden"]:
        return step["hidden"]
    if step["skip"]:
        return ""
    if step["language"] == "sh" and step["output"]:
        return shlex.join(["eventually", "prints", step["code"], *map(line_pattern, step["output"].splitlines())])
    if step["language"] == "sh":
        return step["code"]
    if file := re.match(r"# ([\w.-]+\.yml)\n", step["code"]):
        return f"printf %s {shlex.quote(step['code'])} >> {file[1]}"
    return ""


def script(source: str) -> str:
    """Returns the shell code for `PAGE` or `PAGE#HEADING`."""
    page, _, heading = source.partition("#")
    text = (ROOT / f"docs/{page}.md").read_text()
    start = text.index(f"\n## {heading}\n") if heading else 0
    end = (text + "\n## ").index("\n## ", start + 1) if heading else len(text)
    steps = []
    for step in STEP.finditer(text, start, end):
        if code := command(step):
            line = text.count("\n", 0, step.start()) + 1
            steps.append(f'echo "--- docs/{page}.md:{line} at $SECONDS s"\n{code}\n')
    return "".join(steps)


def scenarios() -> dict[str, str]:
    covered = NOT_RUN | {source.partition("#")[0] for sources in SEQUENCES.values() for source in sources}
    pages = [f"{part}/{path.stem}" for part in GUIDE_PARTS for path in sorted((ROOT / "docs" / part).glob("*.md"))]
    sequences = SEQUENCES | {page: [page] for page in pages if page not in covered}
    return {name: code for name, sources in sequences.items() if (code := "".join(map(script, sources)))}


def execute(arguments: list[str], work: Path) -> bool:
    """Runs a command in `work`, with its output in `transcript`, and kills whatever it leaves running."""
    environment = {
        "PATH": f"{work}/bin:{os.environ['PATH']}",
        "REPOSITORY": str(ROOT),
        # Drains, repairs and imports each wait for this interval, which is a minute by default.
        "NARTHEX_STORE_SYNC_INTERVAL": "2s",
    }
    with (work / "transcript").open("w") as log:
        shell = subprocess.Popen(
            arguments, cwd=work, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
        )
    try:
        return shell.wait(SCENARIO_SECONDS_MAX) == 0
    except subprocess.TimeoutExpired:
        return False
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)


def run(name: str, code: str, binary: Path, wrapper: list[str], verbose: bool) -> bool:
    peers = Path(os.environ.get("NARTHEX_PEERS", "")).resolve()
    programs = {alias: peers / file for alias, file in PEERS.get(name, {}).items()}
    if missing := [path.name for path in programs.values() if not path.is_file()]:
        print(f"{name}: FAILED, because it needs {', '.join(missing)} in NARTHEX_PEERS")
        return False
    started = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="narthex-guide-", ignore_cleanup_errors=True) as directory:
        work = Path(directory)
        (work / "bin").mkdir()
        for alias, path in (programs | {"narthex": binary}).items():
            (work / "bin" / alias).symlink_to(path)
        (work / "guide.sh").write_text(Path(__file__).with_name("prelude.sh").read_text() + code)
        passed = execute([*wrapper, "bash", "guide.sh"], work)
        report = []
        if not passed:
            for log in sorted(work.glob("*.log")):
                report += [f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-8:]]
        if verbose or not passed:
            report.append((work / "transcript").read_text(errors="replace"))
    report.append(f"{name}: {'ok' if passed else 'FAILED'} in {time.monotonic() - started:.0f} s")
    print("\n".join(report), flush=True)
    return passed


def require_free_ports(code: str) -> None:
    """Exits if a port of the guide is taken, because its commands would then reach someone else's server."""
    for port in sorted(set(re.findall(r"127\.0\.0\.\d:(\d+)", code))):
        try:
            socket.create_server(("127.0.0.1", int(port))).close()
        except OSError as error:
            sys.exit(f"the guide needs port {port}, or permission to create network namespaces: {error}")


def main() -> None:
    available, names = scenarios(), sys.argv[2:]
    binary = shutil.which(sys.argv[1]) if len(sys.argv) > 1 else None
    if not binary or set(names) - set(available):
        sys.exit(f"{__doc__}\nScenarios: {' '.join(available)}")
    can_isolate = subprocess.run([ISOLATED, "true"], capture_output=True, check=False).returncode == 0
    if not can_isolate:
        print("No network namespaces are available, so the scenarios run one at a time.")
        require_free_ports("".join(available.values()))
    wrapper = [ISOLATED] if can_isolate else []
    with ThreadPoolExecutor(3 if can_isolate else 1) as pool:
        runs = [
            pool.submit(run, name, available[name], Path(binary).resolve(), wrapper, bool(names))
            for name in names or [name for name in available if name not in PEERS]
        ]
    sys.exit(not all(result.result() for result in runs))


if __name__ == "__main__":
    main()
