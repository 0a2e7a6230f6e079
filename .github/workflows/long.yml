name: Long checks

on:
  # The checks take longer than a job may, so each run continues where the last one on the same commit ended.
  schedule:
    - cron: "0 0,6,12,18 * * 6"
  workflow_dispatch:

permissions:
  contents: read

concurrency: long-checks

jobs:
  long:
    runs-on: ubuntu-24.04
    # The same container as in ci.yml, for the same reasons.
    container:
      image: rust:1.95.0-bookworm
      options: --init --privileged
      volumes: [/tmp]
    timeout-minutes: 355
    env:
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache/restore@v4
        with:
          path: target/passed
          key: long-${{ github.sha }}-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: long-${{ github.sha }}-
      - run: >-
          apt-get update && apt-get install -y python3-venv strace gcc-aarch64-linux-gnu libc6-dev-arm64-cross rpm
          docker.io docker-compose iptables debootstrap
      - run: cargo install cargo-fuzz --locked
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make peers
      - run: make -k long
        timeout-minutes: 330
      - uses: actions/cache/save@v4
        if: always()
        with:
          path: target/passed
          key: long-${{ github.sha }}-${{ github.run_id }}-${{ github.run_attempt }}
