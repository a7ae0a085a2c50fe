"""Rolls out deployments through the API server, and remembers every object that it has acknowledged."""

import base64
import json
import re
import ssl
import threading
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from control_plane import HOSTS, until

Object = dict[str, Any]
CORE = "/api/v1/namespaces/default"
APPS = "/apis/apps/v1/namespaces/default"
REPLICAS = 4
# Nothing deletes objects of these kinds during the test.
LASTING = [
    *(f"/api/v1/{kind}" for kind in ("namespaces", "nodes", "configmaps", "serviceaccounts", "services")),
    *(f"/apis/apps/v1/{kind}" for kind in ("deployments", "replicasets")),
    "/apis/rbac.authorization.k8s.io/v1/clusterroles",
]


class Rollouts(threading.Thread):
    def __init__(self) -> None:
        super().__init__(daemon=True)
        parts = re.findall(r"client-\w+-data: (\S+)", Path("super-admin.conf").read_text())
        Path("admin.pem").write_bytes(b"".join(map(base64.b64decode, parts)))
        tls = ssl.create_default_context(cafile="pki/ca.crt")
        tls.load_cert_chain("admin.pem")
        self.opener = urllib.request.build_opener(urllib.request.HTTPSHandler(context=tls))
        self.acknowledged: dict[str, Object] = {}
        self.seen: set[tuple[str, str]] = set()
        self.completed = 0
        self.stopping = threading.Event()
        self.has_finished = False

    def request(self, path: str, patch: Object | None = None) -> Object:
        request = urllib.request.Request(f"https://{HOSTS[1]}:6443{path}")
        if patch:
            request.method, request.data = "PATCH", json.dumps(patch).encode()
            request.add_header("Content-Type", "application/apply-patch+yaml")
        try:
            with self.opener.open(request, timeout=30) as response:
                return dict(json.load(response))
        except urllib.error.HTTPError as error:
            raise OSError(f"{path}: {error.read().decode()}") from error

    def get(self, path: str) -> Object:
        return until(f"GET {path}", lambda: self.request(path))

    def apply(self, base: str, kind: str, name: str, **fields: Object) -> None:
        """Uses server-side apply, which is idempotent and so can be retried."""
        path = f"{base}/{kind.lower()}s/{name}"
        self.verify_object(path)
        body = {"apiVersion": "apps/v1" if base == APPS else "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.acknowledged[path] = until(f"PATCH {path}", lambda: self.request(f"{path}?fieldManager=test", body))

    def add_nodes(self) -> None:
        resources = {"cpu": "8", "memory": "16Gi", "pods": "110"}
        for n in HOSTS:
            self.apply("/api/v1", "Node", f"node{n}", status={"capacity": resources, "allocatable": resources})

    def roll_out(self, name: str, image: str) -> None:
        # Without kubelets, no node or pod becomes ready, and no pod confirms its termination.
        pod = {
            "containers": [{"name": "app", "image": image}],
            "tolerations": [{"operator": "Exists"}],
            "terminationGracePeriodSeconds": 0,
        }
        spec = {
            "replicas": REPLICAS,
            "revisionHistoryLimit": 10_000,
            "strategy": {"rollingUpdate": {"maxUnavailable": "100%"}},
            "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
        }
        self.apply(APPS, "Deployment", name, spec=spec)

        def is_scheduled() -> bool:
            listed = self.request(f"{CORE}/pods?labelSelector=app%3D{name}")["items"]
            # Deleting a pod takes two writes. If the second fails, only a kubelet would repeat it.
            pods = [it["spec"] for it in listed if "deletionTimestamp" not in it["metadata"]]
            return [("nodeName" in it, it["containers"][0]["image"]) for it in pods] == [(True, image)] * REPLICAS

        until(f"the pods of {name} have {image} and a node", is_scheduled)

    def run(self) -> None:
        while not self.stopping.is_set():
            release = self.completed
            self.apply(CORE, "ConfigMap", f"release-{release}", data={"release": str(release)})
            self.roll_out(f"app{release % 5}", f"registry.invalid/app:{release}")
            self.completed += 1
        self.has_finished = True

    def wait_for_more(self) -> None:
        """Waits for two rollouts that begin after this call, and checks that no object has disappeared."""
        target = self.completed + 3
        until("more rollouts", lambda: self.completed >= target or not self.is_alive())
        assert self.is_alive(), "the rollouts have failed"
        self.verify_lists()

    def verify_lists(self) -> None:
        now = {(it["metadata"]["name"], it["metadata"]["uid"]) for path in LASTING for it in self.get(path)["items"]}
        assert self.seen <= now, f"lost objects: {self.seen - now}"
        self.seen = now

    def verify_object(self, path: str) -> None:
        if written := self.acknowledged.get(path):
            stored = self.get(path)
            # Controllers add taints to the spec of a node.
            fields = [] if written["kind"] == "Node" else ["spec", "data", "binaryData"]
            assert stored["metadata"]["uid"] == written["metadata"]["uid"], f"{path} was created again"
            assert all(stored.get(it) == written.get(it) for it in fields), f"{path} lacks an acknowledged write"
