name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  macos:
    runs-on: macos-15
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - run: make release
      - run: deploy/release/try target/binaries/darwin-aarch64/narthex
      - uses: actions/upload-artifact@v4
        with: {name: binaries, path: target/binaries}

  linux:
    # Without the binaries for macOS, the release has those for Linux.
    needs: macos
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: The tag names the version
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: azure/setup-helm@v4
      - uses: actions/download-artifact@v4
        if: needs.macos.result == 'success'
        with: {name: binaries, path: target/binaries}
      - run: sudo apt-get update && sudo apt-get install -y gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user rpm
      - run: make release
      - run: deploy/release/try target/binaries/linux-x86_64/narthex
      - run: deploy/release/try qemu-aarch64 target/binaries/linux-aarch64/narthex
      - name: The codecs work on arm64
        run: cargo test --locked --target aarch64-unknown-linux-gnu -p storage --lib -- chunk columnar
        env:
          CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER: aarch64-linux-gnu-gcc
          CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER: qemu-aarch64 -L /usr/aarch64-linux-gnu
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." target/artefacts/*
        env:
          GH_TOKEN: ${{ github.token }}
