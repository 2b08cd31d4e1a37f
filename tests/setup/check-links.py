#!/usr/bin/env python3
"""Checks that every Markdown link, and every mention of a file in docs/, points to an existing file and heading."""

import re
import subprocess
import sys
from functools import cache
from pathlib import Path

LINK = re.compile(r"\]\(([^)\s]+)\)")
PAGE = re.compile(r"\bdocs/[\w./-]+\.(?:md|toml|yml|json|acl|svg)\b")


def tracked(*patterns: str) -> list[Path]:
    """Returns the project's files that match the patterns, including uncommitted files."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns]
    names = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    return [Path(name) for name in names if Path(name).is_file()]


@cache
def prose(page: Path) -> list[str]:
    """Returns the lines outside fenced code blocks."""
    lines, fenced = [], False
    for line in page.read_text().splitlines():
        if line.lstrip().startswith("```"):
            fenced = not fenced
        elif not fenced:
            lines.append(line)
    return lines


@cache
def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for the page's headings."""
    headings = (line.lstrip("#").strip().lower() for line in prose(page) if re.match(r"#{1,6} ", line))
    found: set[str] = set()
    for heading in headings:
        text = LINK.sub("]", heading)
        base = anchor = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
        count = 0
        while anchor in found:
            count += 1
            anchor = f"{base}-{count}"
        found.add(anchor)
    return found


def broken(page: Path, link: str) -> str | None:
    """Returns why the link is broken, or None if it is valid."""
    if "://" in link or link.startswith("mailto:"):
        return None
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    if not target.exists():
        return "no such file"
    if anchor and target.suffix == ".md" and anchor not in anchors(target):
        return "no such heading"
    return None


def main() -> None:
    faults = [
        f"{page}: {link}: {fault}"
        for page in tracked("*.md")
        for line in prose(page)
        for link in LINK.findall(line)
        if (fault := broken(page, link))
    ]
    for file in tracked("*.rs", "*.sh", "*.py", "*.toml", "*.hcl", "*.yml", "*.yaml", "*.md", "Makefile"):
        names = set(PAGE.findall(file.read_text(errors="replace")))
        faults += [f"{file}: {name}: no such file" for name in sorted(names) if not Path(name).exists()]
    if faults:
        sys.exit("\n".join(faults))


if __name__ == "__main__":
    main()
