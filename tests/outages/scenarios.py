"""The faults. Each begins when its coroutine runs, and is repaired when that is cancelled.

Those of `versus --grey` have the names and allowances of benches/versus/grey/mod.rs.
"""

import asyncio
import itertools
import os
import signal
import subprocess
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import grpc
import rpc_pb2 as rpc

from libraries import BUILT
from members import TXN, Cluster, Member

HUNG_MS = 3_600_000
COLD_KEYS = [f"cold/{number:04}" for number in range(1000)]


@dataclass(frozen=True)
class Scenario:
    inject: Callable[[Cluster], Awaitable[None]]
    # The member that leads when the fault begins.
    leader: str
    seconds: int
    # How long the cluster may take to work around the fault.
    allowance: int = 0
    has_password: bool = False
    # The figures to print: "hung", "latency" or "quorum".
    aim: str = ""
    has_relays: bool = False
    hangs_reads: bool = False
    # The two servers take turns, because the fault uses up the machine.
    runs_alone: bool = False


async def until_repair() -> None:
    await asyncio.Future()


async def slow_disk(milliseconds: int, cluster: Cluster) -> None:
    cluster.faulty.delay_disk(milliseconds)
    try:
        await until_repair()
    finally:
        cluster.faulty.delay_disk(0)


async def all_disks_slow(milliseconds: int, cluster: Cluster) -> None:
    for member in cluster.members:
        member.delay_disk(milliseconds)
    try:
        await until_repair()
    finally:
        for member in cluster.members:
            member.delay_disk(0)


async def frozen(members: list[Member]) -> None:
    for member in members:
        member.process.send_signal(signal.SIGSTOP)
    try:
        await until_repair()
    finally:
        for member in members:
            member.process.send_signal(signal.SIGCONT)


async def in_bursts(fault: Callable[[], Awaitable[None]], seconds: float, pause_seconds: float) -> None:
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await fault()
        await asyncio.sleep(pause_seconds)


async def stuttering_disk(cluster: Cluster) -> None:
    await in_bursts(lambda: slow_disk(HUNG_MS, cluster), 0.7, 2.3)


async def starved(cluster: Cluster) -> None:
    await in_bursts(lambda: frozen([cluster.faulty]), 0.38, 0.02)


async def lossy(loss: float, peers: list[str], cluster: Cluster) -> None:
    links = [cluster.link(cluster.faulty, getattr(cluster, peer)) for peer in peers]
    for link in links:
        link.loss = loss
    try:
        await until_repair()
    finally:
        for link in links:
            link.loss = 0


async def distant_sites(cluster: Cluster) -> None:
    for link, round_trip_seconds in zip(cluster.links.values(), (0.03, 0.14, 0.08), strict=True):
        link.delay_seconds = round_trip_seconds / 2
    try:
        await until_repair()
    finally:
        for link in cluster.links.values():
            link.delay_seconds = 0


async def load(writers: int, interval: str, cluster: Cluster) -> None:
    command = [BUILT / "load", cluster.endpoints, str(writers), interval]
    with subprocess.Popen(command, env=os.environ | cluster.credentials) as process:
        try:
            while process.poll() is None:
                await asyncio.sleep(0.5)
            raise RuntimeError("the load has exited")
        finally:
            process.kill()


async def busy_slow_disks(cluster: Cluster) -> None:
    await asyncio.gather(all_disks_slow(10, cluster), load(20, "100ms", cluster))


async def write_cold_keys(cluster: Cluster) -> None:
    """Makes each member read a stored value to apply a write. A plain put needs only the index, which is small."""
    for number, key in enumerate(itertools.cycle(COLD_KEYS[::37])):
        put = rpc.PutRequest(key=key.encode(), value=os.urandom(1_000_000 if number < 20 else 4000))
        has_value = rpc.Compare(key=put.key, target=rpc.Compare.VALUE, result=rpc.Compare.NOT_EQUAL, value=b"")
        request = rpc.TxnRequest(compare=[has_value], success=[rpc.RequestOp(request_put=put)])

        with suppress(grpc.RpcError):
            await cluster.healthy.attempt(TXN, request, 1)
        await asyncio.sleep(0.1)


async def hung_reads(cluster: Cluster) -> None:
    await asyncio.gather(slow_disk(HUNG_MS, cluster), write_cold_keys(cluster))


async def frozen_quorum(cluster: Cluster) -> None:
    await frozen([cluster.faulty, cluster.third])


async def killed(members: list[Member], cluster: Cluster) -> None:
    for member in members:
        member.kill()
    try:
        await until_repair()
    finally:
        for member in members:
            cluster.start(member)


async def killed_quorum(cluster: Cluster) -> None:
    await killed([cluster.faulty, cluster.third], cluster)


async def slow_election(cluster: Cluster) -> None:
    await asyncio.gather(killed([cluster.faulty], cluster), all_disks_slow(1200, cluster))


BOTH = ["healthy", "third"]
hung_disk = partial(slow_disk, HUNG_MS)
isolated = partial(lossy, 1, BOTH)

SCENARIOS = {
    "leader-disk50": Scenario(partial(slow_disk, 50), "faulty", 6),
    "leader-disk300": Scenario(partial(slow_disk, 300), "faulty", 8, has_password=True),
    "leader-disk600": Scenario(partial(slow_disk, 600), "faulty", 8),
    "leader-disk-stutters": Scenario(stuttering_disk, "faulty", 9, has_password=True),
    "follower-disk300": Scenario(partial(slow_disk, 300), "third", 6),
    "leader-starved": Scenario(starved, "faulty", 20, allowance=5, aim="latency"),
    "leader-lossy": Scenario(partial(lossy, 0.05, BOTH), "faulty", 20, allowance=5, aim="latency", has_relays=True),
    "follower-cut-off": Scenario(partial(lossy, 1, ["third"]), "third", 12, allowance=5, has_password=True, has_relays=True),
    "leader-hung": Scenario(hung_disk, "faulty", 14, allowance=3, aim="hung"),
    "follower-hung": Scenario(hung_disk, "third", 14, allowance=3, has_password=True, aim="hung"),
    "leader-isolated": Scenario(isolated, "faulty", 14, allowance=3, has_password=True, has_relays=True),
    "follower-isolated": Scenario(isolated, "third", 14, allowance=3, has_relays=True),
    "all-disks10": Scenario(busy_slow_disks, "third", 6),
    "overload": Scenario(partial(load, 2000, "1ms"), "faulty", 8, runs_alone=True),
    "distant-sites": Scenario(distant_sites, "faulty", 6, has_password=True, has_relays=True),
    "leader-hung-reads": Scenario(hung_reads, "faulty", 14, allowance=3, has_password=True, aim="hung", hangs_reads=True),
    "follower-hung-reads": Scenario(hung_reads, "third", 14, allowance=3, aim="hung", hangs_reads=True),
    "no-quorum3": Scenario(frozen_quorum, "faulty", 3, aim="quorum"),
    "no-quorum15": Scenario(frozen_quorum, "faulty", 15, has_password=True, aim="quorum"),
    "no-quorum60": Scenario(frozen_quorum, "faulty", 60, has_password=True, aim="quorum"),
    "no-quorum15-at-leader": Scenario(frozen_quorum, "healthy", 15, aim="quorum"),
    "no-quorum3-killed": Scenario(killed_quorum, "faulty", 3, has_password=True, aim="quorum"),
    "slow-election": Scenario(slow_election, "faulty", 10, aim="quorum"),
}
