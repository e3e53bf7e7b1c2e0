#!/usr/bin/env bash
#
# Runs the checks that need no compilation: scripts/lint.sh [--fix]
#
# It checks formatting, lints, the types of the tools and the web page, the CI workflows, the manual, and the dependencies'
# licences and security advisories. With --fix, it formats the sources first.

source "$(dirname "$0")/lib.sh"

if conda_install lint actionlint=1.7.12 biome=2.4.10 cargo-deny=0.19.0 go-shfmt=3.13.1 mypy=2.3.0 \
  ruff=0.16.9 shellcheck=0.11.0; then
  PATH=$tools/lint/bin:$PATH
fi

code=0
run() {
  if have "$1"; then "$@" || code=1; else not_checked "$1 $2: install $1, or micromamba"; fi
}

# --config overrides all other settings files, so the Python client and the recipes need runs of their own.
run_ruff() {
  run ruff "$@" --config .config/ruff.toml
  run ruff "$@" clients/python
  run ruff "$@" --config .config/ruff-recipes.toml examples/recipes
}

export RUFF_CACHE_DIR=$target/ruff
export BIOME_CONFIG_PATH=.config/biome.jsonc
shell=(.ci/* scripts/* tools/*.sh tests/support/*.sh tests/e2e/*/*.sh examples/*/*.sh cluster/debian/post*)
if [ "${1:-}" = --fix ]; then
  run cargo fmt --all
  run_ruff check --fix-only --quiet
  run_ruff format
  run biome format --write
  run shfmt --indent 2 --case-indent --write "${shell[@]}"
fi
run cargo fmt --all --check
run cargo fmt --manifest-path fuzz/Cargo.toml --check
# The fuzz targets have their own lock file, which no other check reads. With --locked, this command changes nothing.
run cargo update --manifest-path fuzz/Cargo.toml --workspace --locked --quiet
run_ruff format --check
run_ruff check
# Each file gets a run of its own, because the tools have modules with the same name.
for file in $(find tools -name '*.py' | grep -vxFf .config/untyped.txt); do
  run mypy "$file" --config-file .config/mypy.ini --cache-dir "$target/mypy" --no-error-summary
done
run biome ci --error-on-warnings
for file in $(find tools ui -name '*.js' -o -name '*.mjs' | grep -vxFf .config/untyped.txt); do
  [ "$(head -n 1 "$file")" = "// @ts-check" ] || { say "$file must begin with // @ts-check" && code=1; }
done
if have npx; then
  run npx --yes --package typescript@7.1.2 tsc --project .config/tsconfig.json
else
  not_checked "the types of JavaScript: install Node 26"
fi
run shfmt --indent 2 --case-indent --diff "${shell[@]}"
run shellcheck --rcfile .config/shellcheckrc --external-sources "${shell[@]}"
run actionlint .github/workflows/*.yml
run scripts/manual.sh
run cargo-deny --locked check --config .config/deny.toml bans licenses sources
# Fetch the advisory database in a separate step, so that a network failure is not reported as an advisory.
if have cargo-deny && timeout 120 cargo-deny fetch --config .config/deny.toml db >/dev/null 2>&1; then
  run cargo-deny --locked --offline check --config .config/deny.toml advisories
else
  not_checked "security advisories: cargo-deny could not fetch their database"
fi
exit "$code"
