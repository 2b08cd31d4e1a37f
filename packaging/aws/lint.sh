#!/usr/bin/env bash
# Lints the CloudFormation template with cfn-lint. That is too slow for `make lint`, which only checks the template's text
# (tests/packaging/template_test.py).
# Usage: lint.sh DIRECTORY    (cfn-lint is installed there from PyPI on first use)
set -euo pipefail

version=1.64.0

venv="$1/cfn-lint-$version"
if [ ! -e "$venv/installed" ]; then
    python3 -m venv --clear "$venv"
    if ! "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile "cfn-lint==$version"; then
        "$(dirname "$0")/../../tests/setup/notes.sh" skipped "the AWS template" "cannot install cfn-lint from PyPI"
        exit 0
    fi
    touch "$venv/installed"
fi
"$venv/bin/cfn-lint" "$(dirname "$0")/fleet.yaml"
