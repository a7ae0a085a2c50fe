"""Counts calls and failures, prints them, and applies the rule that README.md states."""

import logging
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from stacks import CallFailed, NoAnswer

STREAMS = ("watch stream", "renewal stream")
BLOCKED_CALLS = ("blocked lock", "blocked campaign")
CONNECTIONS = ("one endpoint", "several endpoints", "Unix socket", "TLS")


@dataclass
class Row:
    calls: int = 0
    errors: Counter[str] = field(default_factory=Counter)

    @property
    def successes(self) -> int:
        return self.calls - self.errors.total()

    def __str__(self) -> str:
        return f"{self.errors.total():>5} of {self.calls:<6}"


class Tally:
    """What one client, which is a stack with a balancer, saw of one server."""

    def __init__(self, client: str) -> None:
        self.client = client
        self.rows: dict[str, Row] = defaultdict(Row)
        self.wrong_outcomes: Counter[str] = Counter()

    @contextmanager
    def attempt(self, operation: str) -> Iterator[None]:
        """Counts the block as one call. A failed call is recorded, and skips the rest of the block."""
        row = self.rows[operation]
        row.calls += 1
        try:
            yield
        except CallFailed as error:
            logging.info("%s, %s: %s", self.client, operation, error)
            row.errors[re.sub(r"127\.0\.0\.1:\d+", "ADDRESS", str(error))] += 1
            self.check(not isinstance(error, NoAnswer), f"{operation} hung")

    def check(self, holds: bool, otherwise: str) -> None:
        if not holds:
            logging.info("%s: %s", self.client, otherwise)
            self.wrong_outcomes[otherwise] += 1


Results = dict[str, Tally]


NEVER_ACCEPTED = (
    "tcp connect error: Connection refused",
    "operation was canceled: connection closed",
    # The server's GOAWAY has excluded the call.
    "connection error received: not a result of an error",
)


def never_reached_a_member(error: str) -> bool:
    """Recognizes the calls that tonic's balancer gave to a closed port, or to a closed or closing connection."""
    return any(text in error for text in NEVER_ACCEPTED)


def is_unavoidable(client: str, operation: str, error: str, etcd: Results) -> bool:
    """Returns whether no server could have prevented this failure, and etcd has its kind too."""
    if never_reached_a_member(error):
        return any(never_reached_a_member(text) for row in etcd[client].rows.values() for text in row.errors)

    if operation in STREAMS + BLOCKED_CALLS:
        # With any other status, clients would give up instead of trying another member.
        return error.startswith("UNAVAILABLE") and any(tally.rows[operation].errors for tally in etcd.values())
    return False


def find_problems(quorate: Results, etcd: Results) -> Iterator[str]:
    for client, tally in quorate.items():
        for text, count in tally.wrong_outcomes.items():
            yield f"{client}: {count} x {text}"

        for operation, row in tally.rows.items():
            for error, count in row.errors.items():
                if not is_unavoidable(client, operation, error, etcd):
                    yield f"{client}, {operation}: {count} x {error}"

    # A run that did not exercise something shows nothing about it.
    for server, results in ("Quorate", quorate), ("etcd", etcd):
        for client, tally in results.items():
            for operation, row in tally.rows.items():
                if not row.successes and operation not in BLOCKED_CALLS:
                    yield f"{client}, {operation}: never succeeded with {server}"

    for operation in BLOCKED_CALLS:
        if not any(tally.rows[operation].errors for tally in quorate.values()):
            yield f"no stop interrupted a {operation}; use more rounds"


def print_table(title: str, operations: list[str] | tuple[str, ...], quorate: Results, etcd: Results) -> None:
    print(f"\n{title:<46}{'Quorate':^15} {'etcd':^15}")
    totals = [Row(), Row()]

    for client in quorate:
        for operation in operations:
            rows = [results[client].rows.get(operation, Row()) for results in (quorate, etcd)]
            if any(row.calls for row in rows):
                print(f"  {client:<20}{operation:<24}{rows[0]} {rows[1]}")

            for total, row in zip(totals, rows):
                total.calls += row.calls
                total.errors += row.errors

    print(f"  {'total':<44}{totals[0]} {totals[1]}")


def print_errors(server: str, results: Results) -> None:
    print(f"\nErrors with {server}")
    for client, tally in results.items():
        operations_by_error = defaultdict(list)
        for operation, row in tally.rows.items():
            for error, count in row.errors.items():
                operations_by_error[error].append(f"{count} x {operation}")

        for error, operations in operations_by_error.items():
            print(f"  {client}: {error}\n      {', '.join(operations)}")
        for text, count in tally.wrong_outcomes.items():
            print(f"  {client}: WRONG OUTCOME: {count} x {text}")


def print_report(quorate: Results, etcd: Results) -> None:
    operations = {operation for tally in [*quorate.values(), *etcd.values()] for operation in tally.rows}
    calls = sorted(operations.difference(CONNECTIONS, STREAMS, BLOCKED_CALLS))

    print_table("Failed connection checks", CONNECTIONS, quorate, etcd)
    print_table("Failed calls", calls, quorate, etcd)
    print_table("Failed calls that waited throughout a stop", BLOCKED_CALLS, quorate, etcd)
    print_table("Streams that ended and were reopened", STREAMS, quorate, etcd)
    print_errors("etcd", etcd)
    print_errors("Quorate", quorate)
