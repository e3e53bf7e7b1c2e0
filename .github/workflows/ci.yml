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
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # For RocksDB and the linters.
      - uses: mamba-org/setup-micromamba@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      - run: .ci/run --strict
