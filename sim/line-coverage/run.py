#!/usr/bin/env python3
"""Measures which lines the simulator's first seeds and the fuzzers' inputs reach. See README.md."""

import argparse
import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
OUT = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "line-coverage"

# Every line of these parts must be reached by a seed or listed in unreached.txt.
REQUIRED = {
    "Raft": "crates/raft/src/",
    "WAL": "crates/storage/src/wal/",
    "B-tree": "crates/storage/src/btree/",
    "engine": "crates/engine/src/",
    "MVCC": "crates/kv/src/mvcc/",
}
OTHERS = {
    "other server code": "src/",
    "client API": "crates/etcd-api/src/",
    "backups": "crates/backup/src/",
    "program": "cli/src/",
}
HARNESSES = ("/harness.rs", "/fuzz.rs")
DEFAULT_SEEDS = {"members": range(1, 1001), "servers": range(1, 101), "applications": range(1, 101), "threads": range(1, 101)}
# Every tenth seed also runs as a small world, and as a timed run.
SMALL = "/brief:1/small:2/with.burst:1/with.held-worker:1"
TIMED = "/brief:1/timed:1"
COMPARED_SEEDS = {"members": range(1, 101), "servers": range(1, 13)}
RUNS = {
    "sim": {tier: [*map(str, seeds), *(f"{seed}{it}" for it in (SMALL, TIMED) for seed in seeds[::10])] for tier, seeds in DEFAULT_SEEDS.items()},
    "wide": {tier: [f"{seed}/brief:1" for seed in seeds] for tier, seeds in COMPARED_SEEDS.items()},
    "small": {tier: [f"{seed}/brief:1/small:2" for seed in seeds] for tier, seeds in COMPARED_SEEDS.items()},
}

FUNCTION = re.compile(r"( *)(?:pub(?:\([^)]*\))? )?(?:const |async |unsafe )*fn (\w+)")
FAILURE = re.compile(r"\b(?:(?:debug_)?assert(?:_eq|_ne)?|panic|unreachable)!")
CLOSERS = re.compile(r"[\s)\]}?;,]*")
STRING = re.compile(r'"(?:[^"\\]|\\.)*"', re.DOTALL)

# For each file, how often each of its executable lines was reached.
Coverage = dict[str, dict[int, int]]


def output(*command: str | Path, env: dict[str, str] | None = None) -> str:
    return subprocess.run(command, cwd=ROOT, env=env, check=True, stdout=subprocess.PIPE, text=True).stdout


def llvm_tool(name: str) -> Path:
    path = Path(output("rustc", "--print", "target-libdir").strip()).parent / "bin" / name
    if not path.exists():
        sys.exit(f"{name} is missing: run `rustup component add llvm-tools`")
    return path


def profiled(name: str) -> dict[str, str]:
    return {**os.environ, "LLVM_PROFILE_FILE": str(OUT / f"{name}-%p.profraw")}


def build(test: str) -> str:
    """Builds an instrumented test target, and returns its executable."""
    env = {**profiled("build"), "RUSTC_WORKSPACE_WRAPPER": str(HERE / "rustc.sh")}
    arguments = ["--features", "sim", "--test", test, "--no-run", "--message-format=json-render-diagnostics"]
    messages = map(json.loads, output("cargo", "test", *arguments, env=env).splitlines())
    return str(next(it["executable"] for it in messages if it.get("executable") and it["target"]["name"] == test))


def run_simulator(executable: str, runs: dict[str, list[str]]) -> bool:
    # Threads would contend for the counters, so run one single-threaded process on each CPU.
    cpus = sorted(os.sched_getaffinity(0))
    passed = True
    for tier, seeds in runs.items():
        children = []
        for at, cpu in enumerate(cpus[: len(seeds)]):
            share = {"QUORATE_TIER": tier, "QUORATE_SEEDS": ",".join(seeds[at :: len(cpus)]), "QUORATE_CHILD": "1"}
            with (OUT / f"{tier}-{cpu}.log").open("w") as log:
                command = ["taskset", "-c", str(cpu), executable]
                children.append(subprocess.Popen(command, env={**profiled("sim"), **share}, stdout=log))
        passed &= not any([child.wait() for child in children])
    return passed


def run_fuzz_inputs(executable: str) -> bool:
    env = {**profiled("fuzz"), "RUST_TEST_THREADS": "1"}
    with (OUT / "fuzz.log").open("w") as log:
        command = [executable, "--include-ignored"]
        return subprocess.run(command, cwd=ROOT / "cli", env=env, stdout=log, check=False).returncode == 0


def measure(name: str) -> bool:
    """Writes NAME.lcov, and returns whether the run passed."""
    test = "sim" if name in RUNS else name
    executable = build(test)
    for stale in OUT.glob("*.profraw"):
        stale.unlink()
    print(f"running {name}", file=sys.stderr)
    passed = run_simulator(executable, RUNS[name]) if test == "sim" else run_fuzz_inputs(executable)
    merged = OUT / f"{test}.profdata"
    output(llvm_tool("llvm-profdata"), "merge", "-sparse", "-o", merged, *OUT.glob(f"{test}-*.profraw"))
    lcov = output(llvm_tool("llvm-cov"), "export", "-format=lcov", "-skip-functions", f"-instr-profile={merged}", executable)
    (OUT / f"{name}.lcov").write_text(lcov)
    return passed


