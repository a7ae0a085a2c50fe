#!/usr/bin/env python3
"""Records tests/compat/data/COMMIT.tar.gz with the server built from COMMIT.

    data.py COMMIT BINARY [--quick]

It takes six minutes, five of which are the wait for a lease checkpoint; --quick skips that wait.
The archive holds:

    killed/        the data directory after two rounds of the workload and kill -9
    stopped/       a copy of killed/ after the same binary started on it and stopped gracefully
    content.json   requests that read everything, with the responses of that binary
    workload.json  a third round of the workload, with the responses of that binary
    snapshot.db, backup/, restored.json (since 9d62c21)
                   a snapshot and a continuous backup of one state, and the content of that state
    source/, standby/ (since 0ecce281)
                   two clusters; each keyspace of the standby is named after the phase of its migration
"""

import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from servers import Json, Member, b64, prefix, wait_for

FLAGS = [
    "--bcrypt-cost=4",
    # The smallest cache: the by-key tree then gets a buffer (store format 3) at 256 KiB.
    "--cache-bytes=1048576",
    "--feature-gates=LeaseCheckpoint=true",
]
LEASE_CHECKPOINT_SECONDS = 300
LONG_TTL = 1_000_000
EVERYTHING = {"key": b64("\0"), "range_end": b64("\0")}
# Fields that depend on the time, on ports or on which keyspaces are loaded.
VOLATILE = {
    "lease/timetolive": {"TTL"},
    "cluster/member/list": {"clientURLs"},
    "keyspace": {"bytes", "keys", "revision", "leader", "placement"},
}


class Session:
    """Sends requests to one keyspace and appends them to `steps` with their responses."""

    def __init__(self, member: Member, steps: list[Json], keyspace: str = "") -> None:
        self.member, self.steps, self.keyspace = member, steps, keyspace
        self.user, self.token = "", ""

    def login(self, user: str) -> None:
        self.user, self.token = user, ""
        if user:
            credentials = {"name": user, "password": f"{user}-password"}
            self.token = self.member.call("auth/authenticate", credentials, self.keyspace)["token"]

    def __call__(self, path: str, fails: bool = False, **body: object) -> Json:
        status, response = self.member.request(path, body, self.keyspace, self.token)
        assert (status != 200) == fails, f"{path} {body} in {self.keyspace!r}: {status} {response}"
        volatile = VOLATILE.get(path, VOLATILE.get(path.split("/")[0]))
        expected = without(response, {"raft_term", *(volatile or ())})
        step = {"keyspace": self.keyspace, "user": self.user, "path": path, "request": body}
        if fails:
            self.steps.append({**step, "code": response["code"]})
        else:
            self.steps.append({**step, "response": expected, "partial": volatile is not None})
        return response

    def put(self, key: str, value: str, **more: object) -> int:
        return int(self("kv/put", key=b64(key), value=b64(value), **more)["header"]["revision"])

    def wait(self, path: str, done: Json, **body: object) -> None:
        """Records a request that must be repeated until it has the recorded response."""

        def is_done() -> bool:
            response = self.member.call(path, body, self.keyspace, self.token)
            return all(response.get(field) == value for field, value in done.items())

        wait_for(f"{path} to return {done}", is_done)
        self(path, False, **body)
        self.steps[-1]["repeat"] = True


def without(value: object, fields: set[str]) -> object:
    if isinstance(value, list):
        return [without(item, fields) for item in value]
    if isinstance(value, dict):
        kept = {k: v for k, v in value.items() if k not in fields}
        return {k: without(v, {"raft_term"} if k == "header" else fields) for k, v in kept.items()}
    return value


