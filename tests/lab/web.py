"""A small HTTP client that ignores proxy settings."""

import base64
import json
import urllib.error
import urllib.request


def request(url, method="GET", body=None, login=None, headers=None):
    """Returns the status, which is 0 without a connection, and the body."""
    headers = {"Content-Type": "application/json", **(headers or {})}
    if login:
        headers["Authorization"] = "Basic " + base64.b64encode(login.encode()).decode()
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        response = opener.open(urllib.request.Request(url, data, headers, method=method), timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    except OSError as error:
        return 0, str(error)
    with response:
        content = response.read()
        return response.status, json.loads(content) if content.startswith((b"{", b"[")) else content
