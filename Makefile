# Everything one does with this project. Options for the demo: make demo DEMO_ARGS="--quick --json out.json"

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.DEFAULT_GOAL := help

CARGO ?= cargo
DEMO_ARGS ?=
BENCH_ARGS ?=
SOAK_ARGS ?=
FUZZ_ARGS ?=
FUZZ_SECONDS ?= 600
# What Cargo runs has it from .cargo/config.toml: nothing here asks a cloud who this machine is.
export MTXFLEET_ASKS_THIS_MACHINE_ONLY = true
export AWS_EC2_METADATA_DISABLED = true
TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)

.PHONY: help
help: ## Say what there is
	@echo "mtxfleet: make WHAT, where WHAT is one of"
	grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | sort | awk -F '\t' '{ printf "  %-12s %s\n", $$1, $$2 }'

.PHONY: setup
setup: ## Install the Debian packages that demo and tests need, if missing
	@tests/setup/install-missing.sh

.PHONY: build
build: ## Build the agent, the stand-in and the demo
	@$(CARGO) build --locked --no-default-features -p mtxfleet -p mtxfleet-tests --bins

.PHONY: demo
demo: setup build ## A fleet on this machine: a drain, then a day in three minutes
	@$(TARGET)/debug/mtxfleet-demo $(DEMO_ARGS)

# Clippy compiles for these, and checks the crates of the workspace as it does: all is compiled once, linted and tested.
lint test soak: export RUSTC_WORKSPACE_WRAPPER = clippy-driver
lint test soak: export CLIPPY_ARGS = -Dwarnings
# What the lints skip stands in the tests' final list, too.
lint test soak: export MTXFLEET_TEST_NOTES = $(abspath $(TARGET))/notes

.PHONY: lint
lint: ## Formatting and lints; builds what the tests run
	@mkdir -p "$(TARGET)" && : >"$$MTXFLEET_TEST_NOTES"
	$(CARGO) fmt --all --check
	# What installs and asks waits for others, and the build never does. It ends with what fails beside it.
	$(CARGO) build --locked --workspace --lib --bins --tests --examples &
	built=$$!
	trap 'kill $$built 2>/dev/null || true' EXIT
	tests/setup/install-missing.sh shellcheck python3-venv $(TESTS_NEED)
	tests/setup/lint-scripts.sh "$(TARGET)"
	tests/setup/check-links.py
	packaging/check.sh
	wait $$built

.PHONY: test
test: TESTS_NEED = chromium chromium-driver:chromedriver nodejs:node
test: lint ## What must hold before a merge, in 15 minutes on two cores
	@# A merge is no place for a seed that nobody has tried, nor for many cases: `make soak` is.
	export PROPTEST_RNG_SEED="$${PROPTEST_RNG_SEED:-1}" PROPTEST_CASES="$${PROPTEST_CASES:-16}"
	export MTXFLEET_DETECTOR_NODE_SECONDS="$${MTXFLEET_DETECTOR_NODE_SECONDS:-1000}"
	tests/setup/run-tests.sh "$(TARGET)/debug" merge

.PHONY: reference
reference: ## Write the pages of the manual that are made from the types
	@MTXFLEET_WRITE_REFERENCE=1 $(CARGO) test --locked --quiet -p mtxfleet --lib reference::

.PHONY: soak
soak: TESTS_NEED = chromium chromium-driver:chromedriver gstreamer1.0-tools:gst-launch-1.0 gstreamer1.0-plugins-good prometheus npm
soak: lint ## The same with fresh seeds and many cases, and all that a fleet can meet (long)
	@tests/setup/soak.sh "$(TARGET)/debug" $(SOAK_ARGS)

.PHONY: fuzz
fuzz: ## Parsers fed with invented bytes, ten minutes each: before a release (long)
	@tests/setup/install-missing.sh g++
	tests/setup/fuzz.sh "$(FUZZ_SECONDS)" $(FUZZ_ARGS)

.PHONY: release-test
release-test: setup deb wheel ## Documentation, dependencies, the wheel, the package's program, and as root image-test (long)
	@RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" $(CARGO) doc --locked --workspace --no-deps --document-private-items --quiet
	RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings $(CARGO) test --locked --workspace --doc
	tests/setup/cargo-deny.sh
	packaging/aws/lint.sh "$(TARGET)"
	export MTXFLEET_WHEEL="$$(ls "$(abspath $(TARGET))"/wheel/*.whl)" MTXFLEET_BIN="$(abspath $(TARGET))/dist/mtxfleet"
	$(MAKE) --no-print-directory soak SOAK_ARGS="release:: every_merge::"
	if [ "$$(id -u)" -eq 0 ]; then
		$(MAKE) --no-print-directory image-test
	else
		echo "  skipped: package and image: only root starts their machines, by make image-test"
	fi

.PHONY: wheel
wheel: ## Build the Python wheel, optimised, into target/wheel
	@tests/setup/install-missing.sh python3-venv
	tests/setup/wheel.sh "$(abspath $(TARGET))/wheel" --release

.PHONY: deb
deb: ## Build the Debian package into target/package
	@$(CARGO) fetch --locked --quiet
	# The program is to name no folder of this machine. Only this profile is built so, and the others keep what they have built.
	remap=$$(printf "'--remap-path-prefix=%s='," "$${CARGO_HOME:-$$HOME/.cargo}"/registry/src/*/)
	$(CARGO) build --locked --profile dist -p mtxfleet --config "build.rustflags=[$$remap]"
	packaging/deb.sh "$(TARGET)/dist/mtxfleet" "$(TARGET)/package"

.PHONY: image-test
image-test: deb build ## Package and image on machines that boot, as root (long)
	@tests/setup/install-missing.sh systemd-container:systemd-nspawn mmdebstrap iproute2:ip curl packer lintian python3-venv \
		qemu-system-x86:qemu-system-x86_64 qemu-utils:qemu-img openssh-client:ssh-keygen podman crun
	packaging/image-test.sh "$(TARGET)"

.PHONY: bench
bench: ## Every figure with its peer, into target/bench.json (long)
	@tests/setup/install-missing.sh prometheus-node-exporter python3-venv
	$(CARGO) build --locked --release -p mtxfleet -p mtxfleet-tests -p mtxfleet-benches --bins
	if wheel="$$(tests/setup/wheel.sh "$(abspath $(TARGET))/wheel" --release)"; then
		export MTXFLEET_WHEEL="$$wheel"
	elif [ $$? -ne 3 ]; then
		exit 1
	fi
	tests/setup/bench.sh "$(TARGET)" $(BENCH_ARGS)
