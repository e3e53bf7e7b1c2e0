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
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: |
          parts=$(.ci/run --list | jq --raw-input --compact-output 'split(" ")')
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      # The oldest Python that the client supports. The part python-newest installs its own.
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # For RocksDB and the linters.
      - uses: mamba-org/setup-micromamba@v3
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
          # Pull requests read the caches of main. Caches of their own would evict those.
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - name: Allow the user namespaces in which chaos injects network faults
        if: matrix.part == 'chaos'
        run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run --strict "$PART"
        env:
          PART: ${{ matrix.part }}
