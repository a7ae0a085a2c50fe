"""Prints the comparison of one scenario, and the figures of its aim."""

import math
from collections import defaultdict
from pathlib import Path

from outcomes import ENDS, FAILS, LOST, SILENCE_SECONDS, SILENT, Mishap, find_mishaps
from scenarios import Scenario
from workload import History

LATENCY_FROM_SECONDS = 10
DETAIL_CHARACTERS_MAX = 110


def print_table(etcd: History, quorate: History, worse: list[Mishap]) -> None:
    print(f"  {'etcd | Quorate':16} {'failed calls':^15} {'bad watches':^11} {'lost leases':^11} {'bad waits':^11}  worse")

    mishaps = [find_mishaps(etcd), find_mishaps(quorate)]
    columns = [etcd.watches, etcd.leases, etcd.waits["midway"] + etcd.waits["afterwards"]]
    for client in sorted({watch.client for watch in etcd.watches}):
        failed = [sum(call.client == client and not call.is_ok for call in run.calls) for run in (etcd, quorate)]
        cells = [f"{failed[0]:6} | {failed[1]:<6}"]

        for commands in columns:
            kinds = {command.kind for command in commands}
            whats = {LOST} if commands is etcd.leases else None
            counts = [count_kinds(run, client, kinds, whats) for run in mishaps]
            cells.append(f"{counts[0]:4} | {counts[1]:<4}")

        print(f"  {client:16} {' '.join(cells)}  {len({it.kind for it in worse if it.client == client}) or '-'}")


def count_kinds(mishaps: list[Mishap], client: str, kinds: set[str], whats: set[str] | None) -> int:
    return len({it.kind for it in mishaps if it.client == client and it.kind in kinds and (not whats or it.what in whats)})


def print_mishaps(label: str, mishaps: list[Mishap]) -> None:
    groups = defaultdict(list)
    for it in mishaps:
        groups[it.kind, it.what].append(it)

    for (kind, what), group in sorted(groups.items()):
        clients = " ".join(sorted({it.client for it in group}))
        times = [it.at for it in group if it.at is not None]
        when = f" (at {min(times):.1f} to {max(times):.1f} s)" if times else ""
        print(f"  {label} {kind} {what}{when}: {clients}: {group[0].detail[-DETAIL_CHARACTERS_MAX:]}".rstrip(": "))


def count_unmasked(history: History, allowance: int, has_one_endpoint: bool) -> tuple[int, int, int]:
    """Returns the unserved calls, silent watches and lost leases, of the faulty member's own clients or of the others."""

    def is_selected(client: str) -> bool:
        return ("/faulty" in client) == has_one_endpoint

    # A patient call that only the repair ends was not served either.
    calls = [it for it in history.calls if is_selected(it.client) and history.fault + allowance <= it.began < history.repair]
    unserved = sum(not it.is_ok or it.ended > max(history.repair, it.began + SILENCE_SECONDS) for it in calls)

    mishaps = [it for it in find_mishaps(history) if is_selected(it.client)]
    silent = {(it.client, it.kind) for it in mishaps if it.what == ENDS or (it.what == SILENT and it.at >= allowance)}
    lost = [it for it in mishaps if it.what == LOST and it.kind.startswith("lease")]
    return unserved, len(silent), len(lost)


def p99_milliseconds(history: History, operation: str) -> float:
    since = history.fault + LATENCY_FROM_SECONDS
    probes = [it for it in history.probes if it.operation == operation and since <= it.began < history.repair]
    latencies = sorted(it.ended - it.began if it.is_ok else math.inf for it in probes)
    return 1000 * latencies[math.ceil(0.99 * len(latencies)) - 1]


def print_aim(scenario: Scenario, etcd: History, quorate: History, worse: list[Mishap]) -> None:
    if scenario.aim == "hung":
        for has_one_endpoint, clients in (True, "clients with only that member"), (False, "the other clients"):
            counts = [count_unmasked(run, scenario.allowance, has_one_endpoint) for run in (etcd, quorate)]
            names = ("unserved calls", "silent watches", "lost leases")
            figures = ", ".join(f"{name} {theirs} | {ours}" for name, theirs, ours in zip(names, *counts, strict=True))
            print(f"  aim: from {scenario.allowance} s on, {clients}: {figures}")

    if scenario.aim == "latency":
        for operation in "put", "get":
            theirs, ours = (p99_milliseconds(run, operation) for run in (etcd, quorate))
            print(f"  aim: from {LATENCY_FROM_SECONDS} s on, p99 of go/all's {operation}: {theirs:.0f} | {ours:.0f} ms")

    if scenario.aim == "quorum":
        calls = sum(it.what == FAILS for it in worse)
        others = len({(it.client, it.kind) for it in worse if it.what != FAILS})
        print(f"  aim: failed although etcd served them: {calls} calls, and {others} watches, leases and locks")


def write_mishaps(history: History, file: Path) -> None:
    with file.open("w") as lines:
        print(f"The fault lasted from {history.fault:.3f} to {history.repair:.3f}, in seconds since 1970.", file=lines)
        for it in find_mishaps(history):
            print(it.client, it.kind, it.what, "" if it.at is None else f"{it.at:.1f}", it.detail, sep="\t", file=lines)