def read_lcov(test: str) -> Coverage:
    coverage: Coverage = defaultdict(dict)
    path = ""
    for line in (OUT / f"{test}.lcov").read_text().splitlines():
        if line.startswith("SF:"):
            path = os.path.relpath(line[3:], ROOT)
        elif line.startswith("DA:") and not path.startswith(".."):
            number, count = line[3:].split(",")[:2]
            coverage[path][int(number)] = int(count)
    return coverage


def functions_by_line(path: str) -> dict[int, str]:
    """Maps each line that counts to the function that contains it."""
    # Blank out the strings, whose brackets would confuse the count below.
    text = re.sub(r"(?m)^\s*?//.*|'\\?\"'", lambda it: "\n" * it[0].count("\n"), (ROOT / path).read_text())
    text = STRING.sub(lambda it: '""' + "\n" * it[0].count("\n"), text)
    functions: dict[int, str] = {}
    enclosing: list[tuple[str, str]] = []
    failure_depth = 0
    for number, line in enumerate(text.split("\n"), 1):
        if match := FUNCTION.match(line):
            enclosing = [it for it in enclosing if len(it[0]) < len(match[1])] + [(match[1], match[2])]
        failure = FAILURE.search(line)
        if failure or failure_depth > 0:
            rest = line[failure.start() :] if failure and failure_depth <= 0 else line
            failure_depth = max(0, failure_depth + rest.count("(") - rest.count(")"))
        elif enclosing and enclosing[-1][1] != "fmt" and not CLOSERS.fullmatch(line):
            functions[number] = enclosing[-1][1]
        if enclosing and line == enclosing[-1][0] + "}":
            enclosing.pop()
    return functions


def read_reasons() -> set[tuple[str, str]]:
    """Returns the (path, function) pairs of unreached.txt. The function is empty for a whole file or directory."""
    listed: set[tuple[str, str]] = set()
    for line in (HERE / "unreached.txt").read_text().splitlines():
        if line and not line.startswith("#"):
            place, _, reason = line.partition(": ")
            if not reason:
                sys.exit(f"unreached.txt: no reason in this line: {line}")
            path, *functions = place.split()
            listed.update((path, function) for function in functions or [""])
    return listed


def report() -> bool:
    """Prints the coverage of each part, and returns whether all required lines are reached or listed."""
    sim, fuzz, listed = read_lcov("sim"), read_lcov("fuzz"), read_reasons()
    totals: dict[str, list[int]] = {part: [0, 0, 0, 0] for part in REQUIRED | OTHERS}
    unlisted: dict[tuple[str, str], list[int]] = defaultdict(list)
    used = set()
    for path in sorted(sim.keys() | fuzz.keys()):
        part = next((part for part, prefix in (REQUIRED | OTHERS).items() if path.startswith(prefix)), None)
        if part is None or path.endswith(HARNESSES):
            continue
        for number, function in functions_by_line(path).items():
            if number not in sim[path] and number not in fuzz[path]:
                continue
            by_sim, by_fuzz = sim[path].get(number, 0) > 0, fuzz[path].get(number, 0) > 0
            for column, counts in enumerate([True, by_sim, by_fuzz, by_sim or by_fuzz]):
                totals[part][column] += counts
            if part in REQUIRED and not by_sim:
                reasons = {it for it in listed if path.startswith(it[0]) and it[1] in ("", function)}
                used |= reasons
                if not reasons:
                    unlisted[path, function].append(number)
    for path, function in sorted(listed - used):
        print(f"listed, but reached or gone: {path} {function}")
    for (path, function), numbers in unlisted.items():
        print(f"NOT REACHED: {path} {function}: lines {' '.join(map(str, numbers))}")
    print(f"{'part':<20}{'lines':>8}{'simulator':>12}{'fuzzers':>12}{'either':>12}")
    for part, (lines, *reached) in totals.items():
        print(f"{part:<20}{lines:>8}" + "".join(f"{count / max(lines, 1):>12.1%}" for count in reached))
    return not unlisted


def compare_small_worlds() -> bool:
    """Prints the lines that the same seeds reach far more often as small worlds. Returns whether all passed."""
    passed = [measure("wide"), measure("small")]
    wide, small = read_lcov("wide"), read_lcov("small")
    print(f"{'wide':>8}{'small':>10}")
    for path in sorted(path for path in small if path.startswith(tuple((REQUIRED | OTHERS).values()))):
        lines = (ROOT / path).read_text().split("\n")
        for number in functions_by_line(path):
            before, after = wide[path].get(number, 0), small[path].get(number, 0)
            if after >= 3 * before + 10:
                print(f"{before:>8}{after:>10}  {path}:{number}: {lines[number - 1].strip()}")
    return all(passed)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["sim", "fuzz", "report"], help="reuse the other results of the last run")
    parser.add_argument("--small", action="store_true", help="show which lines small worlds reach more often")
    arguments = parser.parse_args()
    only = arguments.only
    OUT.mkdir(parents=True, exist_ok=True)
    if arguments.small:
        return 0 if compare_small_worlds() else 1
    tests = [test for test in ("sim", "fuzz") if only in (None, test) or not (OUT / f"{test}.lcov").exists()]
    failed = [test for test in tests if not measure(test)]
    is_complete = report()
    for test in failed:
        print(f"the run of {test} failed: see the logs in {OUT}")
    return 0 if is_complete and not failed else 1


if __name__ == "__main__":
    sys.exit(main())
