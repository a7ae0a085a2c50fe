"""One client's puts, ranges, watch and renewals, and the checks of their outcomes."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

import rpc_pb2 as rpc

from cluster import PATIENCE_SECONDS, Cluster
from methods import PUT, RANGE, RENEW, WATCH, prefix_range
from results import Tally, never_reached_a_member
from stacks import CallFailed, Driver

# 2 MiB in all, which is within every stack's default limit for a message.
LARGE_VALUES = {b"large/%02d" % number: random.randbytes(128 << 10) for number in range(16)}
LEASE_SECONDS = 15
REOPEN_DELAY_SECONDS = 0.1


class Pace:
    """Keeps the load light, except around the signal that stops a member."""

    QUIET_SLOWDOWN = 30

    def __init__(self) -> None:
        self.is_finished = False
        self.busy_until = 0.0

    def hurry(self, seconds: float) -> None:
        self.busy_until = time.monotonic() + seconds

    async def steps(self, busy_pause_seconds: float) -> AsyncIterator[int]:
        step = 0
        quiet_until = 0.0

        while not self.is_finished:
            now = time.monotonic()
            if now < self.busy_until or now >= quiet_until:
                yield step
                step += 1
                quiet_until = now + busy_pause_seconds * self.QUIET_SLOWDOWN
            await asyncio.sleep(random.uniform(0, 2 * busy_pause_seconds))


@dataclass
class Client:
    driver: Driver
    tally: Tally
    cluster: Cluster
    pace: Pace

    def key(self, suffix: str) -> bytes:
        return f"{self.tally.client}/{suffix}".encode()


async def put_and_watch(client: Client) -> None:
    prefix = client.key("puts/")
    last_key = prefix + b"last"
    watching = asyncio.create_task(watch(client, prefix, last_key))

    acknowledged = set()
    never_accepted = set()
    async for step in client.pace.steps(0.03):
        key = prefix + b"%d" % step
        with client.tally.attempt("put"):
            try:
                response = await client.driver.call(PUT, rpc.PutRequest(key=key, value=key))
            except CallFailed as error:
                if never_reached_a_member(str(error)):
                    never_accepted.add(key)
                raise
            acknowledged.add((response.header.revision, key, key))

    for member in client.cluster.members:
        stored = await client.cluster.get(prefix, member)
        writes = sorted((kv.mod_revision, kv.key, kv.value) for kv in stored)
        client.tally.check(acknowledged.issubset(writes), "an acknowledged put is missing")
        client.tally.check(all(kv.version == 1 for kv in stored), "a put was applied twice")
        client.tally.check(never_accepted.isdisjoint(kv.key for kv in stored), "a put that counts as unsent was applied")

    # Each key was written once, so the stored keys are the whole history.
    await client.cluster.put(last_key)
    try:
        events = await asyncio.wait_for(watching, PATIENCE_SECONDS)
        client.tally.check(events == writes, "the watch skipped, repeated or reordered events")
    except TimeoutError:
        client.tally.check(False, "the watch did not reach the last put")


async def watch(client: Client, prefix: bytes, last_key: bytes) -> list[tuple[int, bytes, bytes]]:
    """Returns the revision, key and value of each event before that of `last_key`."""
    events = []
    next_revision = 1

    while True:
        create = rpc.WatchCreateRequest(**prefix_range(prefix), start_revision=next_revision)
        request = rpc.WatchRequest(create_request=create)
        with client.tally.attempt("watch stream"), client.driver.stream(WATCH, request) as stream:
            while True:
                response = await stream.receive()
                client.tally.check(not response.canceled, f"the watch was canceled: {response.cancel_reason}")

                for event in response.events:
                    if event.kv.key == last_key:
                        return events
                    events.append((event.kv.mod_revision, event.kv.key, event.kv.value))
                    next_revision = event.kv.mod_revision + 1

        await asyncio.sleep(REOPEN_DELAY_SECONDS)


async def read_large_range(driver: Driver, tally: Tally) -> None:
    response = await driver.call(RANGE, rpc.RangeRequest(**prefix_range(b"large/")))
    tally.check({kv.key: kv.value for kv in response.kvs} == LARGE_VALUES, "a large range had the wrong content")


async def read_large_ranges(client: Client) -> None:
    async for _ in client.pace.steps(0.5):
        with client.tally.attempt("large range"):
            await read_large_range(client.driver, client.tally)


async def renew_singly(client: Client) -> None:
    """Opens a stream for each renewal. Libraries close its sending half either before or after the answer."""
    key = client.key("leases/single")
    request = await lease_key(client, key)

    async for _ in client.pace.steps(0.05):
        with client.tally.attempt("single renewal (closed)"):
            response = await client.driver.call(RENEW, request)
            client.tally.check(response.TTL > 0, "a single renewal found no lease")

        with client.tally.attempt("single renewal (open)"), client.driver.stream(RENEW, request) as stream:
            response = await stream.receive()
            client.tally.check(response.TTL > 0, "a single renewal found no lease")

    client.tally.check(bool(await client.cluster.get(key)), "a lease expired despite single renewals")


async def renew_on_stream(client: Client) -> None:
    key = client.key("leases/streamed")
    request = await lease_key(client, key)

    while not client.pace.is_finished:
        with client.tally.attempt("renewal stream"), client.driver.stream(RENEW, request) as stream:
            while not client.pace.is_finished:
                response = await stream.receive()
                client.tally.check(response.TTL > 0, "a streamed renewal found no lease")
                await asyncio.sleep(0.5)
                stream.write("send", request)

        await asyncio.sleep(REOPEN_DELAY_SECONDS)

    client.tally.check(bool(await client.cluster.get(key)), "a lease expired despite streamed renewals")


async def lease_key(client: Client, key: bytes) -> rpc.LeaseKeepAliveRequest:
    """Puts the key with a new lease, and returns the request that renews it."""
    lease = await client.cluster.grant(LEASE_SECONDS)
    await client.cluster.put(key, lease=lease)
    return rpc.LeaseKeepAliveRequest(ID=lease)
