#!/usr/bin/env bash
#
# Builds tallykeep, installs the competing systems in target/, and runs the benchmarks. See --help.

source "$(dirname "$0")/../scripts/lib.sh"

python_install "$tools/python" tools/requirements.txt
python=$tools/python/bin/python
[[ ! " $* " =~ \ (-h|--help)\  ]] || exec "$python" -B tools/compare --help
need_program release
output=$target/bench

# Install our client libraries as a user would. `npm_install` also installs workerd, one of the competing systems.
npm_install clients/js >&2
rm -rf "$output/node"
mkdir -p "$output/node"
cp tools/compare/applications/{application.mjs,fixed_window.lua} "$output/node"
npm pack ./clients/js --silent --ignore-scripts --pack-destination "$output/node" >/dev/null
npm install --prefix "$output/node" --save-exact --ignore-scripts --no-audit --no-fund --loglevel=error \
  "$output"/node/tallykeep-client-*.tgz ioredis@6.2.0 pg@8.23.1 >&2

conda_install bench valkey-server=9.1.0 postgresql=18.6 wrk=4.2.0 ||
  fail "cannot install Valkey, PostgreSQL and wrk with micromamba"
PATH=$tools/bench/bin:$PATH

python_install "$output/python" tools/compare/applications/requirements.txt
"$output/python/bin/pip" install --quiet --disable-pip-version-check --force-reinstall \
  "$(grep ^httptools== clients/python/requirements.txt)" clients/python

exec "$python" -B tools/compare "$@" --binary "$TALLYKEEP_BIN" --output "$output"