def write_keys(ask: Session, n: int) -> None:
    """Versions, deletes, transactions, a compaction and leases."""
    for version in range(6):
        ask.put("counter", f"{n}.{version}")
    ask.put(f"{n}/compacted", "deleted before the compaction")
    ask("kv/deleterange", key=b64(f"{n}/compacted"))
    ask("kv/compaction", revision=ask.put(f"{n}/empty", "") - 3, physical=True)
    for version in range(6, 18):
        ask.put("counter", f"{n}.{version}" * version, prev_kv=True)
    ask("kv/put", key="AP8B/g==", value="/wAA/w==")
    for name in "abcd":
        ask.put(f"{n}/range/{name}", name)
    ask("kv/deleterange", key=b64(f"{n}/range/b"), range_end=b64(f"{n}/range/d"), prev_kv=True)
    ask.put(f"{n}/range/c", "created again")

    key = b64(f"{n}/range/a")
    compares = [
        {"key": key, "target": "VERSION", "result": "EQUAL", "version": 1},
        {"key": key, "target": "CREATE", "result": "GREATER", "create_revision": 1},
        {"key": key, "target": "MOD", "result": "LESS", "mod_revision": 1 << 40},
        {"key": key, "target": "VALUE", "result": "NOT_EQUAL", "value": b64("z")},
        {"key": key, "target": "LEASE", "result": "EQUAL", "lease": 0},
    ]
    put = {"request_put": {"key": b64(f"{n}/txn"), "value": b64("nested")}}
    read = {"request_range": {**prefix(f"{n}/range/"), "sort_order": "DESCEND", "sort_target": "MOD"}}
    delete = {"request_delete_range": {"key": b64(f"{n}/range/d")}}
    ask("kv/txn", compare=compares, success=[{"request_txn": {"success": [put]}}, delete, read])
    ask("kv/txn", compare=[{**compares[0], "version": 9}], success=[delete], failure=[put])

    kept, revoked = 100 * n + 1, 100 * n + 2
    for lease in (kept, revoked):
        ask("lease/grant", ID=lease, TTL=LONG_TTL)
        ask.put(f"{n}/leased/{lease}", "leased", lease=lease)
    ask.put(f"{n}/leased/{kept}", "still leased", ignore_lease=True)
    ask("kv/put", key=b64(f"{n}/txn"), lease=kept, ignore_value=True)
    ask("lease/revoke", ID=revoked)


def write_bulk(ask: Session, n: int) -> None:
    """Trees with inner nodes, a value that spans many pages, and overwrites for the buffer tree."""
    ask.put(f"{n}/large", f"large value {n} " * 5000)
    keys = [f"bulk/{'k' * 2800}/{number:03}" for number in range(120)]
    puts = [{"request_put": {"key": b64(key), "value": b64(str(n))}} for key in keys]
    if n == 1:
        ask("kv/txn", success=puts)
    ask("kv/txn", success=puts[n::17])


def write_together(member: Member, n: int) -> None:
    """Puts that reach a paused member, which joins them into command batches."""
    assert member.process
    member.process.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor(16) as pool:
        puts = [pool.submit(member.call, "kv/put", {"key": b64(f"{n}/batch/{it}")}) for it in range(16)]
        time.sleep(0.2)
        member.process.send_signal(signal.SIGCONT)
    for put in puts:
        put.result()


def expire_lease(ask: Session, n: int) -> None:
    ask("lease/grant", ID=100 * n + 3, TTL=3)
    ask.put(f"{n}/expired", "gone with its lease", lease=100 * n + 3)
    ask.wait("kv/range", {"kvs": None}, key=b64(f"{n}/expired"))


