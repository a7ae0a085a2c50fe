"""Finds what went wrong for the clients of one run, and which of that is worse than with etcd. README.md has the rule."""

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from libraries import Command
from workload import QUIET, WAITS, History

# A busy watch without an event for this long is silent, and a waiter that gets a free lock no sooner is late.
SILENCE_SECONDS = 3
# The time for a member to lose its leader, and for the five election timeouts after which it says so.
TOLD_SECONDS = 7
# Two runs of one server differ by this much, because elections and reconnections wait for random times.
SLACK_SECONDS = 2.5
# It is chance how far a call has got that began before the fault, or this soon after it.
IN_FLIGHT_SECONDS = 0.5
# If etcd serves this many calls of a kind during the fault, it is no chance that the other server serves none.
SERVED_MIN = 5

FAILS = "fails"
SILENT = "is silent"
ENDS = "ends"
LOST = "is lost"
LATE = "is late"
INCOMPLETE = "misses the last event"
ERROR = "reports an error"
NEVER_SERVED = "is never served"
# Bad luck in an election can cause these. It excuses none of the others, which break a guarantee.
CHANCY = {FAILS, SILENT, ENDS, LOST, LATE, ERROR, NEVER_SERVED, INCOMPLETE}

PATIENT_WRITES = ("put", "txn", "delete", "lock", "unlock", "campaign", "resign", "mutex")


class Mishap(NamedTuple):
    client: str
    kind: str
    what: str
    detail: str = ""
    # Seconds since the fault began, for what is compared by its time: a call's beginning, or a silence's.
    at: float | None = None

    @property
    def subject(self) -> tuple[str, str, str]:
        return self.client, self.kind, self.what


def find_mishaps(history: History) -> list[Mishap]:
    mishaps = []
    for call in history.calls:
        mishaps += check_call(call, history)
    for watch in history.watches:
        mishaps += check_watch(watch, history)
        mishaps += find_silences(watch, history)
    for lease in history.leases:
        mishaps += check_lease(lease, history)
    for moment, waits in history.waits.items():
        for wait in waits:
            mishaps += check_wait(wait, history.releases.get(moment), history)
    return mishaps


def mishap(command: Command, what: str, detail: str = "", at: float | None = None) -> Mishap:
    return Mishap(command.client, command.kind, what, detail, at)


def check_call(call: Command, history: History) -> Iterator[Mishap]:
    if call.operation in ("put", "txn") and history.own_keys.get(call.key, 0) > 1:
        yield mishap(call, "is applied twice", call.key)

    if not call.is_ok:
        yield mishap(call, FAILS, call.detail, call.began - history.fault)
    elif call.operation in ("get", "range-stream"):
        acknowledged = max((version for at, version in history.writes if at < call.began), default=1)
        if int(call.detail) < acknowledged:
            yield mishap(call, "is stale", f"version {call.detail} after {acknowledged}")
    elif call.operation in ("put", "txn", *WAITS):
        yield from check_key(call, history)


def check_key(call: Command, history: History) -> Iterator[Mishap]:
    if call.ended < history.end and call.detail not in history.own_keys:
        yield mishap(call, "loses its key", call.detail)


def check_watch(watch: Command, history: History) -> Iterator[Mishap]:
    versions = [version for _, version in watch.events]
    if watch.key == QUIET:
        # Its first version was written before any watch began.
        versions.insert(0, 1)

    for previous, version in itertools.pairwise(versions):
        if version != previous + 1:
            yield mishap(watch, "has a gap" if version > previous else "repeats", f"version {version} after {previous}")

    for _, error in watch.errors:
        yield mishap(watch, ERROR, error)
    if watch.ended:
        yield mishap(watch, ENDS, watch.errors[-1][1] if watch.errors else watch.detail)
    elif not history.is_complete(watch):
        yield mishap(watch, INCOMPLETE)


def find_silences(watch: Command, history: History) -> Iterator[Mishap]:
    if watch.key == QUIET:
        return

    for second in range(int(history.stop - history.fault) - SILENCE_SECONDS):
        since = history.fault + second
        until = since + SILENCE_SECONDS
        # A watch that requires a leader asks to be ended rather than left silent.
        due = max(until, max(history.fault, watch.began) + TOLD_SECONDS)
        was_told = watch.operation == "watch-leader" and watch.ended and watch.ended < due

        if watch.began <= since and not was_told and not any(since <= at < until for at, _ in watch.events):
            yield mishap(watch, SILENT, at=second)


def check_lease(lease: Command, history: History) -> Iterator[Mishap]:
    for _, error in lease.errors:
        yield mishap(lease, ERROR, error)
    if lease.ended or lease.key not in history.own_keys:
        yield mishap(lease, LOST, lease.detail if lease.ended else "it has expired")


