"""Gives commands to a driver: a process that holds several clients of one library, with that library's default retries.

A driver's environment has LOGIN and PASSWORD if the cluster needs them. It reads lines of the form
`ID ROUTE OPERATION KEY SECONDS`, and runs them concurrently. ROUTE names the client. SECONDS is a call's deadline.

    connect                          creates the client for the endpoints in KEY, and a lease for its locks
    get, get-serializable,
    range-stream                     return the key's version
    put, txn                         write the key, and return it
    lock, campaign, mutex            acquire the name, and return the key that holds it. A mutex is the library's own recipe.
    unlock, resign                   acquire the name, and release it
    delete, grant, renew,
    time-to-live                     return nothing
    watch, watch-leader,
    watch-new-stream, observe        report each version as an event
    keep-alive                       writes the key with a new lease of SECONDS, and reports each renewal as an event

It writes lines of the form `ID MICROSECONDS KIND DETAIL`, with the time since 1970. KIND is `event`, `error` for an error
after which the library may go on, and at last `ok` or `failed`.
"""

import asyncio
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

DRIVERS = Path(__file__).resolve().parent / "drivers"
BUILT = DRIVERS.parents[1] / "clients/.work/outages"

COMMON = {"get", "get-serializable", "put", "txn", "delete", "grant", "renew", "time-to-live", "watch", "keep-alive"}
SERVICES = {"lock", "unlock", "campaign", "resign", "observe", "watch-leader"}
# etcd's grpc-proxy has no RangeStream. It renews leases on its own schedule, so it leaves a single renewal unanswered.
NOT_THROUGH_PROXY = {"range-stream", "renew"}
# It opens these streams without the client's token.
NOT_THROUGH_PROXY_WITH_PASSWORD = {"keep-alive", "observe"}


@dataclass(frozen=True)
class Library:
    command: list[str]
    routes: list[str]
    operations: set[str]
    # How many equal calls begin at once. Few suffice where the library does not repeat them many times.
    equal_calls: int = 3


LIBRARIES = {
    "go": Library(
        [f"{BUILT}/driver"],
        ["faulty", "healthy", "all", "proxy", "balancer", "faulty-idle", "healthy-idle"],
        COMMON | SERVICES | {"mutex", "range-stream", "watch-new-stream"},
        equal_calls=8,
    ),
    "python": Library(
        [sys.executable, f"{DRIVERS}/aetcd_driver.py"],
        ["faulty", "healthy", "all"],
        COMMON | {"mutex"},
    ),
    "java": Library(
        ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{BUILT}/java:{BUILT}/java/*", "Driver"],
        ["faulty", "healthy", "all"],
        COMMON | SERVICES,
    ),
}


@dataclass
class Command:
    """A call or stream, and what has become of it."""

    client: str
    # Commands of one client are compared with the other server's if their kind is equal.
    kind: str
    operation: str
    key: str
    seconds: int
    began: float
    ended: float | None = None
    is_ok: bool = False
    detail: str = "no answer"
    events: list[tuple[float, int]] = field(default_factory=list)
    errors: list[tuple[float, str]] = field(default_factory=list)


class Driver:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.commands: list[Command] = []

    async def read_replies(self) -> None:
        async for line in self.process.stdout:
            number, microseconds, kind, detail = line.decode().rstrip("\n").split(" ", 3)
            command, at = self.commands[int(number)], int(microseconds) / 1e6

            if kind == "event":
                command.events.append((at, int(detail)))
            elif kind == "error":
                command.errors.append((at, detail))
            else:
                command.ended, command.is_ok, command.detail = at, kind == "ok", detail

        raise RuntimeError("a driver has exited")


@dataclass
class Client:
    library: str
    route: str
    has_password: bool
    driver: Driver

    @property
    def name(self) -> str:
        return f"{self.library}/{self.route}"

    def has(self, operation: str) -> bool:
        # A member may treat a connection differently once it has refused some of its calls.
        if self.route.endswith("-idle"):
            return operation == "watch"
        if self.route == "proxy" and operation in NOT_THROUGH_PROXY:
            return False
        if self.route == "proxy" and self.has_password and operation in NOT_THROUGH_PROXY_WITH_PASSWORD:
            return False
        return operation in LIBRARIES[self.library].operations

    def begin(self, kind: str, operation: str, key: str, seconds: int = 0) -> Command:
        command = Command(self.name, kind, operation, key, seconds, time.time())
        line = f"{len(self.driver.commands)} {self.route} {operation} {key} {seconds}\n"
        self.driver.commands.append(command)
        self.driver.process.stdin.write(line.encode())
        return command
