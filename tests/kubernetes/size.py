#!/usr/bin/env python3
"""Fills a member through a real kube-apiserver, and compares its store file with etcd's.

    tests/kubernetes/size.py --quorate BINARY --etcdutl BINARY --kube-apiserver BINARY [--megabytes 2000]

The API server creates varied pods until their stored values add up to the given size. etcd's file is
the one that its own etcdutl restores from a snapshot of the same data, so it has no free pages.
Needs openssl. Everything listens on 127.0.0.1.
"""

import argparse
import contextlib
import http.client
import json
import os
import random
import secrets
import socket
import ssl
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

WORDS = (
    "account admin api audit auth batch billing cache cart catalog checkout config cron edge email export feed "
    "gateway geo image index ingest ledger log media metrics notify order payment proxy queue report router "
    "search session storage stream sync user worker"
).split()
PODS_PER_TEMPLATE = 50
CLIENTS = 4
PODS = "/api/v1/namespaces/default/pods"


def container(draws, number):
    def word():
        return draws.choice(WORDS)

    def value():
        return draws.choice(
            [
                f"https://{word()}.{word()}.svc.cluster.local:8443/v1",
                str(draws.randrange(60000)),
                f"{draws.getrandbits(80):020x}",
                f"{word()}.{word()}.{word()}",
            ]
        )

    env = {f"{word()}_{word()}_{word()}".upper(): value() for _ in range(draws.randint(30, 60))}
    amounts = {"cpu": f"{draws.randint(1, 4000)}m", "memory": f"{draws.randint(1, 8192)}Mi"}
    return {
        "name": f"{word()}-{number}",
        "image": f"registry.example.com/{word()}/{word()}@sha256:{draws.getrandbits(256):064x}",
        "args": [f"--{word()}-{word()}={value()}" for _ in range(draws.randint(2, 10))],
        "env": [{"name": name, "value": text} for name, text in env.items()],
        "resources": {"requests": amounts, "limits": amounts},
        "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}},
    }


def pod(template):
    draws = random.Random(template)
    app = f"{draws.choice(WORDS)}-{draws.choice(WORDS)}"
    labels = {"app.kubernetes.io/name": app, "pod-template-hash": f"{draws.getrandbits(40):010x}"}
    return {
        "metadata": {"generateName": f"{app}-{labels['pod-template-hash']}-", "labels": labels},
        "spec": {"containers": [container(draws, number) for number in range(3)]},
    }


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


@contextlib.contextmanager
def running(command, log):
    with open(log, "w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        yield
    finally:
        process.terminate()
        try:
            process.wait(10)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


class Api:
    def __init__(self, port, token):
        # The API server generates its own certificate.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self.connection = http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=60)
        self.headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}

    def call(self, method, path, body=None, accept="application/json"):
        self.connection.request(method, path, body, {**self.headers, "Accept": accept})
        response = self.connection.getresponse()
        data = response.read()
        if response.status >= 300:
            raise OSError(f"{method} {path}: {response.status} {data[:300]}")
        return data


def fill(port, token, client, wanted_bytes):
    """Creates pods until they have `wanted_bytes` in protobuf, as stored. Returns their number and size."""
    api, count, size, body = Api(port, token), 0, 0, None
    while size < wanted_bytes:
        if count % PODS_PER_TEMPLATE == 0:
            body = json.dumps(pod(count * CLIENTS + client))
        size += len(api.call("POST", PODS, body, "application/vnd.kubernetes.protobuf"))
        count += 1
    return count, size


def wait_until_ready(port, token):
    deadline = time.monotonic() + 120
    while True:
        try:
            return Api(port, token).call("GET", "/api/v1/namespaces/default")
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for binary in ["--quorate", "--etcdutl", "--kube-apiserver"]:
        parser.add_argument(binary, required=True)
    parser.add_argument("--megabytes", type=int, default=2000)
    options = parser.parse_args()
    url, peer_url, port = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}", free_port()
    token = secrets.token_hex(16)
    with tempfile.TemporaryDirectory() as work:
        subprocess.run(["openssl", "genrsa", "-out", f"{work}/key", "2048"], check=True, capture_output=True)
        with open(f"{work}/tokens", "w") as tokens:
            tokens.write(f"{token},admin,1,system:masters\n")
        member = [options.quorate, f"--data-dir={work}/quorate", "--quota-backend-bytes=17179869184"]
        member += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer_url}"]
        server = [options.kube_apiserver, f"--etcd-servers={url}", f"--cert-dir={work}", f"--secure-port={port}"]
        server += ["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"]
        server += [f"--token-auth-file={work}/tokens", "--service-account-issuer=https://kubernetes.default.svc"]
        server += [f"--service-account-key-file={work}/key", f"--service-account-signing-key-file={work}/key"]
        server += ["--disable-admission-plugins=ServiceAccount", "--watch-cache=false"]
        server += ["--service-cluster-ip-range=10.0.0.0/24"]
        with running(member, f"{work}/quorate.log"):
            with running(server, f"{work}/apiserver.log"), ThreadPoolExecutor(CLIENTS) as pool:
                wait_until_ready(port, token)
                share = options.megabytes * 10**6 // CLIENTS
                filled = list(pool.map(lambda client: fill(port, token, client, share), range(CLIENTS)))
                page = json.loads(Api(port, token).call("GET", f"{PODS}?limit=100"))
            count, size = map(sum, zip(*filled))
            listed = len(page["items"]) + page["metadata"].get("remainingItemCount", 0)
            assert listed == count, f"{listed} of {count} pods are listed"
            save = [options.quorate, "ctl", f"--endpoints={url}", "snapshot", "save", f"{work}/snapshot"]
            subprocess.run(save, check=True, capture_output=True)
        restore = [options.etcdutl, "snapshot", "restore", f"{work}/snapshot", f"--data-dir={work}/etcd"]
        subprocess.run(restore, check=True, capture_output=True)
        print(f"{count} pods: {size / 1e6:.0f} MB")
        for name in ["etcd", "quorate"]:
            stored = os.path.getsize(f"{work}/{name}/member/snap/db")
            print(f"{name}: {stored / 1e6:.0f} MB, {stored / size:.3f} of that")


if __name__ == "__main__":
    main()
