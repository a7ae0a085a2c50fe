"""Runs one scenario against one server, and records what the clients see."""

import asyncio
import os
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import grpc
import rpc_pb2 as rpc

from libraries import LIBRARIES, Client, Driver
from members import COMPACT, PATIENCE_SECONDS, STATUS, Cluster
from methods import RANGE, prefix_range
from relays import relay
from scenarios import COLD_KEYS, Scenario
from workload import BUSY, OWN, QUIET, History, Workload

RECOVERY_SECONDS = 6
# How long a patient call's deadline outlasts the fault.
SPARE_SECONDS = 15
# How long the last events may take to reach the watches.
DELIVERY_SECONDS = 5


async def wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        await asyncio.sleep(0.1)
    return condition()


class Trial:
    def __init__(self, scenario: Scenario, binary: Path, etcd: Path, logs: Path, addresses: Iterator[str]) -> None:
        self.scenario = scenario
        self.binary = binary
        self.etcd = etcd
        self.logs = logs
        self.addresses = addresses

        self.cleanup = AsyncExitStack()
        self.tasks = asyncio.TaskGroup()
        self.background: list[asyncio.Task] = []

    async def run(self, start_line: asyncio.Barrier) -> History:
        """The trials that share `start_line` have their faults together, so that a stall of the machine hits them alike."""
        self.logs.mkdir(parents=True)

        async with self.cleanup, self.tasks:
            self.directory = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory(prefix="outages-")))
            self.cluster = Cluster(self.binary, self.directory, self.logs, self.addresses, self.scenario.has_relays)
            self.cleanup.push_async_callback(self.cluster.close)

            await self.prepare_cluster()
            workload = Workload(await self.connect(), self.cluster.healthy, self.scenario.seconds + SPARE_SECONDS)
            traffic = await self.lead_in(workload, start_line)

            await self.inject_fault(workload)
            await asyncio.sleep(RECOVERY_SECONDS)
            await self.finish(workload, traffic)

            for task in self.background:
                task.cancel()
        return workload.history

    def spawn(self, coroutine: Coroutine) -> asyncio.Task:
        self.background.append(self.tasks.create_task(coroutine))
        return self.background[-1]

    async def start_process(self, name: str, command: list) -> asyncio.subprocess.Process:
        pipe, environment = asyncio.subprocess.PIPE, os.environ | self.cluster.credentials
        with (self.logs / f"{name}.log").open("a") as log:
            # In its own session, it gets its own share of a busy machine, and not the signal that interrupts the test.
            process = await asyncio.create_subprocess_exec(
                *command, env=environment, stdin=pipe, stdout=pipe, stderr=log, start_new_session=True
            )

        async def stop() -> None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()

        self.cleanup.push_async_callback(stop)
        return process

    async def prepare_cluster(self) -> None:
        cluster = self.cluster
        for member in cluster.members:
            if self.scenario.has_relays:
                self.spawn(cluster.relay_to(member))
            cluster.start(member)
        for member in cluster.members:
            await member.wait_until_ready()

        if self.scenario.hangs_reads:
            for first in range(0, len(COLD_KEYS), 50):
                await asyncio.gather(*(cluster.healthy.put(key, os.urandom(4000)) for key in COLD_KEYS[first : first + 50]))

            # The first compaction of these revisions would bring them into the cache, so it precedes the restart.
            revision = (await cluster.healthy.status()).header.revision
            await cluster.faulty.attempt(COMPACT, rpc.CompactionRequest(revision=revision, physical=True), PATIENCE_SECONDS)
            await cluster.restart_with_cold_cache(cluster.faulty)

        await cluster.make_leader(getattr(cluster, self.scenario.leader))
        for key in BUSY, QUIET:
            await cluster.healthy.put(key)
        if self.scenario.has_password:
            await cluster.enable_auth()

    async def connect(self) -> list[Client]:
        cluster = self.cluster
        routes = {
            "faulty": cluster.faulty.address,
            "healthy": cluster.healthy.address,
            "all": cluster.endpoints,
            "proxy": next(self.addresses),
            "balancer": next(self.addresses),
        }
        self.spawn(relay(routes["balancer"], [member.address for member in cluster.members]))

        flags = [f"--endpoints={cluster.endpoints}", f"--listen-addr={routes['proxy']}", f"--data-dir={self.directory}/proxy"]
        await self.start_process("proxy", [self.etcd, "grpc-proxy", "start", *flags])
        async with grpc.aio.insecure_channel(routes["proxy"], [("grpc.initial_reconnect_backoff_ms", 100)]) as channel:
            await asyncio.wait_for(channel.channel_ready(), PATIENCE_SECONDS)

        clients = []
        for name, library in LIBRARIES.items():
            driver = Driver(await self.start_process(name, library.command))
            self.spawn(driver.read_replies())
            clients += [Client(name, route, self.scenario.has_password, driver) for route in library.routes]

        connections = [client.begin("connect", "connect", routes[client.route.removesuffix("-idle")]) for client in clients]
        await wait_until(lambda: all(command.ended for command in connections), PATIENCE_SECONDS)
        for command in connections:
            if not command.is_ok:
                raise RuntimeError(f"{command.client} cannot connect: {command.detail}")
        return clients

    async def lead_in(self, workload: Workload, start_line: asyncio.Barrier) -> list[asyncio.Task]:
        """Starts the traffic, and returns once the revisions at which the watches began are compacted, and all is well."""
        history = workload.history
        await start_line.wait()
        workload.open_watches(is_late=False)
        workload.keep_leases_alive()
        await workload.begin_waits()
        if self.scenario.has_password:
            await workload.repeat_rejected()

        routines = [workload.write_busy_key(), workload.compact(), workload.make_calls()]
        if self.scenario.aim == "latency":
            routines.append(workload.probe_latency())
        traffic = [self.spawn(routine) for routine in routines]

        if not await wait_until(lambda: history.compactions >= 2, PATIENCE_SECONDS):
            raise RuntimeError("no compaction succeeds")
        if not await wait_until(history.is_calm, PATIENCE_SECONDS):
            raise RuntimeError("calls are slow even without a fault; is the machine overloaded?")

        await start_line.wait()
        await self.cluster.make_leader(getattr(self.cluster, self.scenario.leader))
        return traffic

    async def inject_fault(self, workload: Workload) -> None:
        history, seconds = workload.history, self.scenario.seconds

        async def sleep_until(offset: float) -> None:
            await asyncio.sleep(history.fault + offset - time.time())

        history.fault = time.time()
        fault = self.spawn(self.scenario.inject(self.cluster))

        # By now every member that has lost its leader knows so.
        await sleep_until(min(5.5, seconds - 0.5))
        workload.open_watches(is_late=True)
        self.spawn(workload.release("midway"))

        if self.scenario.hangs_reads:
            await sleep_until(seconds - 3)
            await self.check_that_applying_stopped()

        await sleep_until(seconds)
        fault.cancel()
        history.repair = time.time()

    async def check_that_applying_stopped(self) -> None:
        indexes = []
        for pause_seconds in 0, 1:
            await asyncio.sleep(pause_seconds)
            # A member that does not even answer this is stuck too.
            with suppress(grpc.RpcError):
                indexes.append((await self.cluster.faulty.attempt(STATUS, rpc.StatusRequest(), 0.8)).raftAppliedIndex)

        if len(set(indexes)) > 1:
            raise RuntimeError("the member with the hung disk still applies, so the scenario tests nothing")

    async def finish(self, workload: Workload, traffic: list[asyncio.Task]) -> None:
        history, member = workload.history, self.cluster.healthy
        history.stop = time.time()
        for task in traffic:
            task.cancel()

        await workload.release("afterwards")
        history.last_versions = {key: await member.put(key) for key in (BUSY, QUIET)}

        calls = [*history.calls, *history.waits["midway"], *history.waits["afterwards"]]
        await asyncio.gather(
            wait_until(lambda: all(call.ended for call in calls), workload.patience_seconds),
            wait_until(lambda: all(watch.ended or history.is_complete(watch) for watch in history.watches), DELIVERY_SECONDS),
        )

        response = await member.call(RANGE, rpc.RangeRequest(**prefix_range(OWN.encode())))
        history.end = time.time()
        history.own_keys = {kv.key.decode(): kv.version for kv in response.kvs}
        for member in self.cluster.members:
            member.check_running()
