# The entry point for building, testing and packaging. To pass options to the demo: make demo DEMO_ARGS="--quick --json
# out.json"

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.DEFAULT_GOAL := help

CARGO ?= cargo
DEMO_ARGS ?=
BENCH_ARGS ?=
SOAK_ARGS ?=
LIFE_ARGS ?=
DEBIAN ?=
FUZZ_ARGS ?=
FUZZ_SECONDS ?= 600
IMAGE ?= localhost/mtxfleet:$(shell sed -n 's/^appVersion: //p' packaging/helm/mtxfleet/Chart.yaml)
K8S_KUBECONFIG ?=
K8S_ARGS ?=
# Keep everything from contacting a cloud's metadata service. .cargo/config.toml sets the same for whatever Cargo runs.
export MTXFLEET_ASKS_THIS_MACHINE_ONLY = true
export AWS_EC2_METADATA_DISABLED = true
TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
UNPACK = rm -rf "$(TARGET)/unpacked" && dpkg-deb --extract "$(TARGET)"/package/mtxfleet_*.deb "$(TARGET)/unpacked"
PACKAGED := $(abspath $(TARGET))/unpacked/usr/bin/mtxfleet
# `make release-test` fails above this size, to catch code that is linked by accident.
MAX_BINARY_BYTES := 40000000

.PHONY: help
help: ## List the targets
	@echo "Usage: make TARGET, where TARGET is one of:"
	grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | sort | awk -F '\t' '{ printf "  %-17s %s\n", $$1, $$2 }'

.PHONY: setup
setup: ## Install any missing Debian packages that the demo and the tests need
	@tests/setup/install-missing.sh

.PHONY: build
build: ## Build the agent, the mock server and the demo
	@$(CARGO) build --locked --no-default-features -p mtxfleet -p mtxfleet-tests --bins

.PHONY: demo
demo: setup build ## Run a fleet on this machine: one drain, then a simulated day in three minutes
	@$(TARGET)/debug/mtxfleet-demo $(DEMO_ARGS)

# The tests are compiled with Clippy, so that a single build serves for both linting and testing.
CLIPPY := RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings

# One run of make, including its sub-makes, collects what ran and what was skipped in one file.
NOTES := $(or $(MTXFLEET_TEST_NOTES),$(abspath $(TARGET))/notes/$(shell date +%s-%N))
lint test soak package-test dependency-check release-test image-test: export MTXFLEET_TEST_NOTES = $(NOTES)
lint package-test dependency-check release-test image-test: | $(NOTES)
$(NOTES):
	@mkdir -p "$(@D)" && touch "$@"

.PHONY: lint
lint: ## Check formatting, run the linters and build the test binaries
	@export $(CLIPPY)
	$(CARGO) fmt --all --check
	# Build in the background while the other checks wait for downloads. The trap stops the build if a check fails.
	$(CARGO) build --locked --workspace --lib --bins --tests --examples &
	built=$$!
	trap 'kill $$built 2>/dev/null || true' EXIT
	tests/setup/install-missing.sh shellcheck npm python3-venv curl openssl systemd:systemd-analyze $(TESTS_NEED)
	tests/setup/lint-scripts.sh "$(TARGET)"
	tests/setup/lint-javascript.sh "$(TARGET)"
	tests/setup/check-links.py
	packaging/check.sh
	wait $$built
	cat "$(NOTES)"

.PHONY: test
test: TESTS_NEED = chromium chromium-driver:chromedriver nodejs:node prometheus:promtool packer keepalived nftables:nft iproute2:ip
test: lint ## Run the checks required before a merge
	@# Use a fixed seed and few cases, so that merges are repeatable and fast. `make soak` uses new seeds and many cases.
	export PROPTEST_RNG_SEED="$${PROPTEST_RNG_SEED:-1}" PROPTEST_CASES="$${PROPTEST_CASES:-16}"
	export MTXFLEET_DETECTOR_NODE_SECONDS="$${MTXFLEET_DETECTOR_NODE_SECONDS:-1000}"
	$(CLIPPY) tests/setup/run-tests.sh "$(TARGET)/debug" merge
	tests/setup/notes.sh summary

