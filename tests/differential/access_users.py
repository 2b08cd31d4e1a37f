"""Generates the same users for a fleet and for a plain MediaMTX, and right and wrong credentials for them."""

import base64
import hashlib
import json
import random
from pathlib import Path

from tests.differential import access_cases
from tests.differential.access_cases import Login


class Users:
    def __init__(self, rng: random.Random, _directory: Path) -> None:
        self.rng = rng
        self.permissions = {f"user{number}": access_cases.permissions(rng) for number in range(12)}
        self.permissions["admin"] = [{"action": action, "path": ""} for action in ("read", "publish")]
        self.passwords = {user: rng.randbytes(8).hex() for user in self.permissions}
        self.admin = Login("admin", "admin", self.passwords["admin"])

        plain, fleet = [], []
        for user, permissions in self.permissions.items():
            hashed = "sha256:" + base64.b64encode(hashlib.sha256(self.passwords[user].encode()).digest()).decode()
            watch, publish = (
                json.dumps([each["path"] or "*" for each in permissions if each["action"] == action])
                for action in ("read", "publish")
            )
            plain.append({"user": user, "pass": hashed, "permissions": permissions})
            fleet.append(f'{{name = "{user}", password = "{hashed}", watch = {watch}, publish = {publish}}}')
        self.plain_settings = {"authInternalUsers": plain}
        self.fleet_settings = [f"access.user=[{', '.join(fleet)}]"]

    def generate(self, _number: int) -> Login:
        user, other = self.rng.sample(list(self.passwords), 2)
        if self.rng.random() < 0.85:
            return Login(str(self.permissions[user]), user, self.passwords[user])
        return self.rng.choice(
            [
                Login("another user's password", user, self.passwords[other]),
                Login("an empty password", user, ""),
                Login("an unknown user", user.upper(), self.passwords[user]),
                Login("no credentials", None, ""),
            ]
        )
