name: Scheduled checks

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    # The tests run as root, because some capture packets, switch users or create network namespaces.
    container:
      image: rust:1-bookworm
      options: --init --privileged
    timeout-minutes: 355
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: soak
            command: make soak
          - name: fuzz
            command: make fuzz
          - name: cargo-deny
            command: make dependency-check
    env:
      MTXFLEET_REQUIRE_MEDIAMTX: "1"
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the toolchain from rust-toolchain.toml
        run: rustup toolchain install
      - if: matrix.name == 'soak'
        uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - name: Install the optional programs, whose tests CI may not skip
        if: matrix.name == 'soak'
        run: |
          GOBIN=/usr/local/bin go install github.com/aws/amazon-ec2-metadata-mock/cmd/ec2-metadata-mock@v1.13.0
          tests/setup/install-missing.sh iproute2:ip
      - run: ${{ matrix.command }}
      - name: Keep the inputs that made a parser fail
        if: failure() && matrix.name == 'fuzz'
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-artifacts
          path: fuzz/artifacts
