"""Runs real clients through outages of Quorate and of etcd, and compares how they fare. Start it with run.sh."""

import argparse
import asyncio
import dataclasses
import os
import shutil
import signal
import sys
import time
import traceback
from pathlib import Path

import report
from cluster import free_addresses
from outcomes import Reference, find_idle_kinds, find_worse, judge
from scenarios import SCENARIOS, Scenario
from trial import Trial
from workload import History


async def run_trials(scenario: Scenario, options: argparse.Namespace, logs: Path) -> list[History]:
    addresses = free_addresses()
    binaries = {"etcd": options.etcd, "quorate": options.quorate}
    trials = [Trial(scenario, binary, options.etcd, logs / name, addresses) for name, binary in binaries.items()]

    if scenario.runs_alone:
        histories = [await trial.run(asyncio.Barrier(1)) for trial in trials]
    else:
        start_line = asyncio.Barrier(len(trials))
        async with asyncio.TaskGroup() as tasks:
            runs = [tasks.create_task(trial.run(start_line)) for trial in trials]
        histories = [run.result() for run in runs]

    for trial, history in zip(trials, histories, strict=True):
        report.write_mishaps(history, trial.logs / "mishaps.tsv")
        if idle := find_idle_kinds(history):
            raise RuntimeError(f"with {trial.logs.name}, these did not work before the fault:\n" + "\n".join(idle))
    return histories


async def compare(scenario: Scenario, logs: Path, options: argparse.Namespace) -> bool:
    """Prints the scenario's report, and returns whether it has passed."""
    shutil.rmtree(logs, ignore_errors=True)
    etcd_runs, quorate_runs = [], []

    for number in range(1, options.runs + 1):
        etcd, quorate = await run_trials(scenario, options, logs / str(number))
        etcd_runs.append(etcd)
        quorate_runs.append(quorate)

        verdict = judge(etcd_runs, quorate_runs, scenario.allowance)
        print(f"  after run {number}, {len({it.subject for it in verdict.worse})} outcomes are worse")
        if not verdict.worse:
            break

    # The figures are those of the first run.
    etcd, quorate = etcd_runs[0], quorate_runs[0]
    report.print_table(etcd, quorate, verdict.worse)
    report.print_mishaps("WORSE", verdict.worse)
    report.print_mishaps("sporadic:", verdict.sporadic)
    report.print_aim(scenario, etcd, quorate, find_worse(quorate, Reference(etcd_runs), scenario.allowance))

    if options.require_masking and scenario.aim == "hung":
        if any(any(report.count_unmasked(quorate, scenario.allowance, alone)) for alone in (True, False)):
            return False
    return not verdict.worse


async def main(options: argparse.Namespace) -> int:
    # Cancellation ends every process that the test has started.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    failed = []

    for name in options.scenarios or SCENARIOS:
        default = SCENARIOS[name]
        choices = {None: [default.has_password], "on": [True], "off": [False], "both": [False, True]}
        for has_password in choices[options.password]:
            title = f"{name}+password" if has_password else name
            print(f"{title}, for {default.seconds} s")
            scenario, began = dataclasses.replace(default, has_password=has_password), time.monotonic()

            try:
                has_passed = await compare(scenario, options.logs / title, options)
            except Exception:
                traceback.print_exc()
                has_passed = False

            verdict = "passed" if has_passed else "FAILED"
            print(f"  {verdict} in {time.monotonic() - began:.0f} s, at a load average of {os.getloadavg()[0]:.1f}\n")
            if not has_passed:
                failed.append(title)

    print(f"FAILED: {' '.join(failed)}; see {options.logs}" if failed else "No client did worse with Quorate.")
    return 1 if failed else 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in "--quorate", "--etcd", "--logs":
        parser.add_argument(name, required=True, type=lambda path: Path(path).resolve())
    parser.add_argument("--password", choices=["on", "off", "both"], help="default: each scenario's own choice")
    parser.add_argument("--runs", type=int, default=3, help="in how many runs a failure must recur (default: 3)")
    parser.add_argument("--require-masking", action="store_true", help="also fail if a client notices a hung disk")
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"default: all of {', '.join(SCENARIOS)}")

    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenario {' '.join(unknown)}; choose from {', '.join(SCENARIOS)}")
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    return options


if __name__ == "__main__":
    # Some libraries would send even loopback connections through a proxy.
    for variable in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[variable]
    sys.stdout.reconfigure(line_buffering=True)
    sys.exit(asyncio.run(main(parse_options())))
