name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # For the compilers and syft.
      - uses: mamba-org/setup-micromamba@v3
      - name: Install the toolchain of rust-toolchain.toml, and qemu
        run: |
          rustup toolchain install
          sudo apt-get update
          sudo apt-get install --yes qemu-user-static
      - name: Check that the tag is the program's version
        run: |
          version=$(cargo pkgid | sed 's/.*[#@]//')
          test "$GITHUB_REF_NAME" = "v$version"
      - run: scripts/release.sh
      - run: tests/e2e/release/run.sh target/dist
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: target/dist

  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      # Only this job can sign, because the build runs code from dependencies.
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
      - name: Sign the provenance of each file
        uses: actions/attest-build-provenance@v3
        with:
          subject-path: ./*
      - name: Create a draft of the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
