"""A rolling upgrade, rollback, upgrade and finalization of three members under writes.

    upgrade.py OLD_BINARY NEW_BINARY

run.sh builds the binaries. After a failure the logs and data directories are kept.
"""

import hashlib
import itertools
import json
import re
import shutil
import sys
import tempfile
import threading
import time
from functools import partial
from pathlib import Path

from servers import Json, Member, RequestError, b64, prefix, unb64, wait_for

OLD_VERSION, NEW_VERSION = 5, 6
# A short log, so that a member that misses a few hundred writes needs a Raft snapshot.
FLAGS = ["--snapshot-count=50", "--snapshot-catchup-entries=10"]
WRITES_TO_TRIM = 300
LEASE = 4242


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


class Writer(threading.Thread):
    """Puts new keys through all members in turn, and remembers what was acknowledged."""

    def __init__(self, members: list[Member], keyspace: str) -> None:
        super().__init__(daemon=True)
        self.members, self.keyspace = members, keyspace
        # The value and the revision of each key.
        self.acknowledged: dict[str, tuple[str, str]] = {}
        self.unacknowledged = 0
        self.start()

    def run(self) -> None:
        for number, member in enumerate(itertools.cycle(self.members)):
            time.sleep(0.01 if self.keyspace in ("", "everywhere") else 0.1)
            if member.process is None:
                continue
            key, value = f"key/{number:07}", f"{self.keyspace} {number} " * (number % 7) ** 3
            try:
                response = member.call("kv/put", {"key": b64(key), "value": b64(value)}, self.keyspace)
                self.acknowledged[key] = (value, response["header"]["revision"])
            except RequestError:
                self.unacknowledged += 1


