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
            command: tests/setup/cargo-deny.sh
    env:
      MTXFLEET_REQUIRE_MEDIAMTX: "1"
    steps:
      - uses: actions/checkout@v4
      - name: Install the toolchain from rust-toolchain.toml
        run: rustup toolchain install
      - run: ${{ matrix.command }}
      - name: Keep the inputs that made a parser fail
        if: failure() && matrix.name == 'fuzz'
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-artifacts
          path: fuzz/artifacts
