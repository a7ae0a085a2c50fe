"""Prints the HTTP routes and metrics that a release serves.

    endpoints.py BINARY SOURCE_DIRECTORY

The scenario must match `metrics_are_still_exported` in tests/it/compat/interfaces.rs.
"""

import re
import sys
import tempfile
from pathlib import Path

from servers import Member, b64, wait_for


def routes(member: Member, source: Path) -> set[str]:
    """Takes candidates from the source, and keeps those that the server knows."""
    api = source / "src/api"

    def read(*names: str) -> str:
        """Reads a file under whichever of its names the release uses."""
        return next(api / it for it in names if (api / it).exists()).read_text()

    # Older releases list the paths in the gateway, and newer ones in the table of RPCs.
    tails = re.findall(r'\("([a-z/-]+)", "/', read("gateway/paths.rs", "gateway/routes.rs"))
    if not tails:
        lists = re.findall(r"\.json\(&\[(.*?)\]\)", read("rpc_table.rs"), re.DOTALL)
        tails = re.findall(r'"([a-z/-]+)"', " ".join(lists))
    candidates = [("POST", f"/{version}/{tail}") for version in ("v3", "v3beta") for tail in tails]
    pages = ["version", "health", "metrics", "debug/vars", "console", "livez", "readyz"]
    checks = set(re.findall(r'"([a-z_]+)"', read("checks.rs", "monitoring/health_checks.rs", "health_checks.rs")))
    pages += [f"{probe}/{check}" for probe in ("livez", "readyz") for check in checks]
    candidates += [("GET", f"/{page}") for page in pages]
    # A malformed body is refused before the RPC is called, so nothing changes or blocks.
    known = (it for it in candidates if member.http(*it, "]" if it[0] == "POST" else "")[0] != 404)
    return {f"route {method} {path}" for method, path in known}


def metrics(member: Member) -> set[str]:
    lines = set()
    for line in member.http("GET", "/metrics")[1].splitlines():
        if line.startswith("# TYPE "):
            lines.add("metric " + line.removeprefix("# TYPE "))
        elif labelled := re.match(r"(\w+)\{(.*)\}", line):
            labels = set(re.findall(r'(\w+)="', labelled[2])) - {"le"}
            lines |= {f"label {labelled[1]} {label}" for label in labels}
    return lines


def main() -> None:
    binary, source = Path(sys.argv[1]), Path(sys.argv[2])
    has_keyspaces = (source / "proto/keyspaces.proto").exists()
    with tempfile.TemporaryDirectory() as directory:
        members = [Member(f"m{n}", f"127.3.90.{n}", Path(directory)) for n in (1, 2)]
        try:
            for member in members:
                member.start(binary, members, *(["--metrics=extensive"] if has_keyspaces else []))
            for member in members:
                member.wait_serving()
            first, put = members[0], {"key": b64("k")}
            first.call("kv/put", put)
            if has_keyspaces:
                first.call("keyspace/create", {"name": "team", "copies": 2})
                wait_for("a put", lambda: first.call("kv/put", put, "team"))
            lines = routes(first, source).union(*map(metrics, members))
        finally:
            for member in members:
                member.kill()
    # Variables that are read by name, not through an option.
    for path in source.glob("cli/src/**/*.rs"):
        lines |= {f"named-variable {name}" for name in re.findall(r'"(ETCDCTL_WATCH_\w+)"', path.read_text())}
    print("\n".join(sorted(lines)))


if __name__ == "__main__":
    main()
