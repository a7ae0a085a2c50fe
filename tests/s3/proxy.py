"""An HTTP proxy in front of the S3 server that misbehaves on request.

    proxy.py LISTEN_PORT SERVER_PORT DIRECTORY

The file DIRECTORY/mode selects the fault. Each request is logged to DIRECTORY/requests.
Both ports are on 127.0.0.1.

    slow          bases are sent at 1 MB/s
    broken        the connection breaks after 2 MB of each answer with a base
    silent        answers with a base stop after 2 MB, and resumed ones send nothing
    no-deletes    deletes of objects are refused
    no-parts      the second part of a multipart upload is refused
    held-parts    the second part of a multipart upload is never answered
"""

import http.client
import http.server
import pathlib
import sys
import time
import urllib.parse

LISTEN_PORT, SERVER_PORT = int(sys.argv[1]), int(sys.argv[2])
DIRECTORY = pathlib.Path(sys.argv[3])
STEP_BYTES = 100_000
CUT_BYTES = 2_000_000
DENIED = b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"


def mode() -> str:
    return (DIRECTORY / "mode").read_text().strip()


class Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:
        pass

    def hold(self, fault: str) -> None:
        while mode() == fault:
            time.sleep(0.1)

    def relay(self) -> None:
        fault = mode()
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with (DIRECTORY / "requests").open("a") as log:
            print(self.command, self.path, self.headers.get("Range", ""), file=log)
        query = urllib.parse.parse_qs(urllib.parse.urlsplit(self.path).query, keep_blank_values=True)
        is_delete = "delete" in query or (self.command == "DELETE" and "uploadId" not in query)
        is_second_part = query.get("partNumber") == ["2"]
        if fault == "held-parts" and is_second_part:
            self.hold(fault)
            return
        if (fault == "no-deletes" and is_delete) or (fault == "no-parts" and is_second_part):
            self.send_response(403)
            self.send_header("Content-Length", str(len(DENIED)))
            self.end_headers()
            self.wfile.write(DENIED)
            return
        # The Host header is passed on unchanged, because it is signed.
        server = http.client.HTTPConnection("127.0.0.1", SERVER_PORT)
        server.request(self.command, self.path, body, dict(self.headers))
        answer = server.getresponse()
        self.send_response_only(answer.status)
        for name, value in answer.getheaders():
            if name.lower() not in ("connection", "transfer-encoding"):
                self.send_header(name, value)
        self.end_headers()
        is_base = self.command == "GET" and ".base.gz" in self.path
        sent = 0
        while chunk := answer.read(STEP_BYTES):
            if is_base and fault == "slow":
                time.sleep(0.1)
            if is_base and fault == "silent" and (sent >= CUT_BYTES or "Range" in self.headers):
                self.hold(fault)
                break
            if is_base and fault == "broken" and sent >= CUT_BYTES:
                break
            self.wfile.write(chunk)
            sent += len(chunk)
        server.close()

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay


http.server.ThreadingHTTPServer(("127.0.0.1", LISTEN_PORT), Handler).serve_forever()
