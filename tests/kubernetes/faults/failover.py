#!/usr/bin/env python3
"""Restarts the members in turn while a control plane rolls out deployments.

    SERVER=target/release/quorate tests/kubernetes/faults/failover.py

The API server may count no failed request to a member, and may not list again. It needs what run.py needs.

    ROUNDS=N        rolling restarts of all three members; default 20
    SOURCE=FILE     run this etcd instead, for comparison
    LEARNER=1       the API server uses only a learner, which is 50 ms from the three voters
"""

import os
import re
import sys
import time
from pathlib import Path

from control_plane import HOSTS, ControlPlane, ctl, endpoints, main, run, until
from migration import CONTROLLERS, cache_initializations, leaders, stop
from rollouts import Rollouts

sys.path.append(str(Path(__file__).resolve().parents[2] / "sites"))
from sites import HERE, Sites, host, initial_cluster


def start(plane: ControlPlane, sites: Sites | None, n: int) -> None:
    if sites:
        plane.processes[f"m{n}"] = sites.start_voter("./quorate", n, 50)
        return
    cluster = ",".join(f"m{it}=https://{address}:2380" for it, address in HOSTS.items())
    flags = {"--name": f"m{n}", "--data-dir": f"disk{n}/etcd", "--initial-cluster": cluster}
    plane.spawn(f"m{n}", SOURCE or "./quorate", plane.member_flags(n) | flags)


def voter_ctl(sites: Sites | None, n: int) -> list[str]:
    return ["./quorate", "ctl", f"--endpoints={host(n)}:2379"] if sites else ctl(n)


def add_learner(plane: ControlPlane, sites: Sites) -> None:
    name, peer = f"v{HERE}", f"http://{host(HERE)}:2380"
    until("the learner is added", lambda: run(*voter_ctl(sites, 1), "member", "add", name, "--learner", f"--peer-urls={peer}"))
    flags = {flag: value for flag, value in plane.member_flags(1).items() if not flag.startswith("--peer")} | {
        "--name": name,
        "--listen-peer-urls": peer,
        "--initial-advertise-peer-urls": peer,
        "--initial-cluster": initial_cluster(1, 2, 3, HERE),
        "--initial-cluster-state": "existing",
        "--learner-serves-clients": "true",
    }
    plane.spawn("learner", "./quorate", flags)


def counted(rollouts: Rollouts, metric: str) -> int:
    page = rollouts.opener.open(f"https://{HOSTS[1]}:6443/metrics", timeout=30).read().decode()
    return sum(int(float(it)) for it in re.findall(rf"^{metric}\{{.* (\S+)$", page, re.MULTILINE))


def scenario(plane: ControlPlane) -> None:
    sites = Sites(lambda a, b: 50 if HERE in (a, b) else 1) if os.environ.get("LEARNER") else None
    for n in HOSTS:
        start(plane, sites, n)
    if sites:
        add_learner(plane, sites)
    until("the first member serves", lambda: run(*ctl(1), "put", "ready", "yes"))
    servers = {"--etcd-servers": endpoints(1) if sites else endpoints(*HOSTS)}
    plane.spawn("kube-apiserver", "kube-apiserver", plane.flags("kube-apiserver") | servers)
    rollouts = Rollouts()
    until("the API server is ready", lambda: rollouts.opener.open(f"https://{HOSTS[1]}:6443/readyz", timeout=5).read())
    rollouts.add_nodes()
    for name in CONTROLLERS:
        plane.start_component(name, elects=True)
    rollouts.start()
    rollouts.wait_for_more()
    metrics = ["etcd_requests_total", "etcd_request_errors_total"]
    elected, lists, before = leaders(rollouts), cache_initializations(rollouts), [counted(rollouts, it) for it in metrics]

    for n in list(HOSTS) * int(os.environ.get("ROUNDS", "20")):
        stop(plane, f"m{n}")
        start(plane, sites, n)
        until(f"m{n} serves", lambda: run(*voter_ctl(sites, n), "get", "ready"))
        # gRPC waits a second before it dials a member again.
        time.sleep(1.3)
    requests, failed = (counted(rollouts, it) - earlier for it, earlier in zip(metrics, before, strict=True))
    again = cache_initializations(rollouts).items() - lists.items()
    print(f"{rollouts.completed} rollouts; {failed} of {requests} requests failed; {len(again)} resources were listed again")
    assert requests > 0 and not failed and not again
    rollouts.wait_for_more()
    assert leaders(rollouts) == elected, "a controller has lost its leader election"
    print("ok")


if __name__ == "__main__":
    SOURCE = os.environ.get("SOURCE") and str(Path(os.environ["SOURCE"]).resolve())
    main(scenario, __doc__)
