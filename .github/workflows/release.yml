name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  chart:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag matches the version
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -xF "version = \"$version\"" Cargo.toml
          grep -xF "version: $version" packaging/helm/mtxfleet/Chart.yaml
          grep -xF "appVersion: $version" packaging/helm/mtxfleet/Chart.yaml
      - uses: azure/setup-helm@v4
      - run: helm package packaging/helm/mtxfleet --destination release
      - uses: actions/upload-artifact@v4
        with:
          name: chart
          path: release
          if-no-files-found: error

  build:
    needs: chart
    strategy:
      matrix:
        include:
          - architecture: amd64
            runner: ubuntu-24.04
          - architecture: arm64
            runner: ubuntu-24.04-arm
    runs-on: ${{ matrix.runner }}
    # Debian 12 has the oldest supported glibc. mmdebstrap needs privileges to build the image.
    container:
      image: rust:1-bookworm
      options: --init --privileged
    timeout-minutes: 90
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
      BUILDER: mmdebstrap
      MTXFLEET_REQUIRE_MEDIAMTX: "1"
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the toolchain from rust-toolchain.toml
        run: rustup toolchain install
      - run: tests/setup/install-missing.sh mmdebstrap
      - run: make package-test tarball wheel image
      - name: Collect the files
        run: |
          mkdir release
          cp target/package/*.{deb,tar.gz} target/wheel/*.whl release
          gzip -n <target/image/mtxfleet.tar >"release/mtxfleet-image_${GITHUB_REF_NAME#v}_$ARCHITECTURE.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: release
          if-no-files-found: error

  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum mtxfleet* >SHA256SUMS
      - name: Create a draft release
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." mtxfleet* SHA256SUMS
