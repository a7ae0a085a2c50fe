"""Server processes on loopback and a client for their JSON gateway."""

import base64
import http.client
import json
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

Json = dict[str, Any]
T = TypeVar("T")

TIMEOUT_SECONDS = 120


class RequestError(Exception):
    """A request failed or got no answer, so a write may or may not have been applied."""


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def unb64(text: str) -> str:
    return base64.b64decode(text).decode()


def prefix(text: str) -> Json:
    """The range of all keys that start with `text`."""
    return {"key": b64(text), "range_end": b64(text[:-1] + chr(ord(text[-1]) + 1))}


def wait_for(what: str, attempt: Callable[[], T | None]) -> T:
    """Repeats `attempt` until it returns a true value, and returns that."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            result = attempt()
            if result:
                return result
            last = repr(result)
        except RequestError as error:
            last = str(error)
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}; last result: {last}")
        time.sleep(0.05)


class Member:
    """A member that listens on ports 2379 and 2380 of its own loopback address."""

    def __init__(self, name: str, host: str, directory: Path) -> None:
        self.name = name
        self.host = host
        self.client_url = f"http://{host}:2379"
        self.peer_url = f"http://{host}:2380"
        self.data_dir = directory / name
        self.log = directory / f"{name}.log"
        self.binary = Path()
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, binary: Path, cluster: list["Member"], *flags: str) -> None:
        assert self.process is None, f"{self.name} is already running"
        self.binary = binary
        command = [
            str(binary),
            f"--name={self.name}",
            f"--data-dir={self.data_dir.name}",
            f"--listen-client-urls={self.client_url}",
            f"--advertise-client-urls={self.client_url}",
            f"--listen-peer-urls={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            "--initial-cluster=" + ",".join(f"{it.name}={it.peer_url}" for it in cluster),
            *flags,
        ]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, cwd=self.data_dir.parent, stdout=log, stderr=log)

    def wait_serving(self) -> None:
        """Waits for the answer to a linearizable read, which may be a request to authenticate."""

        def serves() -> bool:
            assert self.process and self.process.poll() is None, f"{self.name} exited: see {self.log}"
            status, text = self.http("POST", "/v3/kv/range", json.dumps({"key": b64("x")}))
            return status == 200 or "user name is empty" in text

        wait_for(f"{self.name} to serve", serves)

    def wait_exit(self) -> int:
        assert self.process, f"{self.name} is not running"
        code = self.process.wait(TIMEOUT_SECONDS)
        self.process = None
        return code

    def stop(self) -> None:
        assert self.process, f"{self.name} is not running"
        self.process.send_signal(signal.SIGTERM)
        code = self.wait_exit()
        assert code in (0, -signal.SIGTERM), f"{self.name} exited with {code}: see {self.log}"

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.wait_exit()

    def http(
        self, method: str, path: str, body: str = "", headers: dict[str, str] | None = None
    ) -> tuple[int, str]:
        connection = http.client.HTTPConnection(self.host, 2379, timeout=15)
        try:
            connection.request(method, path, body, headers or {})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise RequestError(f"{self.name} {path}: {error!r}") from error
        finally:
            connection.close()

    def request(self, path: str, body: Json, keyspace: str = "", token: str = "") -> tuple[int, Json]:
        headers = {"Grpc-Metadata-Quorate-Keyspace": keyspace, "Authorization": token}
        present = {name: value for name, value in headers.items() if value}
        status, text = self.http("POST", f"/v3/{path}", json.dumps(body), present)
        try:
            return status, json.loads(text)
        except ValueError as error:
            raise RequestError(f"{self.name} {path}: {status} {text}") from error

    def call(self, path: str, body: Json, keyspace: str = "", token: str = "") -> Json:
        status, response = self.request(path, body, keyspace, token)
        if status != 200:
            raise RequestError(f"{self.name} {path} in {keyspace or 'default'}: {status} {response}")
        return response

    def ctl(self, *args: str) -> str:
        """Runs the `ctl` of this member's binary against this member."""
        command = [str(self.binary), "ctl", f"--endpoints={self.client_url}", "--command-timeout=60s", *args]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
        if done.returncode != 0:
            raise RequestError(f"ctl {' '.join(args)}: exit code {done.returncode}: {done.stderr}")
        return done.stdout
