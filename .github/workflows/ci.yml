name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    # The tests run as root, because some capture packets, switch users or create network namespaces.
    container:
      image: rust:1-bookworm
      options: --init --privileged
    timeout-minutes: 60
    env:
      # The tests download the supported MediaMTX release. Fail if that does not work, instead of using the mock server.
      MTXFLEET_REQUIRE_MEDIAMTX: "1"
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the toolchain from rust-toolchain.toml
        run: rustup toolchain install
      - run: .ci/run
