"""A minimal mock of the AWS metadata service and CloudWatch Logs for `mtxfleet send-logs`, on loopback.

Usage: cloudwatch.py URL SENT. It writes its address to the file URL, and appends request bodies to the file SENT.
"""

import json
import socketserver
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path

CREDENTIALS = {"AccessKeyId": "a", "SecretAccessKey": "b", "Token": "c", "Expiration": "2100-01-01T00:00:00Z"}
TEXTS = {
    "/": "{}",
    "/latest/api/token": "token",
    "/latest/meta-data/instance-id": "i-1",
    "/latest/meta-data/local-ipv4": "127.0.0.1",
    "/latest/meta-data/placement/region": "eu-central-1",
    "/latest/meta-data/placement/availability-zone": "eu-central-1a",
    "/latest/meta-data/iam/security-credentials/": "node",
    "/latest/meta-data/iam/security-credentials/node": json.dumps(CREDENTIALS),
}


class Handler(BaseHTTPRequestHandler):
    """Handles one request."""

    def answer(self) -> None:
        """Records the body and responds. It logs nothing, because log lines would be sent back here."""
        with Path(sys.argv[2]).open("ab") as sent:
            sent.write(self.rfile.read(int(self.headers.get("Content-Length", 0))) + b"\n")
        text = TEXTS.get(self.path, "")
        self.send_response_only(200 if text else 404)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    do_GET = do_PUT = do_POST = answer


if __name__ == "__main__":
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        Path(sys.argv[1]).write_text(f"http://127.0.0.1:{server.server_address[1]}\n")
        server.serve_forever()
