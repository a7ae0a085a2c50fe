#!/usr/bin/env python3
"""Loses each site in turn, first of three sites and then of two with a tiebreaker (docs/deploy/sites.md).

    tests/sites/run.py target/release/quorate

A site is lost once by a kill and once by dropping its packets. No write at another site may fail or be
applied twice, and the best remaining member must lead. It needs root, iproute2 and /dev/net/tun.
"""

import contextlib
import http.client
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from sites import HERE, Sites, host

# The priorities of sites 1 to 3, and the round trip between two of them. The clients are next to each member.
SETUPS: dict[str, tuple[list[int], Callable[[int, int], float]]] = {
    "three sites": ([90, 50, 10], lambda a, b: 0 if HERE in (a, b) else 20),
    "a tiebreaker": ([90, 50, 0], lambda a, b: 0 if HERE in (a, b) else 50 if 3 in (a, b) else 2),
}


def call(site: int, path: str) -> Any:
    with contextlib.closing(http.client.HTTPConnection(host(site), 2379, timeout=10)) as connection:
        connection.request("POST", f"/v3/{path}", '{"key":"aw=="}' if path.startswith("kv") else "{}")
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(f"{path} at site {site}: {response.read().decode()}")
        return json.load(response)


def wait_for_leader(leader: int, sites: list[int]) -> None:
    for _ in range(300):
        with contextlib.suppress(OSError):
            wanted = call(leader, "maintenance/status")["header"]["member_id"]
            if all(call(it, "kv/range") and call(it, "maintenance/status").get("leader") == wanted for it in sites):
                return
        time.sleep(0.1)
    sys.exit(f"site {leader} does not lead")


def write(site: int) -> list[float]:
    """Returns the duration of each put."""
    durations, end = [], time.monotonic() + 3
    while (begun := time.monotonic()) < end:
        call(site, "kv/put")
        durations.append(time.monotonic() - begun)
    return durations


def lose_each_site(sites: Sites, server: str, priorities: list[int]) -> None:
    members = {site: sites.start_voter(server, site, priorities[site - 1]) for site in (1, 2, 3)}
    puts = 0
    try:
        for how, lost in [(how, site) for how in ("killed", "cut off") for site in members]:
            wait_for_leader(1, list(members))
            others = [site for site in members if site != lost]
            with ThreadPoolExecutor() as pool:
                writers = pool.map(write, others)
                time.sleep(1)
                if how == "killed":
                    members[lost].kill()
                else:
                    sites.lost.add(lost)
                durations = [it for writer in writers for it in writer]
            wait_for_leader(others[0], others)
            puts += len(durations)
            assert int(call(others[0], "kv/range")["kvs"][0]["version"]) == puts, "a put was lost or applied twice"
            print(f"  site {lost} {how}: the slowest of {len(durations)} puts took {max(durations) * 1000:.0f} ms")
            sites.lost.clear()
            if members[lost].poll() is not None:
                members[lost] = sites.start_voter(server, lost, priorities[lost - 1])
    finally:
        for member in members.values():
            member.kill()
            member.wait()


def main() -> None:
    if len(sys.argv) == 2:
        os.execvp("unshare", ["unshare", "--net", sys.executable, "-uB", *sys.argv, "--in-namespace"])
    if sys.argv[2:] != ["--in-namespace"]:
        sys.exit(__doc__)
    server, sites = os.path.abspath(sys.argv[1]), Sites(lambda *_: 0)
    for name, (priorities, round_trip_ms) in SETUPS.items():
        print(name)
        sites.round_trip_ms = round_trip_ms
        with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
            lose_each_site(sites, server, priorities)
    print("ok")


main()
