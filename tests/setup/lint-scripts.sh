#!/usr/bin/env bash
# Lints shell scripts with shellcheck and Python with ruff, and type-checks Python other than tests with mypy.
#   lint-scripts.sh DIRECTORY      ruff and mypy are installed there from PyPI on first use
set -euo pipefail

versions=(ruff==0.17.8 mypy==2.5.0)
# These files are exempt from linting and must stay unchanged.
exempt=(
    ':!benches/src/python/reader.py'
    ':!tests/tests/relay_clients/opencv.py'
    ':!tests/tests/relay_clients/pyav.py'
)

files() { git ls-files --cached --others --exclude-standard -- "$@"; }

mapfile -t shell < <(files '*.sh' .ci/run)
shellcheck "${shell[@]}"

mapfile -t python < <(files '*.py' "${exempt[@]}")
if [ ${#python[@]} -eq 0 ]; then
    exit 0
fi
venv="$1/lint-venv"
# The marker file is named after the versions, so changing a version triggers a reinstall.
installed="$venv/${versions[*]}"
if [ ! -e "$installed" ]; then
    python3 -m venv --clear "$venv"
    if ! "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile "${versions[@]}"; then
        tests/setup/notes.sh skipped "Python lint and type checks" "cannot install ruff and mypy from PyPI"
        exit 0
    fi
    touch "$installed"
fi
"$venv/bin/ruff" check --quiet --no-cache --line-length 120 "${python[@]}"
"$venv/bin/ruff" format --check --quiet --no-cache --line-length 120 "${python[@]}"

mapfile -t typed < <(files '*.py' "${exempt[@]}" ':!tests/*' ':!*/tests/*')
if [ ${#typed[@]} -gt 0 ]; then
    MYPYPATH=agent/ai-client/python/python "$venv/bin/mypy" --strict --ignore-missing-imports --no-error-summary --cache-dir "$venv/types" "${typed[@]}"
fi
