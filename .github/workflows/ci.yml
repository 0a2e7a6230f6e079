name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - {command: .ci/run, minutes: 90}
          - {command: make -k test-release, minutes: 240}
          - {command: make package, minutes: 90}
    runs-on: ubuntu-24.04
    # The tests compare with Debian 12's Prometheus.
    container:
      image: rust:1.95.0-bookworm
      # Tests mount file systems and create namespaces.
      options: --init --privileged
      # A test of the page cache needs its temporary files on a disk rather than an overlay.
      volumes: [/tmp]
    timeout-minutes: ${{ matrix.minutes }}
    env:
      CARGO_INCREMENTAL: 0
      CI_CACHE: /var/cache/narthex-ci
    steps:
      - uses: actions/checkout@v4
        with:
          # The check of the upgrade builds the previous release.
          fetch-depth: 0
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache@v4
        if: matrix.command == '.ci/run'
        with:
          path: ${{ env.CI_CACHE }}
          key: ci-${{ hashFiles('Cargo.lock', 'rust-toolchain.toml', 'loadtest/install-*', '.config/nextest.toml') }}
          restore-keys: ci-
      - run: apt-get update && apt-get install -y python3-venv
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: ${{ matrix.command }}
