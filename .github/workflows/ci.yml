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
    name: make ${{ matrix.targets }}
    strategy:
      fail-fast: false
      matrix:
        targets: [test, test-release, package]
    runs-on: ubuntu-24.04
    # The tests compare with Debian 12's Prometheus.
    container:
      image: rust:1.95.0-bookworm
      # The test of the chart creates namespaces.
      options: --init --privileged
    timeout-minutes: 90
    env:
      CARGO_INCREMENTAL: 0
      NARTHEX_STRICT: 1
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
      - run: apt-get update && apt-get install -y python3-venv
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make ${{ matrix.targets }}
