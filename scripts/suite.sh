#!/usr/bin/env bash
#
# Runs a test suite that needs tools other than Rust: scripts/suite.sh NAME [ARGUMENT...]
#
# CONTRIBUTING.md lists the suites. Arguments go to the suite's runner, pytest or `node --test`. The nodes run
# TALLYKEEP_BIN, or a build with the cargo profile TALLYKEEP_PROFILE (default: dev).

source "$(dirname "$0")/lib.sh"

# Keep Python's bytecode cache out of the source tree. Python then ignores the bytecode that it was installed with, so it must
# be allowed to write the cache. Otherwise each process would compile every module that it imports.
export PYTHONPYCACHEPREFIX=$target/pycache
unset PYTHONDONTWRITEBYTECODE
# These pytest options run test files in parallel, each with its own cluster. To debug a test, pass `-n 0`.
parallel=(--numprocesses auto --maxprocesses 6 --dist loadfile)
# An optional wrapper command for pytest. Some suites set it to `unshare`, to run in their own Linux namespaces.
isolated=()

# Runs tests/e2e/$1 in the virtual environment target/$1.
pytest_in() {
  [ ! -e "tests/e2e/$1/requirements.txt" ] || python_install "$target/$1" "tests/e2e/$1/requirements.txt"
  "${isolated[@]}" "${python:-$target/$1/bin/python}" -m pytest -q -p no:cacheprovider "tests/e2e/$1" "${@:2}"
}

# Runs one test file per core.
node_test() { node --test --test-concurrency="$(node -p 'os.availableParallelism()')" --test-reporter=spec "$@"; }

# Installs the client and its tests' dependencies into the virtual environment target/clients/$1, and sets $python.
install_python_client() {
  python_install "$target/clients/$1" clients/python/requirements.txt
  python=$target/clients/$1/bin/python
  "$python" -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation --force-reinstall clients/python
}

