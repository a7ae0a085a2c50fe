"""Members in network namespaces of their own, joined by a router that delays every packet. It needs no netem."""

import contextlib
import fcntl
import heapq
import itertools
import os
import select
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable

TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
# The site of the caller's own namespace.
HERE = 9


def host(site: int) -> str:
    return f"10.78.0.{site}"


class Sites(threading.Thread):
    """Sites 1 to 3 and HERE. The caller must be in a network namespace of its own."""

    def __init__(self, round_trip_ms: Callable[[int, int], float]) -> None:
        super().__init__(daemon=True)
        self.round_trip_ms = round_trip_ms
        self.lost: set[int] = set()
        # Decides for each packet, by its source and target.
        self.drops: Callable[[int, int], bool] = lambda source, target: False
        self.devices: dict[int, int] = {}
        self.holders: dict[int, subprocess.Popen[bytes]] = {}
        for site in (1, 2, 3, HERE):
            name = f"site{site}"
            self.devices[site] = os.open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(self.devices[site], TUNSETIFF, struct.pack("16sH22x", name.encode(), TUN_WITHOUT_HEADER))
            if site != HERE:
                # It ends with this process, which holds its standard input.
                hold = ["unshare", "--net", "sh", "-c", "echo; cat"]
                holder = self.holders[site] = subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
                assert holder.stdout and holder.stdout.readline()
                subprocess.run(["ip", "link", "set", name, "netns", str(holder.pid)], check=True)
            for line in ("link set lo up", f"address add {host(site)}/24 dev {name}", f"link set {name} mtu 9000 up"):
                subprocess.run([*self.enter(site), "ip", *line.split()], check=True)
        self.start()

    def enter(self, site: int) -> list[str]:
        return [] if site == HERE else ["nsenter", "--net", f"--target={self.holders[site].pid}"]

    def start_voter(self, server: str, site: int, priority: int) -> subprocess.Popen[bytes]:
        """Starts a member with its files in the current directory."""
        client, peer = f"http://{host(site)}:2379", f"http://{host(site)}:2380"
        flags = [
            f"--name=v{site}",
            f"--leader-priority={priority}",
            f"--initial-cluster={initial_cluster(1, 2, 3)}",
            *(f"--{it}-client-urls={client}" for it in ("listen", "advertise")),
            *(f"--{it}-peer-urls={peer}" for it in ("listen", "initial-advertise")),
        ]
        with open(f"v{site}.log", "ab") as log:
            return subprocess.Popen([*self.enter(site), server, *flags], stderr=log)

    def run(self) -> None:
        in_flight: list[tuple[float, int, int, bytes]] = []
        order = itertools.count()
        addresses = {socket.inet_aton(host(site)): site for site in self.devices}
        while True:
            wait = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
            for device in select.select(self.devices.values(), [], [], wait)[0]:
                packet = os.read(device, 1 << 16)
                source, target = addresses.get(packet[12:16]), addresses.get(packet[16:20])
                if source and target and not self.lost & {source, target} and not self.drops(source, target):
                    due = time.monotonic() + self.round_trip_ms(source, target) / 2000
                    heapq.heappush(in_flight, (due, next(order), target, packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, _, target, packet = heapq.heappop(in_flight)
                with contextlib.suppress(OSError):
                    os.write(self.devices[target], packet)


def initial_cluster(*sites: int) -> str:
    return ",".join(f"v{site}=http://{host(site)}:2380" for site in sites)