def write_users(ask: Session, n: int) -> None:
    """Every auth command. Leaves auth enabled and the session logged in as root."""
    user, role = f"user{n}", f"role{n}"
    if n == 1 or ask.keyspace:
        ask("auth/user/add", name="root", password="root-password")
        ask("auth/role/add", name="root")
        ask("auth/user/grant", user="root", role="root")
    ask("auth/user/add", name=user, password="replaced")
    ask("auth/user/changepw", name=user, password=f"{user}-password")
    ask("auth/user/add", name=f"certificate{n}", options={"no_password": True})
    ask("auth/user/add", name="deleted", password="deleted")
    ask("auth/user/delete", name="deleted")
    for name in (role, "revoked"):
        ask("auth/role/add", name=name)
        ask("auth/user/grant", user=user, role=name)
    ask("auth/user/revoke", name=user, role="revoked")
    ask("auth/role/delete", role="revoked")
    for kind, keys in [("READ", "counter"), ("WRITE", "w/"), ("READWRITE", f"{n}/"), ("READ", "x/")]:
        ask("auth/role/grant", name=role, perm={"permType": kind, **prefix(keys)})
    ask("auth/role/revoke", role=role, **prefix("x/"))
    ask("auth/enable")
    ask.login(user)
    ask.put(f"{n}/by-user", user)
    ask("kv/put", fails=True, key=b64("counter"))
    ask.login("root")


def write_keyspaces(ask: Session, n: int, history_limits: bool) -> None:
    """Keyspaces in every phase, with a quota and limits."""
    for name in ("team", "suspended", "deleted", "destroyed"):
        ask("keyspace/create", name=f"{name}{n}", quota_bytes=1 << 30)
    ask("keyspace/create", name=f"placed{n}", copies=1)
    ask("keyspace/create", name=f"loading{n}", to_load=True)
    team = Session(ask.member, ask.steps, f"team{n}")
    write_keys(team, n)
    write_users(team, n)
    for name in ("suspended", "placed", "destroyed"):
        Session(ask.member, ask.steps, f"{name}{n}").put("name", name)
    limits = {"keys": 1000, "leases": 100, "watchers": 10, "requests_per_second": 5000, "bytes_per_second": 1 << 30}
    if history_limits:
        limits["history_revisions"] = 100_000
    ask("keyspace/change", name=f"team{n}", quota_bytes=1 << 29, limits=limits)
    ask("keyspace/change", name=f"suspended{n}", phase="SUSPENDED")
    ask("keyspace/delete", name=f"deleted{n}")
    ask("keyspace/delete", name=f"destroyed{n}", now=True)


def read_keyspace(ask: Session, has_users: bool) -> None:
    if has_users:
        ask("kv/range", fails=True, key=b64("counter"))
        ask.login("root")
    newest = int(ask("kv/range", False, **EVERYTHING)["header"]["revision"])
    compacted = int(ask("maintenance/hashkv", revision=newest).get("compact_revision", 0))
    if compacted > 1:
        ask("kv/range", fails=True, key=b64("counter"), revision=compacted - 1)
    for revision in range(max(compacted, 1), newest):
        ask("kv/range", key=b64("counter"), revision=revision)
        if revision % 4 == 0:
            ask("kv/range", False, **prefix("2/"), revision=revision, keys_only=True)
    # The order of a lease list is not defined.
    leases = ask.member.call("lease/leases", {}, ask.keyspace, ask.token).get("leases", [])
    for lease in sorted(it["ID"] for it in leases):
        ask("lease/timetolive", ID=lease, keys=True)
    users = ask("auth/user/list").get("users", [])
    for user in users:
        ask("auth/user/get", name=user)
    for role in ask("auth/role/list").get("roles", []):
        ask("auth/role/get", role=role)
    if has_users and "user1" in users:
        ask.login("user1")
        ask("kv/range", key=b64("counter"))
        ask("kv/range", fails=True, key=b64("x/"))


