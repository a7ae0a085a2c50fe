"""Three members on loopback whose disks and links can be made to fail, and the test's own calls to them."""

import asyncio
import glob
import itertools
import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import grpc
import rpc_pb2 as rpc
from auth_pb2 import Permission
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from libraries import BUILT
from methods import PUT, RANGE, Method
from relays import Link, relay

PATIENCE_SECONDS = 60
LOGIN = "client"
PASSWORD = "secret"

TXN = Method("/etcdserverpb.KV/Txn", rpc.TxnResponse)
COMPACT = Method("/etcdserverpb.KV/Compact", rpc.CompactionResponse)
STATUS = Method("/etcdserverpb.Maintenance/Status", rpc.StatusResponse)
MOVE_LEADER = Method("/etcdserverpb.Maintenance/MoveLeader", rpc.MoveLeaderResponse)
AUTHENTICATE = Method("/etcdserverpb.Auth/Authenticate", rpc.AuthenticateResponse)


class Member:
    def __init__(self, name: str, directory: Path, addresses: Iterator[str], has_relay: bool) -> None:
        self.name = name
        self.address = next(addresses)
        self.peer_address = next(addresses)
        self.listen_peer_address = next(addresses) if has_relay else self.peer_address
        self.data = directory / f"{name}.data"
        self.delay_file = directory / f"{name}.delay"
        self.process: subprocess.Popen | None = None

        options = [("grpc.max_reconnect_backoff_ms", 200), ("grpc.max_receive_message_length", -1)]
        self.channel = grpc.aio.insecure_channel(self.address, options)
        self.needs_login = False
        self.metadata: list[tuple[str, str]] = []

    def delay_disk(self, milliseconds: int) -> None:
        # The file is replaced, because an empty one would end a running delay.
        new = self.delay_file.with_suffix(".new")
        new.write_text(str(milliseconds))
        new.replace(self.delay_file)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def check_running(self) -> None:
        if self.process and self.process.poll() is not None:
            raise RuntimeError(f"{self.name} exited with status {self.process.returncode}")

    def has_socket(self, inodes: list[str]) -> bool:
        files = set()
        for descriptor in glob.glob(f"/proc/{self.process.pid}/fd/*") if self.process else []:
            with suppress(OSError):
                files.add(os.readlink(descriptor))
        return any(f"socket:[{inode}]" in files for inode in inodes)

    async def attempt(self, method: Method, request: Message, seconds: float) -> Message:
        if self.needs_login:
            login = rpc.AuthenticateRequest(name="root", password=PASSWORD)
            token = (await self.send(AUTHENTICATE, login, seconds, [])).token
            self.metadata, self.needs_login = [("token", token)], False

        try:
            return await self.send(method, request, seconds, self.metadata)
        except grpc.RpcError as error:
            self.needs_login |= error.code() == grpc.StatusCode.UNAUTHENTICATED
            raise

    async def send(self, method: Method, request: Message, seconds: float, metadata: list) -> Message:
        call = self.channel.unary_unary(method.path)
        return method.response.FromString(await call(request.SerializeToString(), timeout=seconds, metadata=metadata))

    async def call(self, method: Method, request: Message, patience_seconds: int = PATIENCE_SECONDS) -> Message:
        """Repeats the call until it succeeds."""
        deadline = time.monotonic() + patience_seconds
        while True:
            self.check_running()
            try:
                return await self.attempt(method, request, 5)
            except grpc.RpcError:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(0.1)

    async def put(self, key: str, value: bytes = b"test") -> int:
        """Returns the key's new version."""
        response = await self.call(PUT, rpc.PutRequest(key=key.encode(), value=value, prev_kv=True))
        return response.prev_kv.version + 1

    async def status(self) -> Message:
        return await self.call(STATUS, rpc.StatusRequest())

    async def wait_until_ready(self) -> None:
        await self.call(RANGE, rpc.RangeRequest(key=b"ready"))