.PHONY: package-test
package-test: setup deb ## Unpack the Debian package, and check that its binary loses no frame in drains and no recording in restarts
	@export $(CLIPPY)
	$(CARGO) build --locked --workspace --lib --bins --tests --examples
	$(UNPACK)
	MTXFLEET_BIN="$(PACKAGED)" tests/setup/run-tests.sh "$(TARGET)/debug" package
	tests/setup/notes.sh summary

.PHONY: reference
reference: ## Regenerate the reference pages of the manual from the source code
	@MTXFLEET_WRITE_REFERENCE=1 $(CARGO) test --locked --quiet -p mtxfleet --lib reference::

.PHONY: manual
manual: build ## Run the guides on simulated machines, and update their command output and the screenshot (slow)
	@tests/setup/install-missing.sh chromium iproute2:ip curl
	python3 -Bm tests.guides.run --write --mtxfleet "$(TARGET)/debug/mtxfleet"

.PHONY: soak
soak: TESTS_NEED = chromium chromium-driver:chromedriver gstreamer1.0-tools:gst-launch-1.0 gstreamer1.0-plugins-good \
	gstreamer1.0-plugins-bad gstreamer1.0-rtsp nftables:nft iproute2:ip prometheus npm keepalived
soak: $(if $(SOAK_ARGS),,deb) lint ## Run all tests with new seeds and many cases, plus the failure scenarios (slow)
	@$(CLIPPY) tests/setup/soak.sh "$(TARGET)/debug" $(SOAK_ARGS)
	tests/setup/notes.sh summary

.PHONY: life-test
life-test: setup build deb ## Take a fleet through generated maintenance and failures; needs root (slow; LIFE_ARGS=--help, DEBIAN=13)
	@tests/setup/install-missing.sh keepalived nftables:nft iproute2:ip openssl $(if $(DEBIAN),systemd-container:systemd-nspawn mmdebstrap)
	MEDIAMTX_BIN=$$($(TARGET)/debug/mtxfleet-find-server)
	export MEDIAMTX_BIN MACHINES="$(TARGET)/machines"
	python3 -Bm tests.life $(if $(DEBIAN),"$(TARGET)"/package/mtxfleet_*.deb --debian $(DEBIAN),"$(TARGET)/dist") $(LIFE_ARGS)

.PHONY: fuzz
fuzz: ## Fuzz each parser for ten minutes, before a release (slow)
	@tests/setup/install-missing.sh g++
	tests/setup/fuzz.sh "$(FUZZ_SECONDS)" $(FUZZ_ARGS)

.PHONY: dependency-check
dependency-check: ## Check the licences and security advisories of the dependencies
	@tests/setup/cargo-deny.sh
	tests/setup/notes.sh summary

.PHONY: release-test
release-test: setup deb wheel ## Check the API docs, dependencies, wheel and packaged binary; as root, also run image-test and life-test (slow)
	@$(UNPACK)
	if [ "$$(stat --format=%s "$(PACKAGED)")" -gt $(MAX_BINARY_BYTES) ]; then
		echo "The packaged binary is larger than $(MAX_BINARY_BYTES) bytes; find the cause, or raise MAX_BINARY_BYTES" >&2
		exit 1
	fi
	RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" $(CARGO) doc --locked --workspace --no-deps --document-private-items --quiet
	$(CLIPPY) $(CARGO) test --locked --workspace --doc
	tests/setup/cargo-deny.sh
	packaging/aws/lint.sh "$(TARGET)"
	packaging/helm/check.sh "$(PACKAGED)"
	export MTXFLEET_WHEEL="$$(ls "$(abspath $(TARGET))"/wheel/*.whl)" MTXFLEET_BIN="$(PACKAGED)"
	$(MAKE) --no-print-directory soak SOAK_ARGS="release:: every_merge:: merge::python"
	if [ "$$(id -u)" -eq 0 ]; then
		$(MAKE) --no-print-directory image-test
		$(MAKE) --no-print-directory life-test DEBIAN=12
		$(MAKE) --no-print-directory life-test DEBIAN=13
	else
		tests/setup/notes.sh skipped "make image-test and make life-test" "they need root"
		tests/setup/notes.sh summary
	fi