class Recorder:
    def __init__(self, commit: str, binary: Path, directory: Path) -> None:
        self.binary = binary
        self.out = directory / "out"
        self.member = Member("m1", "127.3.90.1", directory)
        self.second = Member("m2", "127.3.90.2", directory)
        self.has_keyspaces = commit not in ("8451ed1", "4a84f7c")
        self.has_backups = self.has_history_limits = self.has_keyspaces and commit != "74e0a4e"
        self.backs_up_keyspaces = self.has_backups and commit != "9d62c21"
        self.has_migrations = self.backs_up_keyspaces and commit != "07511a45"
        self.has_batches = self.has_migrations and commit != "0ecce281"

    def start(self) -> None:
        self.member.start(self.binary, [self.member], *FLAGS)
        self.member.wait_serving()

    def begin_round(self, steps: list[Json]) -> Session:
        """Undoes the two settings with which a round ends."""
        ask = Session(self.member, steps)
        ask.login("root")
        ask("maintenance/alarm", action="DEACTIVATE", memberID=7, alarm="NOSPACE")
        ask("auth/disable")
        ask.login("")
        return ask

    def round(self, ask: Session, n: int) -> None:
        expire_lease(ask, n)
        if self.has_keyspaces:
            write_keyspaces(ask, n, self.has_history_limits)
            if n < 3:
                self.member.ctl("keyspace", "clone", f"team{n}", f"clone{n}")
        write_keys(ask, n)
        write_bulk(ask, n)
        if self.has_migrations and n == 2:
            # These releases checkpoint within a second. What follows the pause is only in the WAL.
            time.sleep(3)
            if self.has_batches:
                write_together(self.member, n)
            write_keys(ask, 4)
        ask("maintenance/downgrade", action="ENABLE", version="3.5")
        ask("maintenance/downgrade", action="CANCEL")
        write_users(ask, n)
        ask("maintenance/alarm", action="ACTIVATE", memberID=7, alarm="NOSPACE")

    def change_members(self) -> None:
        """A second member joins as a learner, is promoted, hosts a keyspace and is removed."""
        first, second = self.member, self.second
        added = first.call("cluster/member/add", {"peerURLs": ["http://127.3.90.3:2380"], "isLearner": True})
        member = {"ID": added["member"]["ID"]}
        first.call("cluster/member/update", {**member, "peerURLs": [second.peer_url]})
        second.start(self.binary, [first, second], *FLAGS, "--initial-cluster-state=existing")
        wait_for("the promotion", lambda: first.call("cluster/member/promote", member))
        second.wait_serving()
        if self.has_keyspaces:
            first.ctl("keyspace", "zone", "m1", "zone-a")
            first.ctl("keyspace", "place", "placed1", "--on=m2")
            first.ctl("keyspace", "place", "placed1", "--on=m1")
            first.ctl("keyspace", "drain", "m2")
        wait_for("the removal", lambda: first.call("cluster/member/remove", member))
        second.kill()
        first.wait_serving()

    def content(self, is_restored: bool = False) -> list[Json]:
        """Reads everything, or with `is_restored` everything that a restore keeps."""
        member = self.member
        steps: list[Json] = []
        ask = Session(member, steps)
        read_keyspace(ask, has_users=True)
        ask.login("root")
        if not is_restored:
            ask("maintenance/alarm", action="GET")
            ask("cluster/member/list")
        if self.has_keyspaces:
            for keyspace in member.call("keyspace/list", {}, token=ask.token)["keyspaces"]:
                name = keyspace["name"]
                if not is_restored:
                    ask("keyspace/list", name=name)
                elif keyspace.get("phase") in ("LOADING", "DELETED"):
                    continue
                inside = Session(member, steps, name)
                if "phase" in keyspace:
                    inside("kv/range", fails=True, key=b64("name"))
                else:
                    read_keyspace(inside, has_users=name.startswith(("team", "clone")))
        return steps

    def save(self, name: str, steps: list[Json]) -> None:
        lines = ",\n".join(json.dumps(step, separators=(",", ":")) for step in steps)
        (self.out / name).write_text(f"[\n{lines}\n]\n")

    def keep(self, name: str) -> None:
        # The WAL is preallocated: its zeros become holes, which tar leaves out.
        subprocess.run(["cp", "-r", "--sparse=always", self.member.data_dir, self.out / name], check=True)

    def back_up(self) -> None:
        """A continuous backup with a base and changes, and a snapshot of the same state."""
        root = "--user=root:root-password"
        command = [str(self.binary), "utl", "backup", "run", "backup", "--once", root]
        command.append(f"--endpoints={self.member.client_url}")
        subprocess.run(command, cwd=self.out, check=True)
        ask = Session(self.member, [])
        ask.login("root")
        ask("maintenance/alarm", action="DEACTIVATE", memberID=7, alarm="NOSPACE")
        ask.put("counter", "after the base")
        ask.put("2/leased/later", "after the base", lease=201)
        ask("kv/deleterange", False, **prefix("2/range/"))
        if self.backs_up_keyspaces:
            Session(self.member, [], "placed1").put("name", "after the base")
            # A keyspace that is still loading would make the snapshot incomplete.
            for n in (1, 2):
                ask("keyspace/delete", name=f"loading{n}", now=True)
        subprocess.run(command, cwd=self.out, check=True)
        self.member.ctl(root, "snapshot", "save", str(self.out / "snapshot.db"))
        self.save("restored.json", self.content(is_restored=True))

    def migrate(self) -> None:
        """A standby with migrations in four phases, and its source, which needs a password."""
        standby, source = self.member, self.second
        for member in (standby, source):
            shutil.rmtree(member.data_dir)
            member.start(self.binary, [member], *FLAGS)
            member.wait_serving()
        phases = {
            "following": [],
            "forwarding": [["forward"]],
            "stopped": [["stop"]],
            "primary": [["forward"], ["switch", "--ignore-other-clients"]],
        }
        for name in phases:
            for member in (standby, source):
                member.call("keyspace/create", {"name": name})
            write_keys(Session(source, [], name), 1)
        write_users(Session(source, []), 1)
        access = [f"--source-endpoints={source.client_url}", "--source-user=root:root-password"]
        for name, steps in phases.items():
            for step in [["start", *access, f"--source-keyspace={name}"], ["status", "--wait"], *steps]:
                standby.ctl(f"--keyspace={name}", "migrate", *step)
        for member, name in [(standby, "standby"), (source, "source")]:
            member.stop()
            subprocess.run(["cp", "-r", "--sparse=always", member.data_dir, self.out / name], check=True)

    def record(self, quick: bool) -> None:
        member = self.member
        self.out.mkdir()
        self.start()
        self.round(Session(member, []), 1)
        member.stop()

        self.start()
        ask = self.begin_round([])
        if not quick:
            time.sleep(LEASE_CHECKPOINT_SECONDS + 10)
        self.change_members()
        self.round(ask, 2)
        member.kill()
        self.keep("killed")

        self.start()
        self.save("content.json", self.content())
        member.stop()
        self.keep("stopped")

        self.start()
        workload: list[Json] = []
        self.round(self.begin_round(workload), 3)
        self.save("workload.json", workload)
        member.stop()

        if self.has_backups:
            shutil.rmtree(member.data_dir)
            shutil.copytree(self.out / "stopped", member.data_dir)
            self.start()
            self.back_up()
            member.stop()
        if self.has_migrations:
            self.migrate()


def main() -> None:
    commit, binary = sys.argv[1], Path(sys.argv[2]).resolve()
    archive = Path(__file__).resolve().parent.parent / "data" / f"{commit}.tar.gz"
    archive.parent.mkdir(exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="quorate-record-"))
    recorder = Recorder(commit, binary, directory)
    try:
        recorder.record(quick="--quick" in sys.argv)
    finally:
        recorder.member.kill()
        recorder.second.kill()
    anonymous = ["--owner=0", "--group=0", "--numeric-owner", "--mtime=@0", "--sort=name"]
    subprocess.run(["tar", "-cSf", archive, "-I", "gzip -9n", *anonymous, "-C", recorder.out, "."], check=True)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