class Cluster:
    """The members are named after their part in a scenario. Any of them can be made the leader."""

    def __init__(self, binary: Path, directory: Path, logs: Path, addresses: Iterator[str], has_relays: bool) -> None:
        self.binary = binary
        self.logs = logs
        self.members = [Member(name, directory, addresses, has_relays) for name in ("faulty", "healthy", "third")]
        self.faulty, self.healthy, self.third = self.members
        self.endpoints = ",".join(member.address for member in self.members)
        self.links = {frozenset(pair): Link() for pair in itertools.combinations(self.members, 2)}
        # What a driver or a load needs in its environment to log in.
        self.credentials: dict[str, str] = {}

    def link(self, one: Member, other: Member) -> Link:
        return self.links[frozenset((one, other))]

    async def relay_to(self, member: Member) -> None:
        def link_from(port: int) -> Link:
            # Parsing every row would take so long that the member gives up and dials again.
            rows = re.findall(f": 0100007F:{port:04X} .*", Path("/proc/net/tcp").read_text())
            inodes = [row.split()[9] for row in rows]
            dialers = (peer for peer in self.members if peer is not member and peer.has_socket(inodes))
            # No peer has the socket if it has closed that already.
            return next((self.link(member, peer) for peer in dialers), Link())

        await relay(member.peer_address, [member.listen_peer_address], link_from)

    def start(self, member: Member, delays_reads: bool = False) -> None:
        command = [
            BUILT / "slowsync",
            member.delay_file,
            self.binary,
            f"--name={member.name}",
            f"--data-dir={member.data}",
            f"--listen-client-urls=http://{member.address}",
            f"--advertise-client-urls=http://{member.address}",
            f"--listen-peer-urls=http://{member.listen_peer_address}",
            f"--initial-advertise-peer-urls=http://{member.peer_address}",
            "--initial-cluster=" + ",".join(f"{peer.name}=http://{peer.peer_address}" for peer in self.members),
            # Go's client logs in before each stream. At the default cost, that alone would keep a core busy.
            "--bcrypt-cost=4",
        ]
        environment = os.environ | {"SLOWSYNC_READS": str(int(delays_reads))}
        with (self.logs / f"{member.name}.log").open("a") as log:
            member.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)

    async def restart_with_cold_cache(self, member: Member) -> None:
        """Restarts the member so that it must read its store again, and so that `delay_disk` holds those reads too."""
        member.process.terminate()
        await asyncio.to_thread(member.process.wait, PATIENCE_SECONDS)
        self.start(member, delays_reads=True)
        await member.wait_until_ready()

        with (member.data / "member/snap/db").open("rb") as store:
            os.posix_fadvise(store.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    async def make_leader(self, leader: Member) -> None:
        async with asyncio.timeout(PATIENCE_SECONDS):
            while (status := await leader.status()).leader != status.header.member_id:
                request = rpc.MoveLeaderRequest(targetID=status.header.member_id)
                # Only the current leader accepts it.
                attempts = (member.attempt(MOVE_LEADER, request, 5) for member in self.members if member is not leader)
                await asyncio.gather(*attempts, return_exceptions=True)
                await asyncio.sleep(0.1)

    async def enable_auth(self) -> None:
        everything = Permission(permType=Permission.READWRITE, key=b"\0", range_end=b"\0")

        for name, request in [
            ("UserAdd", rpc.AuthUserAddRequest(name="root", password=PASSWORD)),
            ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root")),
            ("RoleAdd", rpc.AuthRoleAddRequest(name=LOGIN)),
            ("RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name=LOGIN, perm=everything)),
            ("UserAdd", rpc.AuthUserAddRequest(name=LOGIN, password=PASSWORD)),
            ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=LOGIN, role=LOGIN)),
            ("AuthEnable", rpc.AuthEnableRequest()),
        ]:
            await self.healthy.attempt(Method(f"/etcdserverpb.Auth/{name}", Empty), request, PATIENCE_SECONDS)

        self.credentials = {"LOGIN": LOGIN, "PASSWORD": PASSWORD}
        for member in self.members:
            member.needs_login = True

    async def close(self) -> None:
        for member in self.members:
            member.kill()
        for member in self.members:
            await member.channel.close()