.PHONY: wheel
wheel: ## Build the optimised Python wheel into target/wheel
	@tests/setup/install-missing.sh python3-venv
	tests/setup/wheel.sh "$(abspath $(TARGET))/wheel" --release

.PHONY: deb
deb: ## Build the Debian package into target/package
	@$(CARGO) fetch --locked --quiet
	# Keep local paths out of the binary. The flag is set for this profile only, so that the other profiles are not rebuilt.
	remap=$$(printf "'--remap-path-prefix=%s='," "$${CARGO_HOME:-$$HOME/.cargo}"/registry/src/*/)
	$(CARGO) build --locked --profile dist -p mtxfleet --config "build.rustflags=[$$remap]"
	packaging/deb.sh "$(TARGET)/dist/mtxfleet" "$(TARGET)/package"

.PHONY: tarball
tarball: deb ## Pack the files of the Debian package as a tarball in target/package, for other distributions
	@package=$$(ls "$(TARGET)"/package/mtxfleet_*.deb)
	dpkg-deb --fsys-tarfile "$$package" | gzip -9n >"$${package%.deb}.tar.gz"
	echo "$${package%.deb}.tar.gz"

.PHONY: image
image: deb build ## Build the container image IMAGE into target/image, with or without Docker
	@mediamtx=$$($(TARGET)/debug/mtxfleet-find-server)
	packaging/container/build.sh "$(TARGET)/dist/mtxfleet" "$$mediamtx" "$(IMAGE)" "$(TARGET)/image/mtxfleet.tar"

.PHONY: k8s-test
k8s-test: ## Benchmark the Helm chart in the cluster K8S_KUBECONFIG, which must have IMAGE (slow; K8S_ARGS=--help)
	@if [ -z "$(K8S_KUBECONFIG)" ]; then
		echo "Set K8S_KUBECONFIG to the kubeconfig file of a test cluster. Your current context is never used." >&2
		exit 2
	fi
	python3 -Bm tests.kubernetes.run --kubeconfig "$(K8S_KUBECONFIG)" --image "$(IMAGE)" $(K8S_ARGS)

.PHONY: image-test
image-test: deb build ## Test the package and the image on booted machines; needs root (slow)
	@tests/setup/install-missing.sh systemd-container:systemd-nspawn mmdebstrap iproute2:ip curl packer lintian python3-venv \
		qemu-system-x86:qemu-system-x86_64 qemu-utils:qemu-img openssh-client:ssh-keygen podman crun netavark aardvark-dns iptables
	packaging/image-test.sh "$(TARGET)"
	tests/setup/notes.sh summary

.PHONY: bench
bench: ## Run all benchmarks and their baselines, and write target/bench.json (slow)
	@tests/setup/install-missing.sh prometheus-node-exporter python3-venv keepalived iproute2:ip
	$(CARGO) build --locked --release -p mtxfleet -p mtxfleet-tests -p mtxfleet-benches \
		--bin=mtxfleet{,-bench,-find-server,-lab-worker,-mock-server}
	if wheel="$$(tests/setup/wheel.sh "$(abspath $(TARGET))/wheel" --release)"; then
		export MTXFLEET_WHEEL="$$wheel"
	elif [ $$? -ne 3 ]; then
		exit 1
	fi
	tests/setup/bench.sh "$(TARGET)" $(BENCH_ARGS)