class Cluster:
    def __init__(self, old: Path, new: Path, directory: Path) -> None:
        self.old, self.new = old, new
        self.members = [Member(f"m{n}", f"127.3.91.{n}", directory) for n in (1, 2, 3)]
        self.joiner = Member("m4", "127.3.91.4", directory)
        self.writers: dict[str, Writer] = {}
        self.ids: dict[str, str] = {}

    def release(self, member: Member) -> str:
        return "old" if member.binary == self.old else "new"

    def bootstrap(self) -> None:
        for member in self.members:
            member.start(self.old, self.members, *FLAGS)
        for member in self.members:
            member.wait_serving()
            self.ids[member.name] = member.call("maintenance/status", {})["header"]["member_id"]
        self.expect_version(OLD_VERSION)
        first = self.members[0]
        first.call("lease/grant", {"ID": LEASE, "TTL": 3600})
        first.call("kv/put", {"key": b64("leased"), "lease": LEASE})
        self.writers[""] = Writer(self.members, "")
        self.create(first, "everywhere", copies=0)
        self.create(first, "placed", copies=2)

    def create(self, through: Member, keyspace: str, copies: int) -> None:
        wait_for(f"keyspace {keyspace}", lambda: through.call("keyspace/create", {"name": keyspace, "copies": copies}))
        self.writers[keyspace] = Writer(self.members, keyspace)
        self.wait_writes([keyspace], 3)

    def wait_writes(self, keyspaces: list[str], count: int) -> None:
        def reached(keyspace: str, target: int) -> bool:
            return len(self.writers[keyspace].acknowledged) >= target

        targets = {it: len(self.writers[it].acknowledged) + count for it in keyspaces}
        for keyspace, target in targets.items():
            wait_for(f"writes to {keyspace or 'default'}", partial(reached, keyspace, target))

    def start(self, member: Member, binary: Path) -> None:
        member.start(binary, self.members, *FLAGS)
        member.wait_serving()
        self.wait_writes(list(self.writers), 3)
        say("releases: " + " ".join(f"{it.name}={self.release(it)}" for it in self.members))

    def swap(self, member: Member, binary: Path, crash: bool = False) -> None:
        say(f"{member.name}: " + ("kill -9" if crash else "graceful stop"))
        if crash:
            member.kill()
        else:
            member.stop()
        self.start(member, binary)

    def catch_up_by_snapshot(self, member: Member, binary: Path) -> None:
        """Restarts `member` after the others, which must run the other binary, have trimmed their logs."""
        senders = {f"{int(self.ids[it.name]):x}": it for it in self.members if it is not member}
        assert all(it.binary != binary for it in senders.values())
        member.stop()
        self.wait_writes(["", "everywhere"], WRITES_TO_TRIM)
        logged = member.log.stat().st_size
        self.start(member, binary)

        def received() -> list[Json] | None:
            lines = member.log.read_bytes()[logged:].split(b"\n")[:-1]
            events = [json.loads(it) for it in lines if b"received and saved database snapshot" in it]
            # The default keyspace is not named in the log.
            return events if {False, True} <= {"keyspace" in it for it in events} else None

        for event in wait_for(f"{member.name} to log Raft snapshots of two keyspaces", received):
            sender = senders[event["remote-snapshot-sender-id"]]
            say(
                f"Raft snapshot of keyspace {event.get('keyspace', 'default')}: "
                f"{sender.name} ({self.release(sender)}) -> {member.name} ({self.release(member)})"
            )

    def use_mixed(self, name: str) -> None:
        """Lets each release lead, create a keyspace and receive a keyspace from the other one."""
        by_release = {self.release(it): it for it in self.members}
        for release, other in [("old", "new"), ("new", "old")]:
            member, source = by_release[release], by_release[other]
            wait_for(f"{member.name} to lead", partial(self.make_leader, member))
            keyspace = f"{name}-{release}"
            self.create(member, keyspace, copies=1)
            self.place(member, keyspace, [source])
            self.place(member, keyspace, [member])
            self.place(source, "placed", [it for it in self.members if it is not source])
            say(f"{member.name} ({release}) led, created {keyspace} and received it from {source.name} ({other})")

    def make_leader(self, member: Member) -> bool:
        leader = member.call("maintenance/status", {}).get("leader")
        for other in self.members:
            if self.ids[other.name] == leader and other is not member:
                other.call("maintenance/transfer-leadership", {"targetID": self.ids[member.name]})
        return leader == self.ids[member.name]

    def place(self, through: Member, keyspace: str, hosts: list[Member]) -> None:
        on = "--members=" + ",".join(it.name for it in hosts)
        wait_for(f"{keyspace} to move", lambda: (through.ctl("keyspace", "place", keyspace, on),))
        placement = through.call("keyspace/list", {"name": keyspace})["keyspaces"][0]["placement"]
        assert set(placement["homes"]) == {self.ids[it.name] for it in hosts}, placement
        self.wait_writes([keyspace], 3)

    def verify(self, when: str) -> None:
        """Every member has every acknowledged write, and all have the same hash of the history."""
        for keyspace, writer in self.writers.items():
            expected = writer.acknowledged.copy()
            revision = max(int(it) for _, it in expected.values())
            hashes = set()
            for member in self.members:
                where = f"{member.name}, keyspace {keyspace or 'default'}"
                kvs = wait_for(where, partial(member.call, "kv/range", prefix("key/"), keyspace)).get("kvs", [])
                found = {unb64(it["key"]): (unb64(it.get("value", "")), it["mod_revision"]) for it in kvs}
                lost = [key for key, write in expected.items() if found.get(key) != write]
                assert not lost, f"{where}: {len(lost)} acknowledged writes are lost, first {lost[0]}"
                hashkv = partial(member.call, "maintenance/hashkv", {"revision": revision}, keyspace)
                hashes.add(wait_for(where, hashkv)["hash"])
                alarms = wait_for(where, partial(member.call, "maintenance/alarm", {"action": "GET"}, keyspace))
                assert "alarms" not in alarms, f"{where}: {alarms}"
            assert len(hashes) == 1, f"keyspace {keyspace or 'default'} has the hashes {hashes}"
        for member in self.members:
            lease = wait_for("the lease", partial(member.call, "lease/timetolive", {"ID": LEASE, "keys": True}))
            assert lease.get("keys") == [b64("leased")], lease
        count = sum(len(it.acknowledged) for it in self.writers.values())
        say(f"ok {when}: {count} acknowledged writes in {len(self.writers)} keyspaces, equal hashes, no alarms")

    def expect_version(self, version: int) -> None:
        def has_it(member: Member) -> bool:
            return int(json.loads(member.ctl("upgrade", "status", "-w", "json"))["cluster_version"]) == version

        for member in self.members:
            wait_for(f"cluster version {version} on {member.name}", partial(has_it, member))
        say(f"cluster version {version}")

    def expect_finalize_refused(self, through: Member) -> None:
        try:
            through.ctl("upgrade", "finalize")
        except RequestError as error:
            old = [it.name for it in self.members if it.binary == self.old]
            assert all(name in str(error) for name in old), f"the refusal does not name {old}: {error}"
            say(str(error).strip())
        else:
            raise AssertionError("the upgrade was finalized while members run the old release")

    def expect_rollback_refused(self, member: Member) -> None:
        def contents() -> dict[Path, str]:
            files = (it for it in member.data_dir.rglob("*") if it.is_file())
            return {it: hashlib.sha256(it.read_bytes()).hexdigest() for it in files}

        member.stop()
        before = contents()
        member.start(self.old, self.members, *FLAGS)
        assert member.wait_exit() != 0, "the old binary did not fail on a finalized directory"
        refusal = member.log.read_text().splitlines()[-1]
        assert "format" in refusal, refusal
        assert contents() == before, "the old binary changed the directory that it refused"
        say(f"the old binary refuses the directory and leaves it unchanged: {refusal}")
        self.start(member, self.new)

    def expect_old_joiner_refused(self) -> None:
        first, joiner = self.members[0], self.joiner
        request = {"peerURLs": [joiner.peer_url], "isLearner": True}
        added = wait_for("a new member", lambda: first.call("cluster/member/add", request))
        joiner.start(self.old, [*self.members, joiner], "--initial-cluster-state=existing")
        assert joiner.wait_exit() != 0, "the old member did not fail to join"
        refusal = joiner.log.read_text().splitlines()[-1]
        assert re.search(rf"version is {NEW_VERSION}\b.*versions 1 to {OLD_VERSION}\b", refusal), refusal
        say(f"an old member that joins is told both versions: {refusal}")
        wait_for("its removal", lambda: first.call("cluster/member/remove", {"ID": added["member"]["ID"]}))


