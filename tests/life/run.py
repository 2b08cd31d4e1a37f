"""Performs the steps of one run, and checks the rules after each."""

import random
import re
import subprocess
import time

from tests.life.model import ISOLATED, OFF
from tests.life.rules import access, clients, health, recordings, settings
from tests.life.site import Violation
from tests.life.steps import DISRUPTIVE, KINDS, LOCAL, PLANNED

# The seconds that the fleet has to settle. An archive outage is reported after a segment and another 30 seconds.
SETTLE_TIMEOUT, HEALTH_TIMEOUT = 45, 100
# A machine that was shut down has three minutes to reboot. It is reported sooner only for unarchived recordings.
REBOOT_TIMEOUT = 180 + SETTLE_TIMEOUT


class Run:
    def __init__(self, site, ignored):
        self.site, self.model, self.ignored = site, site.model, ignored

    def perform(self, words):
        site, kind = self.site, KINDS[words[0]]
        is_hit = kind.impact == DISRUPTIVE or (kind.impact == LOCAL and words[1] in site.holders())
        is_about_holder = bool(set(words[1:2]) & set(site.holders()))
        harm_before = None if is_hit else site.harm()

        try:
            kind.perform(site, *words[1:])
        except (AssertionError, TimeoutError, subprocess.TimeoutExpired) as error:
            raise Violation(6, str(error)) from error
        site.settle()
        self.require(7, clients.check_address)
        if is_hit:
            site.connect_clients()

        client_rule = 6 if kind.impact == PLANNED else 7
        if stuck := self.poll(clients.playing_check(site)):
            self.report(client_rule, stuck)
            site.connect_clients()
        self.check_state(words)
        harm_before_advice = site.harm()
        was_forced = self.follow_advice(words)

        if not is_hit:
            harm = (harm_before_advice if was_forced else site.harm()) - harm_before
            if kind.impact == PLANNED:
                self.report(6, clients.describe(harm))
            if harm["disconnections"] and not is_about_holder:
                self.report(7, clients.describe(harm))
        self.note_version()

    def check_state(self, words):
        self.require(3, settings.check)
        self.require(2, self.access_check(words))
        self.require(4, health.check, HEALTH_TIMEOUT if words[0] == "cut-power" else self.health_timeout())
        self.require(1, recordings.note_live)
        self.require(1, recordings.check)

    def health_timeout(self):
        model = self.model
        only_copies = set() if model.has_archive else {name for each in model.recordings for name in each.disks}
        return REBOOT_TIMEOUT if set(model.having(OFF)) - only_copies else HEALTH_TIMEOUT

    def access_check(self, words):
        """A repeated check makes the same attempts, so that an open port cannot pass by not being drawn again."""
        return lambda site: access.check(site, random.Random(str(words)))

    def follow_advice(self, words):
        """Returns whether the advised command needed --force, which may disconnect clients."""
        site, checks = self.site, (clients.check_address, settings.check, self.access_check(words), recordings.check)
        # An operator would not act on a warning that clears within seconds.
        if 5 in self.ignored or not (found := self.poll(health.advice, 15)):
            return False

        def complaints():
            return {complaint for check in checks for complaint in check(site)}

        # The advice is not to blame for what an ignored rule would already have found.
        (problem, arguments), known = found[0], complaints()
        site.say(f"following the advice for {problem}")
        try:
            site.command(self.model.serving()[0], *arguments)
        except Violation as refusal:
            raise Violation(5, str(refusal)) from refusal
        forgotten = arguments[1] if arguments[0] == "forget" else None
        if forgotten:
            self.model.forget(forgotten)
        if was_forced := "--force" in arguments:
            site.connect_clients()
        self.require(5, lambda _: health.check_cleared(site, problem, forgotten))
        self.require(5, lambda _: sorted(complaints() - known))
        return was_forced

    def note_version(self):
        model = self.model
        if not model.having(ISOLATED) and [model.settings] != [each for _, each in model.versions[-1:]]:
            shown = self.site.ask(model.serving()[0], "settings", "show").stdout
            model.versions.append((re.search(r"version: (\S+)", shown)[1], model.settings))

    def poll(self, check, within=SETTLE_TIMEOUT):
        """Returns the complaints that remain after the fleet has had its time."""
        deadline = time.monotonic() + within
        while True:
            # A check can outlast the deadline, and its complaints may then date from its first second.
            is_final = time.monotonic() >= deadline
            complaints = list(check(self.site))
            if is_final or not complaints:
                return complaints
            time.sleep(0.5)

    def require(self, rule, check, within=SETTLE_TIMEOUT):
        if rule not in self.ignored:
            began = time.monotonic()
            self.report(rule, self.poll(check, within))
            if (seconds := time.monotonic() - began) > 15:
                self.site.say(f"rule {rule} held after {seconds:.0f} s")

    def report(self, rule, complaints):
        if complaints and rule not in self.ignored:
            raise Violation(rule, *complaints[:10])