# Prepares all three clients. The arguments select the Rust client's examples, which are built in $examples.
install_clients() {
  local profile=${TALLYKEEP_PROFILE:-dev}
  npm_install clients/js
  install_python_client python
  scripts/cargo.sh build --locked --profile "$profile" "$@"
  examples=$target/${profile/#dev/debug}/examples
}

# Ensures that the program $1 is on the PATH. If the program is missing, installs the conda-forge package $2.
need() {
  have "$1" || conda_install "$1" "$2" || fail "$1 is needed, or micromamba to install it"
  PATH=$PATH:$tools/$1/bin
}

# Extracts Debian's Chromium, with the libraries and fonts that this machine lacks, and prints the path of a script that
# starts it. It keeps package lists of its own, so it does not need root.
unpack_chromium() {
  local folder=$tools/chromium packages
  if [ ! -d "$folder" ]; then
    have apt-get && mkdir -p "$tools/apt/partial" || return 1
    echo "Dir::State::Lists \"$tools/apt\"; Dir::Cache \"$tools/apt\";" >"$tools/apt.conf"
    export APT_CONFIG=$tools/apt.conf
    apt-get update -qq >&2 || return 1
    mapfile -t packages < <(apt-get install --simulate --no-install-recommends chromium | awk '/^Inst/ { print $2 }')
    # Ubuntu has no such package, only one that installs a snap.
    [[ " ${packages[*]} " == *" chromium "* ]] && debian_unpack chromium "${packages[@]}" fonts-dejavu-core || return 1
  fi
  echo "<fontconfig><dir>$folder/usr/share/fonts</dir><cachedir>$folder/cache</cachedir></fontconfig>" >"$folder/fonts.conf"
  cat >"$folder/start" <<END
#!/bin/sh
export FONTCONFIG_FILE="$folder/fonts.conf"
export LD_LIBRARY_PATH="$(printf '%s:' "$folder"/{,usr/}lib/*-linux-gnu{,/pulseaudio})$folder/usr/lib/chromium"
exec "$folder/usr/lib/chromium/chromium" "\$@"
END
  chmod +x "$folder/start" && echo "$folder/start"
}

suite=${1:-}
[[ $suite =~ ^(js|python|python-newest|scenarios|flood|queues|conformance|ui|chaos|disks|evidence|openapi|generated|litellm|proxies|shipper|import|bucket|monitoring|helm|install|volume|soak|year|disaster|upgrade)$ ]] ||
  fail "usage: scripts/suite.sh NAME [ARGUMENT...]. CONTRIBUTING.md lists the names"
shift
[[ ! $suite =~ ^(helm|volume|soak)$ ]] || need_program release
# Keep these suites' temporary files on disk, because they are too large for /dev/shm.
[[ ! $suite =~ ^(volume|soak)$ ]] || export TMPDIR=${TMPDIR:-/var/tmp}
[ "$suite" = monitoring ] || need_program "${TALLYKEEP_PROFILE:-dev}"
keep_temporary_files_in_memory

case $suite in
  js)
    need deno deno=2.8.0
    need bun bun=1.3.11
    npm_install clients/js
    cd clients/js
    [ $# != 0 ] || python3 ../../tests/e2e/guide/run.py js
    [ $# != 0 ] || set -- test/*.test.js
    node_test "$@"
    ;;
  python)
    need jq jq
    install_python_client python
    cd clients/python
    "$python" -m mypy
    [ $# != 0 ] || "$python" ../../tests/e2e/guide/run.py python
    # Name the settings, because pytest would not find them if the arguments select only tests in tests/e2e/examples.
    "$python" -m pytest -c pyproject.toml "${parallel[@]}" "$@"
    ;;
  python-newest)
    conda_install python-newest python=3.15.1 || fail "micromamba is needed, to install the newest Python"
    PATH=$tools/python-newest/bin:$PATH install_python_client python-newest
    cd clients/python
    "$python" -m pytest "${parallel[@]}" --override-ini testpaths=tests "$@"
    ;;
  scenarios)
    install_clients --example driver
    RUST_DRIVER=$examples/driver PYTHONPATH=$PWD/clients/python/tests pytest_in scenarios "$@"
    ;;
  flood)
    install_clients --example flood --example seller
    RUST_SHOP=$examples/flood RUST_SELLER=$examples/seller pytest_in flood "$@"
    ;;
  queues)
    need valkey-server valkey-server=9.1.0
    npm_install clients/js
    npm_install tests/e2e/queues
    PYTHONPATH=$PWD/clients/python/src pytest_in queues "$@"
    ;;
  upgrade)
    source tests/e2e/upgrade/previous.sh
    npm_install clients/js
    pytest_in upgrade "$@"
    ;;
  conformance)
    npm_install clients/js
    node clients/js/conformance/main.js "$@"
    ;;
  ui)
    CHROMIUM_BIN=${CHROMIUM_BIN:-$(type -P chromium || type -P chromium-browser || type -P google-chrome || unpack_chromium)} ||
      { not_checked "the web page: install Chromium, or set CHROMIUM_BIN" && exit; }
    export CHROMIUM_BIN
    npm_install clients/js
    npm_install tests/e2e/ui
    [ $# != 0 ] || set -- tests/e2e/ui/*.test.js
    node_test "$@"
    ;;
  chaos)
    python_install "$tools/python" tools/requirements.txt
    "$tools/python/bin/python" -m unittest discover tools/chaos
    tools/chaos.sh --quick "$@"
    ;;
  disks)
    isolated=(unshare --map-root-user --mount)
    "${isolated[@]}" true || { not_checked "full and slow disks: the test needs user namespaces" && exit; }
    PYTHONPATH=$PWD/tests/e2e/volume pytest_in disks "$@"
    ;;
  # aics-tlog declares that it requires Python 3.12, but it also works with 3.11.
  evidence) PIP_IGNORE_REQUIRES_PYTHON=1 pytest_in evidence "${parallel[@]}" "$@" ;;
  openapi | litellm) pytest_in "$suite" "$@" ;;
  generated)
    need go go-nocgo=1.26.3
    need javac openjdk=17.0.18
    GOCACHE=$tools/go-cache pytest_in generated "$@"
    ;;
  proxies)
    NGINX=$(debian_program nginx usr/sbin/nginx) || not_checked "nginx and Traefik: install nginx"
    npm_install clients/js
    NGINX=$NGINX pytest_in proxies "$@"
    ;;
  shipper)
    debian_unpack rsyslog rsyslog rsyslog-openssl libestr0 libfastjson4 || { not_checked "the recipe for rsyslog: the test needs Debian" && exit; }
    libraries=$(echo "$tools"/rsyslog/usr/lib/*-linux-gnu)
    RSYSLOGD=$tools/rsyslog/usr/sbin/rsyslogd RSYSLOG_MODDIR=$libraries/rsyslog/ \
      LD_LIBRARY_PATH=$libraries${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH} pytest_in shipper "$@"
    ;;
  import)
    conda_install postgresql postgresql=18.6 || fail "micromamba is needed, to install PostgreSQL"
    PATH=$tools/postgresql/bin:$PATH pytest_in import "$@"
    ;;
  volume)
    python_install "$target/volume" tests/e2e/volume/requirements.txt
    PATH=$target/volume/bin:$PATH python3 tests/e2e/volume/three_days.py "$@"
    ;;
  soak)
    python_install "$target/soak" tests/e2e/soak/requirements.txt
    "$target/soak/bin/python" tests/e2e/soak/soak.py "$@"
    ;;
  bucket)
    conda_install bucket minio-server=2025.01.20.14.49.07 duckdb-{cli,extension-httpfs}=1.5.1 rclone=1.73.3 ||
      fail "micromamba is needed, to install MinIO, DuckDB and rclone"
    PATH=$tools/bucket/bin:$PATH pytest_in bucket "$@"
    ;;
  monitoring)
    promtool=$(debian_program prometheus usr/bin/promtool) || { not_checked "alert rules: install promtool" && exit; }
    "$promtool" check config cluster/prometheus/prometheus.yml
    "$promtool" check rules cluster/prometheus/rules.yml
    "$promtool" test rules cluster/prometheus/rules_test.yml
    ;;
  install)
    if [ "$(id -u)" != 0 ] || ! have dpkg; then not_checked "the installation page: the test needs root, on Debian" && exit; fi
    scripts/package.sh deb
    npm_install clients/js
    NGINX=$(debian_program nginx usr/sbin/nginx) || fail "nginx is needed"
    debian_unpack haproxy haproxy liblua5.3-0 libopentracing-c-wrapper0 libopentracing1 || fail "HAProxy is needed"
    export NGINX HAPROXY_ROOT=$tools/haproxy
    python_install "$target/install" tests/e2e/install/requirements.txt
    TALLYKEEP_DEB=$(echo "$target"/debian/tallykeep_*.deb) \
      unshare --net "$target/install/bin/python" -m unittest discover tests/e2e/install "$@"
    ;;
  year)
    if [ "$(id -u)" != 0 ] || ! have dpkg; then not_checked "the test of a year: it needs root, on Debian" && exit; fi
    npm_install clients/js
    isolated=(unshare --net --mount --pid --kill-child --mount-proc)
    PIP_IGNORE_REQUIRES_PYTHON=1 pytest_in year -s "$@"
    ;;
  disaster)
    if [ "$(id -u)" != 0 ] || ! have dpkg; then not_checked "the page on disasters: the test needs root, on Debian" && exit; fi
    isolated=(unshare --net --mount --pid --kill-child --mount-proc)
    need minio minio-server=2025.01.20.14.49.07
    bwrap=$(debian_program bubblewrap usr/bin/bwrap) || fail "bubblewrap is needed"
    PATH=$PATH:${bwrap%/*} pytest_in disaster -s "$@"
    ;;
  helm)
    if [ "$(id -u)" != 0 ] || ! have dpkg; then not_checked "the Helm chart: the test needs root, on Debian" && exit; fi
    source tests/e2e/helm/tools.sh
    isolated=(unshare --net --mount --pid --cgroup --ipc --uts --kill-child --mount-proc catatonit --)
    pytest_in helm "$@"
    ;;
esac