def run(cluster: Cluster) -> None:
    old, new = cluster.old, cluster.new
    m1, m2, m3 = cluster.members
    cluster.bootstrap()
    cluster.verify("before the upgrade")

    say("== upgrade")
    cluster.catch_up_by_snapshot(m1, new)
    cluster.use_mixed("upgrade")
    cluster.expect_finalize_refused(m1)
    cluster.swap(m2, new, crash=True)
    cluster.catch_up_by_snapshot(m3, old)
    cluster.verify("with mixed releases")
    cluster.swap(m3, new)
    cluster.expect_version(OLD_VERSION)
    cluster.create(m2, "all-new", copies=2)
    cluster.verify("after the upgrade")

    say("== rollback")
    cluster.swap(m1, old)
    cluster.use_mixed("rollback")
    cluster.swap(m2, old, crash=True)
    cluster.swap(m3, old)
    cluster.verify("after the rollback")

    say("== second upgrade")
    cluster.swap(m3, new)
    cluster.swap(m1, new, crash=True)
    cluster.swap(m2, new)
    cluster.expect_version(OLD_VERSION)

    say("== finalize")
    wait_for("finalization", lambda: m2.ctl("upgrade", "finalize"))
    cluster.expect_version(NEW_VERSION)
    cluster.expect_rollback_refused(m3)
    cluster.expect_old_joiner_refused()
    cluster.verify("after finalization")
    failed = sum(it.unacknowledged for it in cluster.writers.values())
    say(f"PASSED ({failed} further puts failed or timed out, and were not acknowledged)")


def main() -> None:
    old, new = (Path(it).resolve() for it in sys.argv[1:3])
    directory = Path(tempfile.mkdtemp(prefix="quorate-upgrade-"))
    cluster = Cluster(old, new, directory)
    try:
        run(cluster)
    except BaseException:
        say(f"FAILED; logs and data are in {directory}")
        raise
    finally:
        for member in [*cluster.members, cluster.joiner]:
            member.kill()
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
