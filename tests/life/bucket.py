"""The part of S3 that the archive uses, with a switch for outages."""

import contextlib
import http.server
import re
from urllib.parse import parse_qsl, unquote, urlsplit

# An agent under test contacts no archive outside its machine, so each machine has the bucket at a loopback port.
PORT = 9000
URL = f"http://127.0.0.1:{PORT}/bucket"


def handler(is_down):
    objects = {}

    class Handler(http.server.BaseHTTPRequestHandler):
        def respond(self):
            content = self.rfile.read(int(self.headers["Content-Length"] or 0))
            status, body = (503, b"<Error><Code>SlowDown</Code></Error>") if is_down() else self.perform(content)
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("ETag", '"x"')
            # A step may have killed the agent.
            with contextlib.suppress(ConnectionError):
                self.end_headers()
                self.wfile.write(body)

        def perform(self, content):
            url = urlsplit(self.path)
            key, query = unquote(url.path).removeprefix("/bucket/"), dict(parse_qsl(url.query))
            if self.command == "PUT":
                objects[key] = content
                return 200, b""
            if "list-type" in query:
                return 200, listing(query.get("prefix", ""), query.get("start-after", "")).encode()
            if key not in objects:
                return 404, b"<Error><Code>NoSuchKey</Code></Error>"
            if part := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers["Range"] or ""):
                return 206, objects[key][int(part[1]) : int(part[2]) + 1]
            return 200, objects[key]

        def log_message(self, *_):
            pass

        do_GET = do_PUT = respond

    def listing(prefix, after):
        keys = [key for key in sorted(objects) if key.startswith(prefix) and key > after]
        items = "".join(f"<Contents><Key>{key}</Key><Size>{len(objects[key])}</Size></Contents>" for key in keys)
        return f"<ListBucketResult>{items}</ListBucketResult>"

    return Handler
