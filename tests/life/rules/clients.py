"""Rules 6 and 7: checks the floating address, and the camera and the viewers that stay connected to it."""

from tests.lab.numbered import RATE


def check_address(site):
    if len(holders := site.holders()) != 1:
        yield f"{' and '.join(holders) + ' have' if holders else 'no reachable machine has'} the floating address"


def playing_check(site):
    """Returns a check for frames that are yet to be sent, so that a gap is counted in the step that caused it."""
    wanted = {stream: site.cameras[stream].current_number() + RATE for stream in site.viewers}
    complaint = "the viewer of {} at the floating address gets no video"
    return lambda _: [complaint.format(stream) for stream in wanted if site.viewers[stream].number < wanted[stream]]


def describe(harm):
    words = {"disconnections": "connections closed", "lost": "frames lost", "repeated": "frames repeated"}
    return [f"{text} at the floating address: {harm[kind]}" for kind, text in words.items() if harm[kind]]
