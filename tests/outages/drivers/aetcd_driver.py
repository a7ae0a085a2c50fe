"""Runs the test's commands with aetcd, on gRPC's C core. libraries.py describes the protocol."""

import asyncio
import os
import sys
import time

import aetcd

SESSION_SECONDS = 600
RENEWAL_SECONDS = 2

clients: dict[str, "Client"] = {}


def reply(command_id: str, kind: str, detail: object) -> None:
    text = " ".join(str(detail).split())
    print(f"{command_id} {time.time_ns() // 1000} {kind} {text}", flush=True)


class Client:
    async def connect(self, endpoints: str) -> None:
        # aetcd joins the two parts again, so gRPC gets the whole list.
        host, port = f"ipv4:{endpoints}".rsplit(":", 1)
        # By default, all clients of a process share their connections.
        options = {"grpc.use_local_subchannel_pool": 1}
        self.etcd = aetcd.Client(host, port, os.getenv("LOGIN"), os.getenv("PASSWORD"), options=options)
        self.session = await self.etcd.lease(SESSION_SECONDS)

    async def call(self, operation: str, key: bytes) -> object:
        match operation:
            case "get" | "get-serializable":
                found = await self.etcd.get(key, serializable=operation == "get-serializable")
                return found.version if found else 0
            case "put":
                await self.etcd.put(key, b"value")
                return key.decode()
            case "txn":
                parts = self.etcd.transactions
                await self.etcd.transaction([parts.version(b"quiet") > 0], [parts.put(key, b"value")], [])
                return key.decode()
            case "delete":
                await self.etcd.delete(key)
            case "grant":
                await self.etcd.lease(SESSION_SECONDS)
            case "renew":
                check_alive((await self.session.refresh()).TTL)
            case "time-to-live":
                check_alive(await self.session.remaining_ttl())
            case "mutex":
                lock = self.etcd.lock(key + b"/0", SESSION_SECONDS)
                await lock.acquire(timeout=None)
                return lock.key.decode()
            case _:
                sys.exit(f"unknown operation {operation}")
        return ""

    async def watch(self, command_id: str, key: bytes) -> None:
        async for event in await self.etcd.watch(key):
            reply(command_id, "event", event.kv.version)

    async def keep_alive(self, command_id: str, key: bytes, seconds: int) -> None:
        """Renews as an application must, because aetcd has no loop for that."""
        lease = await self.etcd.lease(seconds)
        await self.etcd.put(key, b"value", lease=lease)

        while True:
            try:
                renewal = await asyncio.wait_for(lease.refresh(), RENEWAL_SECONDS)
            except (aetcd.ClientError, TimeoutError):
                await asyncio.sleep(0.5)
                continue

            check_alive(renewal.TTL)
            reply(command_id, "event", renewal.TTL)
            await asyncio.sleep(seconds / 3)


def check_alive(seconds_left: int) -> None:
    if seconds_left <= 0:
        raise aetcd.ClientError("the lease is gone")


async def run(command_id: str, route: str, operation: str, key: str, seconds: str) -> None:
    client = clients.setdefault(route, Client())
    try:
        match operation:
            case "connect":
                result = await client.connect(key)
            case "watch":
                result = await client.watch(command_id, key.encode())
            case "keep-alive":
                result = await client.keep_alive(command_id, key.encode(), int(seconds))
            case _:
                result = await asyncio.wait_for(client.call(operation, key.encode()), int(seconds))
    except Exception as error:
        reply(command_id, "failed", repr(error))
    else:
        reply(command_id, "ok", result)


async def main() -> None:
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)

    async with asyncio.TaskGroup() as tasks:
        async for line in commands:
            tasks.create_task(run(*line.decode().split()))
        # The test has gone, and the streams would never end.
        os._exit(0)


asyncio.run(main())
