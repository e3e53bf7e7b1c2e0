# shellcheck shell=bash
#
# What tools/compare.sh runs beside the nodes, installed under target/. Source this file after toolchain.sh,
# clients.sh and python.sh, from the repository's root.

CONDA_PACKAGES=(valkey-server=9.1.0 etcd=3.4.16 wrk=4.2.0)
IOREDIS_VERSION=6.2.0

# Puts Valkey, etcd and wrk on the PATH.
install_programs() {
  local folder
  folder=$(tools_dir)/bench
  if [ "${CONDA_PACKAGES[*]}" != "$(cat "$folder/installed" 2>/dev/null)" ]; then
    if ! have micromamba; then
      say "error: micromamba is needed, to install ${CONDA_PACKAGES[*]}: https://mamba.readthedocs.io"
      return 1
    fi
    say "Installing ${CONDA_PACKAGES[*]} into $folder"
    rm -rf "$folder"
    micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge \
      "${CONDA_PACKAGES[@]}" >&2
    echo "${CONDA_PACKAGES[*]}" >"$folder/installed"
  fi
  PATH=$folder/bin:$PATH
}

# Makes the folder $1 a Node application that has installed our client as its README says, and ioredis.
# workerd comes with the packages of the client's tests.
install_node_application() {
  build_js_client >&2
  rm -rf "$1"
  mkdir -p "$1"
  cp tools/compare/applications/application.mjs tools/compare/applications/fixed_window.lua "$1"
  (cd clients/js && npm pack --silent --ignore-scripts --pack-destination "$1" >/dev/null)
  npm install --prefix "$1" --ignore-scripts --no-audit --no-fund --loglevel=error \
    "$1"/tallykeep-client-*.tgz "ioredis@$IOREDIS_VERSION" >&2
}

# Makes the folder $1 an environment of Python with our client and redis-py.
install_python_application() {
  local environment=$1
  install_requirements tools/compare/applications/requirements.txt
  in_environment install --force-reinstall --constraint clients/python/requirements.txt clients/python
}
