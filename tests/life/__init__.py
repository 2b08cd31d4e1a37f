"""The life test. Importing the modules below adds their steps to the catalogue."""

from tests.life import changes, events, maintenance, starts

__all__ = ["changes", "events", "maintenance", "starts"]