def check_wait(wait: Command, release: tuple[float, float] | None, history: History) -> Iterator[Mishap]:
    if not wait.is_ok:
        yield mishap(wait, FAILS, wait.detail)
        return

    yield from check_key(wait, history)
    if release is None or wait.ended < release[0]:
        yield mishap(wait, "has two holders")
    elif wait.ended > release[1] + SILENCE_SECONDS:
        yield mishap(wait, LATE, f"{wait.ended - release[1]:.0f} s after the release")


def find_idle_kinds(history: History) -> list[str]:
    """Returns what never worked before the fault. Two servers would fail at that alike, and the test would pass."""
    worked = {(call.client, call.kind) for call in history.calls if call.is_ok and call.began < history.fault}
    idle = [call for call in history.calls if (call.client, call.kind) not in worked]

    for stream in history.watches + history.leases:
        is_heard = stream.key == QUIET or any(at < history.fault for at, _ in stream.events)
        if stream.began < history.fault and (not is_heard or (stream.ended and stream.ended < history.fault)):
            idle.append(stream)
    idle += [wait for waits in history.waits.values() for wait in waits if wait.ended and wait.ended < history.fault]

    return sorted({(it.client, it.kind): f"{it.client} {it.kind}: {it.detail}" for it in idle}.values())


def stand_ins(client: str) -> list[str]:
    """Returns the clients that show what happens at each of the members that this client's call may reach by chance."""
    library, route = client.split("/")
    if route in ("all", "balancer"):
        return [f"{library}/faulty", f"{library}/healthy"]
    if route == "proxy":
        # The proxy is a Go client with all endpoints that repeats no call, as Python's does not.
        return ["go/faulty", "go/healthy", "python/faulty", "python/healthy"]
    return []


class Reference:
    """What went wrong with etcd, in one or more runs."""

    def __init__(self, histories: list[History]) -> None:
        self.histories = histories
        self.times: dict[tuple[str, str, str], list[float | None]] = defaultdict(list)
        for history in histories:
            for it in find_mishaps(history):
                self.times[it.subject].append(it.at)

    def has(self, client: str, it: Mishap) -> bool:
        times = self.times[client, it.kind, it.what]
        if it.what == LATE:
            # Getting a lock late is no worse than not getting it.
            times = times + self.times[client, it.kind, FAILS]
        return any(it.at is None or abs(at - it.at) <= SLACK_SECONDS for at in times)

    def excuses(self, it: Mishap) -> bool:
        others = stand_ins(it.client)
        if any(self.has(client, it) for client in [it.client, *others]):
            return True

        # Which of a client's writes reach the faulty member is chance too.
        is_balanced_write = bool(others) and it.what == FAILS and it.kind in PATIENT_WRITES
        return is_balanced_write and any(self.has(it.client, it._replace(kind=kind)) for kind in PATIENT_WRITES)


def count_served(history: History, allowance: int) -> Counter[tuple[str, str]]:
    during = (call for call in history.calls if history.fault + allowance <= call.began < history.repair - SLACK_SECONDS)
    # Equal calls are begun together, and count as one.
    return Counter((client, kind) for client, kind, _ in {(it.client, it.kind, int(it.began)) for it in during if it.is_ok})


def find_worse(history: History, reference: Reference, allowance: int) -> list[Mishap]:
    def is_allowed(it: Mishap) -> bool:
        return it.at is not None and it.at < max(allowance, IN_FLIGHT_SECONDS)

    worse = [it for it in find_mishaps(history) if not is_allowed(it) and not reference.excuses(it)]

    served = count_served(history, allowance)
    served_by_etcd = [count_served(run, allowance) for run in reference.histories]
    for client, kind in served_by_etcd[0]:
        if not served[client, kind] and all(counts[client, kind] >= SERVED_MIN for counts in served_by_etcd):
            worse.append(Mishap(client, kind, NEVER_SERVED))
    return worse


class Verdict(NamedTuple):
    worse: list[Mishap]
    # What etcd did not show either, but what did not recur in each of Quorate's runs.
    sporadic: list[Mishap]


def judge(etcd_runs: list[History], quorate_runs: list[History], allowance: int) -> Verdict:
    reference = Reference(etcd_runs)
    runs = [find_worse(run, reference, allowance) for run in quorate_runs]
    recurring = set.intersection(*({it.subject for it in run} for run in runs))

    verdict = Verdict([], [])
    for it in itertools.chain(*runs):
        is_worse = it.subject in recurring or it.what not in CHANCY
        (verdict.worse if is_worse else verdict.sporadic).append(it)
    return verdict
