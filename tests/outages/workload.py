"""What the clients do, and the writes and compactions that go on beside them."""

import asyncio
import itertools
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import grpc
import rpc_pb2 as rpc

from libraries import LIBRARIES, Client, Command
from members import COMPACT, TXN, Member
from methods import PUT, RANGE

# The busy key is also the leader of the election that the clients observe.
ELECTION = "busy"
BUSY = "busy/0"
QUIET = "quiet"
# No key with this prefix is written twice. One that a client has written must exist at the end.
OWN = "own/"

HURRIED_SECONDS = 2
WAIT_SECONDS = 300
LEASE_SECONDS = (7, 30)
WRITE_INTERVAL_SECONDS = 0.5
PROBE_INTERVAL_SECONDS = 0.05
# A compaction follows each second, and keeps the history since this many of the earlier ones.
RETAINED_ROUNDS = 4

READS = {"get", "get-serializable", "range-stream"}
WAITS = ("lock", "campaign", "mutex")


class Call(NamedTuple):
    kind: str
    operation: str
    interval_seconds: int = 2
    has_copies: bool = False
    is_hurried: bool = False


CALLS = [
    Call("put", "put"),
    Call("get", "get"),
    Call("range-stream", "range-stream", 1),
    Call("hurried put", "put", is_hurried=True),
    Call("hurried get", "get", is_hurried=True),
    Call("equal gets", "get", has_copies=True),
    Call("equal grants", "grant", has_copies=True),
    *(Call(name, name) for name in ("get-serializable", "txn", "delete", "renew", "time-to-live")),
    *(Call(name, name) for name in ("lock", "unlock", "campaign", "resign", "mutex")),
]


@dataclass
class History:
    """Everything that happened in one run of one server. Times are seconds since 1970."""

    calls: list[Command] = field(default_factory=list)
    probes: list[Command] = field(default_factory=list)
    watches: list[Command] = field(default_factory=list)
    leases: list[Command] = field(default_factory=list)
    # The calls that wait for a name which the test holds, by the moment at which it releases that.
    waits: dict[str, list[Command]] = field(default_factory=lambda: {"midway": [], "afterwards": []})
    # When each of those releases began and ended.
    releases: dict[str, tuple[float, float]] = field(default_factory=dict)
    # When each version of the busy key was acknowledged.
    writes: list[tuple[float, int]] = field(default_factory=list)
    compactions: int = 0

    fault: float = 0
    repair: float = 0
    # When the last call began, and when the keys were read for the last time.
    stop: float = 0
    end: float = 0
    # The versions of the busy and quiet keys that each open watch must reach.
    last_versions: dict[str, int] = field(default_factory=dict)
    # The versions of the clients' own keys at the end.
    own_keys: dict[str, int] = field(default_factory=dict)

    def is_calm(self) -> bool:
        """Returns whether no call has lately taken a second."""
        now = time.time()
        return all((it.ended or now) - it.began < 1 for it in self.calls if (it.ended or now) > now - 2)

    def is_complete(self, watch: Command) -> bool:
        last_version = self.last_versions[QUIET if watch.key == QUIET else BUSY]
        return any(version >= last_version for _, version in watch.events)


