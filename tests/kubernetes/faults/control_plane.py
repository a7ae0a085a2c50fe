"""Three members and a Kubernetes control plane, as processes with kubeadm's certificates and flags."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
HOSTS = {n: f"10.77.0.{n}" for n in (1, 2, 3)}
DISK_BYTES = 768 << 20
TIMEOUT_SECONDS = 180


def run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise OSError(f"{' '.join(command)}: {done.stdout}{done.stderr}")
    return done.stdout


def until(what: str, attempt: Callable[[], T]) -> T:
    """Repeats `attempt` until it returns a true value without raising OSError."""
    deadline, last = time.monotonic() + TIMEOUT_SECONDS, ""
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except OSError as error:
            last = str(error)
        time.sleep(0.5)
    raise AssertionError(f"not within {TIMEOUT_SECONDS} s: {what}. {last}")


def endpoints(*members: int) -> str:
    return ",".join(f"https://{HOSTS[n]}:2379" for n in members)


def ctl(*members: int) -> list[str]:
    client = "pki/etcd/healthcheck-client"
    tls = ["--cacert=pki/etcd/ca.crt", f"--cert={client}.crt", f"--key={client}.key"]
    return ["./quorate", "ctl", f"--endpoints={endpoints(*members)}", *tls]


class ControlPlane:
    """Keeps its files in the current directory. Member N is named mN, and has the file system diskN."""

    def __init__(self) -> None:
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        run("ip", "link", "set", "lo", "up")
        for n, host in HOSTS.items():
            run("ip", "address", "add", f"{host}/32", "dev", "lo")
            run("truncate", "-s", str(DISK_BYTES), f"disk{n}.img")
            run(f"mkfs.{os.environ.get('FS', 'ext4')}", "-q", f"disk{n}.img")
            os.mkdir(f"disk{n}")
            run("mount", "-o", "loop", f"disk{n}.img", f"disk{n}")
        self.version = run("kubeadm", "version", "-o", "short").strip()
        hosts = list(HOSTS.values())
        node = {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": HOSTS[1]},
            "nodeRegistration": {"name": "m1", "criSocket": f"unix://{Path.cwd()}/no-runtime"},
        }
        cluster = {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": self.version,
            "certificatesDir": f"{Path.cwd()}/pki",
            "encryptionAlgorithm": "ECDSA-P256",
            "etcd": {"local": {"dataDir": f"{Path.cwd()}/disk1/etcd", "serverCertSANs": hosts, "peerCertSANs": hosts}},
        }
        documents = (json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4", **it}) for it in (node, cluster))
        Path("kubeadm.yaml").write_text("\n---\n".join(documents))
        phase = ["kubeadm", "init", "phase"]
        run(*phase, "certs", "all", "--config=kubeadm.yaml")
        run(*phase, "kubeconfig", "all", "--config=kubeadm.yaml", f"--kubeconfig-dir={Path.cwd()}")
        # Only a dry run writes the manifests somewhere other than /etc/kubernetes.
        os.mkdir("manifests")
        for what in (["etcd", "local"], ["control-plane", "all"]):
            run("env", f"KUBEADM_INIT_DRYRUN_DIR={Path.cwd()}/manifests", *phase, *what, "--config=kubeadm.yaml", "--dry-run")

    def flags(self, component: str) -> dict[str, str]:
        manifest = next(Path("manifests").rglob(f"{component}.yaml")).read_text()
        return dict(re.findall(r"^ +- (--[\w-]+)=(.*)$", manifest.replace("/etc/kubernetes/", ""), re.MULTILINE))

    def spawn(self, name: str, program: str, flags: dict[str, str]) -> None:
        with open(f"{name}.log", "ab") as log:
            command = [program, *(f"{flag}={value}" for flag, value in flags.items())]
            self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def member_flags(self, n: int) -> dict[str, str]:
        return {
            flag: value.replace(HOSTS[1], HOSTS[n]).replace("127.0.0.1", f"127.0.0.{n}")
            for flag, value in self.flags("etcd").items()
        }

    def start_member(self, n: int) -> None:
        """Starts a member with the flags that `kubeadm init` or `kubeadm join` gives it, which never change."""
        flags = self.member_flags(n)
        if n > 1:
            flags["--name"], flags["--data-dir"] = f"m{n}", f"disk{n}/etcd"
            flags["--initial-cluster"] = ",".join(f"m{it}=https://{HOSTS[it]}:2380" for it in range(1, n + 1))
            flags["--initial-cluster-state"] = "existing"
        self.spawn(f"m{n}", "./quorate", flags)

    def join(self, n: int) -> None:
        add = ["member", "add", f"m{n}", "--learner", f"--peer-urls=https://{HOSTS[n]}:2380"]
        member_id = until(f"m{n} is added", lambda: run(*ctl(1), *add)).split()[1]
        self.start_member(n)
        until(f"m{n} is promoted", lambda: run(*ctl(1), "member", "promote", member_id))

    def start_component(self, name: str, elects: bool = False) -> None:
        # No kubelet restarts a component that exits because it has lost its leader election.
        extra = {"--etcd-servers": endpoints(*HOSTS)} if name == "kube-apiserver" else {"--leader-elect": str(elects).lower()}
        if name == "kube-controller-manager":
            extra["--flex-volume-plugin-dir"] = "plugins"
        self.spawn(name, name, self.flags(name) | extra)

    def kill(self, *names: str) -> None:
        for name in names:
            process = self.processes.pop(name)
            process.kill()
            process.wait()


def main(scenario: Callable[[ControlPlane], None], usage: str) -> None:
    """Restarts the script in its own namespaces, and runs `scenario` in a new directory."""
    if "SERVER" not in os.environ:
        sys.exit(usage)
    if sys.argv[1:] != ["--in-namespace"]:
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, "-u", sys.argv[0], "--in-namespace"])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if "KUBE_BIN" in os.environ:
        os.environ["PATH"] += f":{Path(os.environ['KUBE_BIN']).resolve()}"
    for name in list(os.environ):
        if name.startswith(("ETCD", "QUORATE", "KUBERNETES_")) or name.lower().endswith("_proxy"):
            del os.environ[name]
    directory = tempfile.mkdtemp(prefix="quorate-kubernetes-faults.")
    print(f"logs: {directory}")
    # A copy, so that a build during the run does not change the binary under test.
    shutil.copy(os.environ["SERVER"], f"{directory}/quorate")
    os.chdir(directory)
    plane = ControlPlane()
    try:
        scenario(plane)
    finally:
        plane.kill(*plane.processes)
        run("umount", *(f"disk{n}" for n in HOSTS))
    if not os.environ.get("KEEP"):
        shutil.rmtree(directory)
