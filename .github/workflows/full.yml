# These jobs have no caches, because so many would evict those of ci.yml.
name: Full

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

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
          parts=$(.ci/full --list | jq --raw-input --compact-output 'split(" ")')
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # Several parts need root on Debian, and create namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --tmpfs /dev/shm:exec,size=8g
    env:
      PART: ${{ matrix.part }}
      NOT_CHECKED: /tmp/not-checked
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # `upgrade` builds the previous release from the history.
          fetch-depth: 0
      - name: Let root use the runner's checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the toolchain of rust-toolchain.toml, and Debian's packages
        run: |
          rustup toolchain install
          apt-get update
          apt-get install --yes --no-install-recommends chromium iproute2 jq libclang-dev python3-pip python3-venv
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - run: .ci/full "$PART"
      - name: Fail if a check could not run
        run: test ! -s "$NOT_CHECKED"
