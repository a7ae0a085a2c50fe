#!/usr/bin/env python3
"""Gives one member each fault of `versus --grey` in turn, while a control plane rolls out deployments.

    SERVER=target/release/quorate tests/kubernetes/faults/slow_member.py

Rollouts must go on during each fault, and no controller may lose its leader lease. It needs Go, and what run.py needs.

    FAULTS=A,B      only these faults; default all
    SECONDS_EACH=N  how long each lasts; default 20, which is longer than a leader lease
    SOURCE=FILE     run this etcd instead, for comparison
"""

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from control_plane import HOSTS, ControlPlane, main, run, until
from failover import counted
from migration import CONTROLLERS, leaders
from rollouts import Rollouts

sys.path.append(str(Path(__file__).resolve().parents[2] / "sites"))
from sites import Sites, host, initial_cluster

REPOSITORY = Path(__file__).resolve().parents[3]
HUNG_MS = 3_600_000
METRICS = ["etcd_requests_total", "etcd_request_errors_total"]


class Members:
    """Three members, whose disks, processes and links can be impaired."""

    def __init__(self, plane: ControlPlane) -> None:
        self.plane = plane
        self.sites = Sites(lambda a, b: 0)
        self.heal()

        server = SOURCE or "./quorate"
        for n in HOSTS:
            flags = [
                f"--name=v{n}",
                f"--data-dir=disk{n}/etcd",
                f"--initial-cluster={initial_cluster(*HOSTS)}",
                *(f"--{it}-client-urls=http://{host(n)}:2379" for it in ("listen", "advertise")),
                *(f"--{it}-peer-urls=http://{host(n)}:2380" for it in ("listen", "initial-advertise")),
            ]
            command = [*self.sites.enter(n), os.environ["SLOWSYNC"], f"sync-ms-{n}", server, *flags]
            with open(f"m{n}.log", "ab") as log:
                plane.processes[f"m{n}"] = subprocess.Popen(command, stderr=log)

    def leader(self) -> int:
        """Returns the leader once every member takes writes."""
        for n in HOSTS:
            until(f"m{n} serves", lambda n=n: self.ctl(n, "put", "ready", "yes"))

        def leads(n: int) -> bool:
            status = json.loads(self.ctl(n, "endpoint", "status", "-w", "json"))[0]["Status"]
            return bool(status.get("leader") == status["header"]["member_id"])

        return until("a member leads", lambda: next(filter(leads, HOSTS), 0))

    def ctl(self, n: int, *words: str) -> str:
        return run("./quorate", "ctl", f"--endpoints={host(n)}:2379", *words)

    def delay_syncs(self, n: int, ms: int) -> None:
        # The file is replaced, because an empty one would end a running delay.
        Path("sync-ms").write_text(str(ms))
        os.rename("sync-ms", f"sync-ms-{n}")

    def delay_all_syncs(self, ms: int) -> None:
        for n in HOSTS:
            self.delay_syncs(n, ms)

    def stutter(self, n: int) -> None:
        self.delay_syncs(n, HUNG_MS)
        time.sleep(0.7)
        self.delay_syncs(n, 0)
        time.sleep(2.3)

    def starve(self, n: int) -> None:
        self.plane.processes[f"m{n}"].send_signal(signal.SIGSTOP)
        time.sleep(0.38)
        self.plane.processes[f"m{n}"].send_signal(signal.SIGCONT)

    def lose(self, n: int, share: float, only_to: int | None = None) -> None:
        """Drops a share of the packets between `n` and its peers."""
        links = [{n, peer} for peer in HOSTS if peer != n and only_to in (None, peer)]
        self.sites.drops = lambda a, b: {a, b} in links and random.random() < share

    def heal(self) -> None:
        self.sites.drops = lambda a, b: False
        self.delay_all_syncs(0)


