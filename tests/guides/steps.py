"""The syntax of the comments that mark a guide's commands. run.py describes them."""

import re

STEP = re.compile(
    r"^(?P<indent> *)<!-- (?P<verb>run|start|save|output|check|screenshot)"
    r"(?: on (?P<machines>[\w -]+?))?(?:(?: as|:) (?P<argument>.+))? -->$"
    r"(?:\n *```\w*\n(?P<block>(?:.*\n)*?) *```$)?",
    re.MULTILINE,
)
