"""A light HLS viewer of the cameras in `numbered.py`."""

import http.client
import re
import threading
import urllib.request
from urllib.parse import urljoin


class Player:
    """Follows a playlist and fetches its newest segment. After an error, it reopens the stream."""

    def __init__(self, case, url):
        self.url, self.stopped = url, threading.Event()
        self.disconnections = self.segments = 0
        threading.Thread(target=self.run, daemon=True).start()
        case.addCleanup(self.stopped.set)

    def run(self):
        while not self.stopped.wait(0.5):
            before = self.segments
            handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
            self.session = urllib.request.build_opener(*handlers)
            try:
                playlist = self.last_entry(self.url)
                while not self.stopped.wait(2):
                    with self.session.open(self.last_entry(playlist), timeout=30) as segment:
                        self.segments += bool(segment.read())
            except (OSError, http.client.HTTPException):
                self.disconnections += self.segments > before

    def last_entry(self, url):
        with self.session.open(url, timeout=30) as response:
            return urljoin(response.url, re.findall(r"^[^#\s]\S*", response.read().decode(), re.MULTILINE)[-1])
