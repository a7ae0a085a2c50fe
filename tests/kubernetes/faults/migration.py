#!/usr/bin/env python3
"""Moves a control plane from etcd to Quorate, back and to Quorate again, and switches, while it rolls out deployments.

    SERVER=target/release/quorate SOURCE=/path/to/etcd WAY=addresses tests/kubernetes/faults/migration.py

No object may be lost, and no controller may lose its leader election. It needs what run.py needs, and takes its options.

    SOURCE=FILE     an etcd that accepts kubeadm's flags
    WAY=addresses   Quorate takes etcd's addresses. The API server may neither restart nor list again.
    WAY=clients     each move replaces the API server behind a load balancer
"""

import contextlib
import json
import os
import re
import socket
import sys
import threading
import time
from pathlib import Path

from control_plane import HOSTS, TIMEOUT_SECONDS, ControlPlane, ctl, endpoints, main, run, until
from rollouts import Rollouts

PUBLIC_PORT = 2379
# Each side's own client port. Its peer port and metrics port follow.
PORTS = {"etcd": 3379, "quorate": 4379}
CONTROLLERS = ["kube-controller-manager", "kube-scheduler"]


def urls(side: str) -> str:
    return ",".join(f"https://{host}:{PORTS[side]}" for host in HOSTS.values())


def admin(side: str, *words: str) -> str:
    program, subcommand, _, *tls = ctl()
    return run(program, subcommand, f"--endpoints={urls(side)}", *tls, *words)


def start(plane: ControlPlane, side: str, n: int, is_public: bool) -> None:
    port = PORTS[side]
    clients = ",".join(f"https://{HOSTS[n]}:{it}" for it in [PUBLIC_PORT] * is_public + [port])
    peer = f"https://{HOSTS[n]}:{port + 1}"
    flags = plane.member_flags(n) | {
        "--name": f"m{n}",
        "--data-dir": f"disk{n}/{side}",
        "--listen-client-urls": clients,
        "--advertise-client-urls": clients,
        "--listen-peer-urls": peer,
        "--initial-advertise-peer-urls": peer,
        "--listen-metrics-urls": f"http://127.0.0.{n}:{port + 2}",
        "--initial-cluster": ",".join(f"m{it}=https://{host}:{port + 1}" for it, host in HOSTS.items()),
    }
    plane.spawn(f"{side}{n}", SOURCE if side == "etcd" else "./quorate", flags)


def stop(plane: ControlPlane, name: str) -> None:
    process = plane.processes.pop(name)
    process.terminate()
    process.wait(TIMEOUT_SECONDS)


def wait_until_healthy(side: str) -> None:
    until(f"{side} is healthy", lambda: admin(side, "endpoint", "health") or True)


class Balancer(threading.Thread):
    """Passes each connection at the control plane's address to the newest API server."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.port = 6443
        self.listener = socket.create_server((HOSTS[1], 6443))

    def run(self) -> None:
        while True:
            client, _ = self.listener.accept()
            try:
                server = socket.create_connection((HOSTS[1], self.port))
            except OSError:
                client.close()
                continue
            for ends in ((client, server), (server, client)):
                threading.Thread(target=self.copy, args=ends, daemon=True).start()

    @staticmethod
    def copy(source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def replace_api_server(plane: ControlPlane, balancer: Balancer, rollouts: Rollouts, servers: str) -> None:
    old, port = f"kube-apiserver-{balancer.port}", balancer.port + 1
    flags = plane.flags("kube-apiserver") | {"--etcd-servers": servers, "--secure-port": str(port)}
    plane.spawn(f"kube-apiserver-{port}", "kube-apiserver", flags)
    until("the API server is ready", lambda: rollouts.opener.open(f"https://{HOSTS[1]}:{port}/readyz", timeout=5).read())
    balancer.port = port
    if old in plane.processes:
        plane.kill(old)


def give_addresses(plane: ControlPlane, to: str) -> None:
    giver = next(side for side in PORTS if side != to)
    for n in HOSTS:
        for side in (giver, to):
            stop(plane, f"{side}{n}")
            start(plane, side, n, side == to)
            wait_until_healthy(side)


def leaders(rollouts: Rollouts) -> list[tuple[str, int]]:
    leases = (rollouts.get(f"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{it}") for it in CONTROLLERS)
    return [(it["spec"]["holderIdentity"], it["spec"]["leaseTransitions"]) for it in leases]


def cache_initializations(rollouts: Rollouts) -> dict[str, str]:
    """Returns how often the API server has listed each resource to fill its watch cache."""
    page = rollouts.opener.open(f"https://{HOSTS[1]}:6443/metrics", timeout=30).read().decode()
    counts = dict(re.findall(r"^apiserver_watch_cache_initializations_total(\S+) (\S+)$", page, re.MULTILINE))
    assert len(counts) > 20, "the API server does not count the initializations of its caches"
    return counts


def scenario(plane: ControlPlane) -> None:
    print(f"Kubernetes {plane.version} starts on {run(SOURCE, '--version').splitlines()[0]}")
    for side in PORTS:
        for n in HOSTS:
            start(plane, side, n, side == "etcd")
        wait_until_healthy(side)
    balancer, rollouts = Balancer(), Rollouts()
    balancer.start()
    replace_api_server(plane, balancer, rollouts, endpoints(*HOSTS))
    rollouts.add_nodes()
    for name in CONTROLLERS:
        plane.start_component(name, elects=True)
    rollouts.start()
    rollouts.wait_for_more()
    elected, lists = leaders(rollouts), cache_initializations(rollouts)

    client = "pki/apiserver-etcd-client"
    tls = ["--source-cacert=pki/etcd/ca.crt", f"--source-cert={client}.crt", f"--source-key={client}.key"]
    for step in (["check"], ["start"]):
        admin("quorate", "migrate", *step, f"--source-endpoints={urls('etcd')}", *tls)
    admin("quorate", "migrate", "status", "--wait")
    admin("quorate", "migrate", "forward")
    try:
        admin("quorate", "migrate", "switch")
        raise AssertionError("the switch has overlooked the API server")
    except OSError as error:
        assert "the source has other clients" in str(error), error

    for side in ("quorate", "etcd", "quorate"):
        print(f"the API server moves to {side}, after {rollouts.completed} rollouts")
        if WAY == "addresses":
            give_addresses(plane, side)
        else:
            replace_api_server(plane, balancer, rollouts, urls(side))
        rollouts.wait_for_more()
    status = json.loads(admin("quorate", "migrate", "switch", "-w", "json"))
    print(f"switched: {status}")
    plane.kill(*(f"etcd{n}" for n in HOSTS))
    # Longer than the lease of a leader election.
    time.sleep(20)
    rollouts.wait_for_more()

    rollouts.stopping.set()
    rollouts.join()
    assert rollouts.has_finished, "the rollouts have failed"
    exited = [name for name, process in plane.processes.items() if process.poll() is not None]
    assert not exited, f"{exited} exited"
    assert leaders(rollouts) == elected, "a controller has lost its leader election"
    if WAY == "addresses":
        again = cache_initializations(rollouts).items() - lists.items()
        assert not again, f"the API server has listed again: {again}"
    for path in rollouts.acknowledged:
        rollouts.verify_object(path)
    print(f"ok: {rollouts.completed} rollouts, {len(rollouts.seen)} objects kept, and the same leaders")


if __name__ == "__main__":
    WAY = os.environ.get("WAY")
    if WAY not in ("addresses", "clients") or "SOURCE" not in os.environ:
        sys.exit(__doc__)
    SOURCE = str(Path(os.environ["SOURCE"]).resolve())
    main(scenario, __doc__)
