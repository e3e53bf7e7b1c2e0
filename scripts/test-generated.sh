#!/usr/bin/env bash
#
# Clients for Go and Java, generated from /openapi.json: scripts/test-generated.sh [ARGUMENT...]
#
# Runs the programs of docs/guide/generated-clients.md, and those in tests/generated, against a real node. Arguments go to
# pytest, such as `-k java`. The generator comes from PyPI. Go and a JDK are the system's; what it lacks is installed
# from conda-forge, with micromamba. All that stays under target/. The node is of target/release/tallykeep, which is
# built if it is missing, or of TALLYKEEP_BIN.

set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=scripts/lib/toolchain.sh
source scripts/lib/toolchain.sh
# shellcheck source=scripts/lib/clients.sh
source scripts/lib/clients.sh
# shellcheck source=scripts/lib/python.sh
source scripts/lib/python.sh

# Puts the program $1 on the PATH. $2 is its package.
ensure_program() {
  local folder
  folder=$(tools_dir)/${2/=/-}
  ! have "$1" || return 0
  if [ ! -x "$folder/bin/$1" ]; then
    have micromamba || { say "error: $1 is needed, or micromamba to install it"; return 1; }
    micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "$2"
  fi
  PATH=$folder/bin:$PATH
}

ensure_program go go-nocgo=1.26.3
ensure_program javac openjdk=17.0.18
GOCACHE=$(tools_dir)/go-cache run_pytest generated "$@"