# Each gets the members, the leader and a follower, and is repeated for as long as the fault lasts.
FAULTS: dict[str, Callable[[Members, int, int], None]] = {
    "none": lambda it, leader, follower: None,
    "leader-disk50": lambda it, leader, follower: it.delay_syncs(leader, 50),
    "leader-disk600": lambda it, leader, follower: it.delay_syncs(leader, 600),
    "leader-disk-stutters": lambda it, leader, follower: it.stutter(leader),
    "follower-disk300": lambda it, leader, follower: it.delay_syncs(follower, 300),
    "leader-starved": lambda it, leader, follower: it.starve(leader),
    "leader-lossy": lambda it, leader, follower: it.lose(leader, 0.05),
    "follower-cut-off": lambda it, leader, follower: it.lose(follower, 1, only_to=leader),
    "leader-hung": lambda it, leader, follower: it.delay_syncs(leader, HUNG_MS),
    "follower-hung": lambda it, leader, follower: it.delay_syncs(follower, HUNG_MS),
    "leader-isolated": lambda it, leader, follower: it.lose(leader, 1),
    "follower-isolated": lambda it, leader, follower: it.lose(follower, 1),
    "all-disks10": lambda it, leader, follower: it.delay_all_syncs(10),
}


def start_control_plane(plane: ControlPlane) -> Rollouts:
    flags = {flag: value for flag, value in plane.flags("kube-apiserver").items() if not flag.startswith("--etcd")}
    flags["--etcd-servers"] = ",".join(f"http://{host(n)}:2379" for n in HOSTS)
    plane.spawn("kube-apiserver", "kube-apiserver", flags)

    rollouts = Rollouts()
    until("the API server is ready", lambda: rollouts.opener.open(f"https://{HOSTS[1]}:6443/readyz", timeout=5).read())
    rollouts.add_nodes()
    for name in CONTROLLERS:
        plane.start_component(name, elects=True)
    rollouts.start()
    rollouts.wait_for_more()
    return rollouts


def restart_exited_controllers(plane: ControlPlane) -> None:
    """A controller exits when it loses its lease. A kubelet would restart it."""
    for name in CONTROLLERS:
        if plane.processes[name].poll() is not None:
            plane.start_component(name, elects=True)


def survives(members: Members, rollouts: Rollouts, fault: str) -> bool:
    leader = members.leader()
    follower = leader % len(HOSTS) + 1
    holders, counts = leaders(rollouts), [counted(rollouts, it) for it in METRICS]

    before, end = rollouts.completed, time.monotonic() + float(os.environ.get("SECONDS_EACH", "20"))
    while time.monotonic() < end:
        FAULTS[fault](members, leader, follower)
        time.sleep(0.02)
    completed = rollouts.completed - before

    members.heal()
    members.leader()
    restart_exited_controllers(members.plane)
    rollouts.wait_for_more()

    requests, failed = (counted(rollouts, it) - earlier for it, earlier in zip(METRICS, counts, strict=True))
    lost = sum(now != earlier for now, earlier in zip(leaders(rollouts), holders, strict=True))
    print(f"{fault}: {completed} rollouts; {failed} of {requests} requests failed; {lost} leader leases were lost")
    return completed > 0 and lost == 0


def scenario(plane: ControlPlane) -> None:
    members = Members(plane)
    members.leader()
    rollouts = start_control_plane(plane)

    failed = [fault for fault in CHOSEN if not survives(members, rollouts, fault)]
    assert not failed, f"the control plane did not get through {', '.join(failed)}"
    print("ok")


if __name__ == "__main__":
    SOURCE = os.environ.get("SOURCE") and str(Path(os.environ["SOURCE"]).resolve())
    CHOSEN = os.environ.get("FAULTS", ",".join(FAULTS)).split(",")
    if unknown := set(CHOSEN) - FAULTS.keys():
        sys.exit(f"unknown faults: {', '.join(sorted(unknown))}. Choose from {', '.join(FAULTS)}")

    # The script restarts itself without a network, so Go must fetch its modules first.
    if "SLOWSYNC" not in os.environ:
        os.environ["SLOWSYNC"] = str(REPOSITORY / "target/slowsync")
        build = ["go", "build", "-buildvcs=false", "-o", os.environ["SLOWSYNC"]]
        subprocess.run(build, cwd=REPOSITORY / "benches/versus/clients/slowsync", check=True)
    main(scenario, __doc__)
