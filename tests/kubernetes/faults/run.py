#!/usr/bin/env python3
"""Wipes and replaces a member, fills a disk and damages a device while Kubernetes rolls out deployments.

    SERVER=target/release/quorate tests/kubernetes/faults/run.py

No object may be lost, and `diagnose` must name each problem. The test runs in network and mount namespaces of its own.
It needs root, loop devices, ip, unshare, kubeadm, kube-apiserver, kube-controller-manager and kube-scheduler
(conda-forge: kubernetes-server and kubernetes-node).

    SERVER=FILE     the binary to test
    KUBE_BIN=DIR    the directory of the Kubernetes programs, if they are not on the PATH
    FS=NAME         the members' file system: ext4 (the default) or xfs
    KEEP=1          keep the logs and disk images of a successful run; those of a failed run are always kept
"""

import base64
import errno
import json
import mmap
import os
import shutil
import subprocess
from pathlib import Path

from control_plane import HOSTS, TIMEOUT_SECONDS, ControlPlane, ctl, main, run, until
from rollouts import CORE, Rollouts


def diagnose(kinds: set[str], text: str = "") -> None:
    """Waits until `diagnose` reports exactly these kinds of problems, and prints `text`."""

    def attempt() -> bool:
        output = subprocess.run([*ctl(*HOSTS), "diagnose", "-w", "json"], capture_output=True, text=True, check=False).stdout
        assert not any(it in output for it in ("majority.md", "salvage", "backup")), f"needless advice: {output}"
        report = json.loads(output)
        # Loop devices can be slow.
        problems = [it for it in report["problems"] if it["kind"] not in ("slow-fsync", "impaired")]
        if {it["kind"] for it in problems} != kinds or text not in output:
            raise OSError(output)
        lines = [it["problem"] for it in problems] + [it for it in report["notes"] if text and text in it]
        for line in lines or ["no problems"]:
            print(f"  diagnose: {line}")
        return True

    until(f"diagnose reports {kinds} and {text!r}", attempt)


def wipe_and_replace(plane: ControlPlane, rollouts: Rollouts) -> None:
    print("m1 loses its data, and restarts with unchanged flags")
    plane.kill("m1")
    shutil.rmtree("disk1/etcd")
    # A kubelet would restart it again and again.
    for _ in range(2):
        plane.start_member(1)
        assert plane.processes["m1"].wait(TIMEOUT_SECONDS) != 0, "m1 must exit with an error"
    diagnose({"member-refused", "unreachable"}, "its data directory is not the one")
    rollouts.wait_for_more()
    print("m1 is replaced, and joins with unchanged flags")
    run(*ctl(2, 3), "member", "replace", "m1", f"--peer-urls=https://{HOSTS[1]}:2380")
    diagnose({"member-not-started", "unreachable"})
    plane.start_member(1)
    diagnose(set())


def fill_disk(rollouts: Rollouts) -> None:
    print("m2's disk is filled")
    with open("disk2/filler", "wb", buffering=0) as filler:
        for step in (16 << 20, 1 << 20, 4096):
            try:
                while True:
                    os.posix_fallocate(filler.fileno(), filler.seek(0, os.SEEK_END), step)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
    diagnose({"disk-full"}, f"{HOSTS[2]}:2379 has a full disk")
    rollouts.wait_for_more()
    os.remove("disk2/filler")
    diagnose(set())


def damage_device(payload: bytes) -> None:
    print("an object is damaged on m3's device, below the page cache")
    store = Path("disk3/etcd/member/snap/db").read_bytes()
    mark = next(it for it in (payload[at : at + 32] for at in range(0, len(payload), 32)) if it in store)
    with open("disk3.img", "r+b") as file, mmap.mmap(file.fileno(), 0) as image:
        at = image.find(mark)
        assert at >= 0, "the object is not on the device"
        while at >= 0:
            image[at] ^= 1
            at = image.find(mark, at)
    assert "all damage repaired" in run(*ctl(3), "scrub"), "the scrub has missed the damage"
    diagnose(set(), f"{HOSTS[3]}:2379 has repaired damaged data")


def verify(plane: ControlPlane, rollouts: Rollouts) -> None:
    print("everything is restarted, so that no cache can hide a loss")
    rollouts.stopping.set()
    rollouts.join()
    assert rollouts.has_finished, "the rollouts have failed"
    exited = [name for name, process in plane.processes.items() if process.poll() is not None]
    assert not exited, f"{exited} exited"
    plane.kill(*plane.processes)
    for n in HOSTS:
        run("umount", f"disk{n}")
        run("mount", "-o", "loop", f"disk{n}.img", f"disk{n}")
        plane.start_member(n)
    diagnose(set())
    revision = json.loads(run(*ctl(1), "get", "none", "-w", "json"))["header"]["revision"]
    everything = ["get", "--prefix", "/registry/", f"--rev={revision}", "-w", "json"]
    first, *others = (json.loads(run(*ctl(n), *everything))["kvs"] for n in HOSTS)
    assert all(it == first for it in others), "the members hold different data"
    plane.start_component("kube-apiserver")
    rollouts.verify_lists()
    for path in rollouts.acknowledged:
        rollouts.verify_object(path)
    print(f"ok: {rollouts.completed} rollouts, {len(rollouts.seen)} objects kept, {len(first)} keys equal on all members")


def scenario(plane: ControlPlane) -> None:
    print(f"a cluster grows from one member to three, under Kubernetes {plane.version}")
    plane.start_member(1)
    plane.join(2)
    plane.join(3)
    plane.start_component("kube-apiserver")
    rollouts = Rollouts()
    rollouts.add_nodes()
    # Random bytes are stored uncompressed, so they can be found on the device.
    payload = os.urandom(32 << 10)
    rollouts.apply(CORE, "ConfigMap", "precious", binaryData={"payload": base64.b64encode(payload).decode()})
    rollouts.get("/apis/rbac.authorization.k8s.io/v1/namespaces/kube-public/rolebindings/system:controller:bootstrap-signer")
    plane.start_component("kube-controller-manager")
    plane.start_component("kube-scheduler")
    rollouts.start()
    rollouts.wait_for_more()
    diagnose(set())
    wipe_and_replace(plane, rollouts)
    rollouts.wait_for_more()
    fill_disk(rollouts)
    damage_device(payload)
    rollouts.wait_for_more()
    verify(plane, rollouts)


if __name__ == "__main__":
    main(scenario, __doc__)
