#!/usr/bin/env bash
#
# A budget of tokens in LiteLLM's real proxy, with a provider on loopback: scripts/test-litellm.sh [ARGUMENT...]
#
# The proxy comes from PyPI. Arguments go to pytest, such as `-k stream`. The node is of target/release/tallykeep, which is
# built if it is missing, or of TALLYKEEP_BIN.

set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=scripts/lib/toolchain.sh
source scripts/lib/toolchain.sh
# shellcheck source=scripts/lib/clients.sh
source scripts/lib/clients.sh
# shellcheck source=scripts/lib/python.sh
source scripts/lib/python.sh

run_pytest litellm "$@"
