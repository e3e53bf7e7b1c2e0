#!/usr/bin/env bash
#
# The tests of the JavaScript and the Python client: scripts/test-clients.sh [js|python|flood [ARGUMENT...]]
#
# Installs what each client's tests need, checks its types and its style, and runs its tests: against
# real nodes, and against servers that fail in chosen ways; the JavaScript client's in workerd too.
# `flood` floods both while the nodes are slow or down (tests/flood).
# Without an argument all three parts have their turn. With the name of one, further arguments go to its
# runner: node's (a file like test/transport.test.js, or `--test-name-pattern=…` before it) or pytest
# (`tests/test_call.py`, `-k NAME`). The last line counts the tests; the exit status is 0 only if none
# failed and no check found anything. The Rust client's tests are among those of scripts/test.sh.
#
# Needs node 20.10 or later and Python 3.11 or later with pip. What is installed stays under
# clients/js/node_modules and target/. The nodes are of target/release/tallykeep, which is built if it
# is missing, or of TALLYKEEP_BIN.

set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=scripts/lib/toolchain.sh
source scripts/lib/toolchain.sh
# shellcheck source=scripts/lib/clients.sh
source scripts/lib/clients.sh
# shellcheck source=scripts/lib/python.sh
source scripts/lib/python.sh

parts=(js python flood)
if [ $# != 0 ]; then
  case $1 in
    js | python | flood) parts=("$1") ;;
    *)
      say "error: there is no part $1: js, python or flood"
      exit 2
      ;;
  esac
  shift
fi

output=$(mktemp)
trap 'rm -f "$output"' EXIT

# What the tests of all clients came to. A check that finds something is a failure without a test.
passed=0 failed=0 skipped=0 code=0

step() { printf '\n== %s\n' "$*"; }

# Runs a check, and goes on whatever it finds.
check() {
  step "$1"
  shift
  "$@" || code=1
}

# Adds "N passed, N failed, N skipped" of a client, as its count function printed it.
add() {
  local name=$1 counts=$2
  if ! [[ $counts =~ ^([0-9]+)\ passed,\ ([0-9]+)\ failed,\ ([0-9]+)\ skipped$ ]]; then
    say "error: $name: no test ran"
    code=1
    return
  fi
  passed=$((passed + BASH_REMATCH[1]))
  failed=$((failed + BASH_REMATCH[2]))
  skipped=$((skipped + BASH_REMATCH[3]))
  echo "$name: $counts"
}

test_js() {
  local files=("$@")
  cd clients/js
  [ $# != 0 ] || files=(test/*.test.js)
  step "tests of the JavaScript client"
  # One file at a time: tests that start real nodes are not to run beside each other.
  node --test --test-concurrency=1 \
    --test-reporter=spec --test-reporter-destination=stdout \
    --test-reporter=tap --test-reporter-destination="$output" \
    "${files[@]}" || code=1
  cd ../..
  add JavaScript "$(count_node_tests "$output")"
}

# The tools of the tests, in the versions of clients/python/requirements.txt, and the package as it
# is built from the tree.
install_python() {
  install_requirements clients/python/requirements.txt
  in_environment install --no-deps --no-build-isolation --force-reinstall clients/python
}

test_python() {
  cd clients/python
  check "format of the Python client" "$bin/ruff" format --check --quiet .
  check "style of the Python client" "$bin/ruff" check --quiet .
  check "types of the Python client" "$bin/mypy"
  step "tests of the Python client"
  : >"$output"
  "$bin/python" -m pytest --junit-xml="$output" --override-ini=junit_family=xunit2 "$@" || code=1
  cd ../..
  add Python "$(count_python "$bin/python")"
}

test_flood() {
  step "floods of both clients"
  : >"$output"
  # The nodes are started as the Python client's tests do it.
  "$bin/python" -B -m pytest -q -p no:cacheprovider -o pythonpath=clients/python/tests \
    --junit-xml="$output" tests/flood "$@" || code=1
  add Floods "$(count_python "$bin/python")"
}

# Reads pytest's report. Prints "N passed, N failed, N skipped", or nothing if there is none.
count_python() {
  "$1" - "$output" <<'END'
import sys
import xml.etree.ElementTree as tree

try:
    suites = list(tree.parse(sys.argv[1]).getroot().iter("testsuite"))
except tree.ParseError:
    sys.exit(0)
total = {name: sum(int(suite.get(name, 0)) for suite in suites)
         for name in ("tests", "failures", "errors", "skipped")}
failed = total["failures"] + total["errors"]
passed = max(0, total["tests"] - failed - total["skipped"])
if total["tests"] + total["errors"]:
    print(f"{passed} passed, {failed} failed, {total['skipped']} skipped")
END
}

environment=$(target_dir)/clients/python
bin=$environment/bin
if [ "${parts[*]}" != python ]; then
  ensure_node
  build_js_client
fi
if [ "${parts[*]}" != js ]; then
  ensure_python
  install_python
fi
ensure_binary

for part in "${parts[@]}"; do
  "test_$part" "$@"
done

if [ $((passed + failed + skipped)) = 0 ]; then
  say "error: no test ran"
  exit 1
fi
echo
echo "$passed passed, $failed failed, $skipped skipped"
exit "$code"
