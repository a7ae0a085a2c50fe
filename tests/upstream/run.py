#!/usr/bin/env python3
"""Runs etcd's `common` tests or Kubernetes' `etcd3` storage tests against Quorate.

Exits with 0 only if every test passed, or failed or skipped itself as suites.toml expects.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
# Each test has its own network, with only loopback, so the suites' fixed ports are free. It also has
# its own process IDs, so the kernel ends the servers that a failed test leaves behind.
ISOLATE = [
    *("unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"),
    *("sh", "-c", 'ip link set lo up && "$@"; exit $?', "sh"),
]
VERDICT = re.compile(r"^ *--- (PASS|FAIL|SKIP): (\S+) \(", re.MULTILINE)


@dataclass(frozen=True)
class Failure:
    """An expected failure. Each subtest that fails must print `output`."""

    reason: str
    output: str


@dataclass(frozen=True)
class Suite:
    """A table of suites.toml."""

    name: str
    version: str
    tests: int
    skips: list[str]
    failures: dict[str, Failure]


@dataclass(frozen=True)
class Result:
    """`problem` is empty if the outcome is the expected one."""

    verdict: str
    problem: str
    subtests: Counter[str]


def load_suites() -> dict[str, Suite]:
    tables = tomllib.loads((HERE / "suites.toml").read_text())
    return {
        name: Suite(
            name,
            table["version"],
            table["tests"],
            table.get("skips", []),
            {test: Failure(**fields) for test, fields in table.get("failures", {}).items()},
        )
        for name, table in tables.items()
    }


def output_of(test: str, log: str) -> str:
    """Returns the lines that `go test -v` attributes to one test or subtest."""
    parts = re.split(r"^=== (?:RUN|CONT|NAME) +(\S+)$", log, flags=re.MULTILINE)
    return "".join(text for name, text in zip(parts[1::2], parts[2::2]) if name == test)


def evaluate(suite: Suite, test: str, status: int, log: str) -> Result:
    verdicts = {name: verdict for verdict, name in VERDICT.findall(log)}
    parents = {name[: slash.start()] for name in verdicts for slash in re.finditer("/", name)}
    leaves = {name: verdict for name, verdict in verdicts.items() if name not in parents}
    subtests = Counter(verdict for name, verdict in leaves.items() if name != test)
    verdict, expected = verdicts.get(test), suite.failures.get(test)
    if verdict is None or (verdict != "FAIL" and status != 0):
        return Result("FAIL", f"did not run to its end (exit status {status})", subtests)
    failed = [name for name, it in leaves.items() if it == "FAIL"]
    if verdict == "FAIL" and not failed:
        failed = [test]
    if expected:
        failed = [name for name in failed if expected.output not in output_of(name, log)]
    # Some tests skip themselves when the server lacks a feature.
    skipped = [name for name, it in leaves.items() if it == "SKIP"]
    skipped = [name for name in skipped if not any(re.fullmatch(it, name) for it in suite.skips)]
    for kind, names in ("failure", failed), ("skip", skipped):
        if names:
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            return Result(verdict, f"unexpected {kind} of {names[0]}{more}", subtests)
    is_stale = expected and verdict != "FAIL"
    return Result(verdict, "suites.toml expects it to fail" if is_stale else "", subtests)


def build(suite: Suite, work: Path) -> Path:
    """Returns the directory with the test binary. A binary that is up to date is reused."""
    directory = work / f"{suite.name}-{suite.version}"
    binary = directory / "suite.test"
    changed = max((HERE / name).stat().st_mtime for name in ("build.sh", "external_server.go"))
    if not binary.exists() or binary.stat().st_mtime < changed:
        print(f"building {suite.name} {suite.version} in {directory}", flush=True)
        subprocess.run([str(HERE / "build.sh"), suite.name, suite.version, str(directory)], check=True)
    return directory


def run_suite(suite: Suite, args: argparse.Namespace, binaries: Path) -> bool:
    directory = build(suite, args.work.resolve())
    logs = directory / "logs"
    logs.mkdir(exist_ok=True)
    package = (directory / "package").resolve()
    command = [*ISOLATE, str(directory / "suite.test")]
    if suite.name == "common":
        command.append(f"-bin-dir={binaries}")
    # The caller's settings for etcd, Quorate and Go's test packages would change what is tested.
    settings = ("ETCD", "QUORATE", "E2E_", "KUBE_")
    env = {name: value for name, value in os.environ.items() if not name.startswith(settings)}
    env["UPSTREAM_SERVER"] = str(binaries / "etcd")

    listing = subprocess.check_output([*command, "-test.list=^Test"], cwd=package, env=env, text=True)
    tests = [line for line in listing.splitlines() if line.startswith("Test")]
    if len(tests) != suite.tests:
        sys.exit(f"{suite.name} has {len(tests)} tests, but suites.toml expects {suite.tests}")
    if unknown := {*suite.failures} - {*tests}:
        sys.exit(f"suites.toml names tests that {suite.name} does not have: {', '.join(sorted(unknown))}")
    tests = [test for test in tests if args.run.search(test)]
    if not tests:
        sys.exit(f"no test of {suite.name} matches --run={args.run.pattern}")

    def run_test(test: str) -> Result:
        path = logs / f"{test}.log"
        flags = ["-test.v", f"-test.run=^{test}$", f"-test.timeout={args.timeout}s"]
        with tempfile.TemporaryDirectory() as scratch, path.open("wb") as log:
            status = subprocess.call(
                command + flags,
                cwd=package,
                env=env | {"TMPDIR": scratch},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        result = evaluate(suite, test, status, path.read_text(errors="replace"))
        line = f"{result.verdict} {test}"
        if result.problem:
            line += f": {result.problem}; see {path}"
        elif result.verdict == "FAIL":
            line += f" (expected: {suite.failures[test].reason})"
        print(line + "\n", end="", flush=True)
        return result

    with ThreadPoolExecutor(args.jobs) as pool:
        results = list(pool.map(run_test, tests))
    problems = sum(1 for result in results if result.problem)
    print(
        f"{suite.name} {suite.version}: {len(tests)} of {suite.tests} tests run: "
        f"{counts(Counter(result.verdict for result in results))}; {problems} unexpected\n"
        f"subtests: {counts(sum((result.subtests for result in results), Counter()))}"
    )
    return problems == 0


def counts(verdicts: Counter[str]) -> str:
    return f"{verdicts['PASS']} passed, {verdicts['FAIL']} failed, {verdicts['SKIP']} skipped"


def executable(text: str) -> Path:
    path = Path(text).resolve()
    if not (path.is_file() and os.access(path, os.X_OK)):
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return path


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is less than 1")
    return int(text)


def pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text} is not a regular expression: {error}") from error


def main() -> int:
    suites = load_suites()
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("suite", choices=suites)
    release = str(ROOT / "target/release/quorate")
    add("--server", type=executable, default=release, help="server binary (default: target/release/quorate)")
    add("--etcdctl", type=executable, help="binary to run as etcdctl (default: the server binary)")
    add("--etcdutl", type=executable, help="binary to run as etcdutl (default: the server binary)")
    add("--run", type=pattern, default="", metavar="REGEX", help="run only the tests whose names match")
    add("--jobs", type=positive, default=1, help="number of tests to run at the same time (default: 1)")
    add("--timeout", type=positive, default=1200, metavar="SECONDS", help="limit for each test (default: 1200)")
    work = ROOT / "target/upstream"
    add("--work", type=Path, default=work, metavar="DIR", help="for builds and logs (default: target/upstream)")
    args = parser.parse_args()

    if missing := [tool for tool in ("go", "unshare", "ip") if not shutil.which(tool)]:
        sys.exit(f"not found on PATH: {', '.join(missing)}")
    if subprocess.call([*ISOLATE, "true"]) != 0:
        sys.exit("cannot create namespaces; run as root, or enable unprivileged user namespaces")
    with tempfile.TemporaryDirectory() as directory:
        # Quorate acts as the program under whose name it is started.
        for name, target in ("etcd", args.server), ("etcdctl", args.etcdctl), ("etcdutl", args.etcdutl):
            Path(directory, name).symlink_to(target or args.server)
        try:
            return 0 if run_suite(suites[args.suite], args, Path(directory)) else 1
        except subprocess.CalledProcessError as error:
            sys.exit(f"{args.suite} did not run: {error}")


if __name__ == "__main__":
    sys.exit(main())
