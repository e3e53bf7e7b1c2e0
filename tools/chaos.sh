#!/usr/bin/env bash
#
# Builds the program and runs tools/chaos, which injects faults into a cluster and checks all responses. See --help.

source "$(dirname "$0")/../scripts/lib.sh"

[[ " $* " =~ \ (-h|--help|--list)\  ]] || need_program release
python_install "$tools/python" tools/requirements.txt
exec "$tools/python/bin/python" -B tools/chaos --binary "${TALLYKEEP_BIN:-}" --output "$target/chaos" "$@"
