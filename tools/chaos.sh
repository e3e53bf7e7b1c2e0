#!/usr/bin/env bash
#
# Builds the program and runs tools/chaos, which breaks three real nodes and checks what clients saw. See --help.

source "$(dirname "$0")/../scripts/lib.sh"

[[ " $* " =~ \ (-h|--help|--list)\  ]] || need_program release
exec python3 -B tools/chaos --binary "${TALLYKEEP_BIN:-}" --output "$target/chaos" "$@"