class Workload:
    def __init__(self, clients: list[Client], member: Member, patience_seconds: int) -> None:
        self.clients = clients
        self.member = member
        self.patience_seconds = patience_seconds
        self.history = History()
        self.numbers = itertools.count()

    def own_key(self) -> str:
        return f"{OWN}{next(self.numbers):06}"

    def clients_with(self, operation: str) -> list[Client]:
        return [client for client in self.clients if client.has(operation)]

    def open_watches(self, is_late: bool) -> None:
        kinds = [
            ("busy watch", "watch", BUSY),
            ("quiet watch", "watch", QUIET),
            ("busy leader watch", "watch-leader", BUSY),
            ("quiet leader watch", "watch-leader", QUIET),
            ("watch on a new stream", "watch-new-stream", BUSY),
            ("observe", "observe", ELECTION),
        ]
        for kind, operation, key in kinds:
            for client in self.clients_with(operation):
                self.history.watches.append(client.begin(f"late {kind}" if is_late else kind, operation, key))

    def keep_leases_alive(self) -> None:
        for client, seconds in itertools.product(self.clients_with("keep-alive"), LEASE_SECONDS):
            self.history.leases.append(client.begin(f"lease of {seconds} s", "keep-alive", self.own_key(), seconds))

    async def begin_waits(self) -> None:
        waits = [
            (moment, operation, client, self.own_key())
            for moment, operation in itertools.product(self.history.waits, WAITS)
            for client in self.clients_with(operation)
        ]
        # The oldest key below a name holds it.
        await asyncio.gather(*(self.member.put(f"{name}/0") for *_, name in waits))

        for moment, operation, client, name in waits:
            command = client.begin(f"{operation} freed {moment}", operation, name, WAIT_SECONDS)
            self.history.waits[moment].append(command)

    async def repeat_rejected(self) -> None:
        """Begins those streams and waits again whose new token was refused, as one of etcd's members may not know it yet."""
        clients = {client.name: client for client in self.clients}
        for _ in range(3):
            await asyncio.sleep(0.4)
            for commands in self.history.watches, self.history.leases, *self.history.waits.values():
                for index, it in enumerate(commands):
                    if "invalid auth token" in it.detail:
                        commands[index] = clients[it.client].begin(it.kind, it.operation, it.key, it.seconds)

    async def release(self, moment: str) -> None:
        deletions = []
        for wait in self.history.waits[moment]:
            # aetcd's mutex takes the same key, which a repeated release must leave alone.
            key = f"{wait.key}/0".encode()
            is_ours = rpc.Compare(key=key, target=rpc.Compare.VALUE, value=b"test")
            delete = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
            deletions.append(rpc.RequestOp(request_txn=rpc.TxnRequest(compare=[is_ours], success=[delete])))

        began = time.time()
        await self.member.call(TXN, rpc.TxnRequest(success=deletions), 2 * self.patience_seconds)
        self.history.releases[moment] = (began, time.time())

    async def make_calls(self) -> None:
        """Begins each client's calls on a fixed schedule, however long the earlier ones take."""
        pairs = [(client, call) for call in CALLS for client in self.clients_with(call.operation)]
        await asyncio.gather(*(self.repeat(*pair, index / len(pairs)) for index, pair in enumerate(pairs)))

    async def repeat(self, client: Client, call: Call, phase: float) -> None:
        seconds = HURRIED_SECONDS if call.is_hurried else self.patience_seconds
        due = time.monotonic() + phase * call.interval_seconds

        while True:
            await asyncio.sleep(due - time.monotonic())
            due += call.interval_seconds

            key = BUSY if call.operation in READS else self.own_key()
            for _ in range(LIBRARIES[client.library].equal_calls if call.has_copies else 1):
                self.history.calls.append(client.begin(call.kind, call.operation, key, seconds))

    async def probe_latency(self) -> None:
        client = next(client for client in self.clients if client.name == "go/all")
        for operation, key in itertools.cycle([("put", "probe"), ("get", "probe")]):
            self.history.probes.append(client.begin("probe", operation, key, self.patience_seconds))
            await asyncio.sleep(PROBE_INTERVAL_SECONDS / 2)

    async def write_busy_key(self) -> None:
        while True:
            with suppress(grpc.RpcError):
                response = await self.member.attempt(PUT, rpc.PutRequest(key=BUSY.encode(), prev_kv=True), 1)
                self.history.writes.append((time.time(), response.prev_kv.version + 1))
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)

    async def compact(self) -> None:
        revisions: deque[int] = deque()
        while True:
            await asyncio.sleep(1)
            with suppress(grpc.RpcError):
                response = await self.member.attempt(RANGE, rpc.RangeRequest(key=BUSY.encode()), 1)
                revisions.append(response.header.revision)

                if len(revisions) > RETAINED_ROUNDS:
                    await self.member.attempt(COMPACT, rpc.CompactionRequest(revision=revisions.popleft()), 1)
                    self.history.compactions += 1
