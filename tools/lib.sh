# shellcheck shell=bash
# What the installers share; sourced from the repository's root.

# CONSENSUS_OPT_NEWEST=1 chooses the environment of `make newest`, in which only Horovod is pinned.
# CONSENSUS_OPT_OLDEST=1 chooses that of `make oldest`, for which oldest.sh writes the constraints.
NEWEST=${CONSENSUS_OPT_NEWEST:-}
OLDEST=${CONSENSUS_OPT_OLDEST:-}
ONLY_FOR_TESTS=$NEWEST$OLDEST
VENV=$PWD/.venv${NEWEST:+-newest}${OLDEST:+-oldest}
CONSTRAINTS=${OLDEST:+$VENV/}constraints.txt
STAMP=$VENV/stamps/installed
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1

say() { printf 'consensus-opt: %s\n' "$*" >&2; }

# The version that constraints.txt pins, as pip wants it: pin torch -> torch==2.16.0
pin() { grep -m1 "^$1==" "$CONSTRAINTS"; }

# The same, or the bare name where the newest release is wanted.
release() { if [[ $NEWEST ]]; then echo "$1"; else pin "$1"; fi; }

installed() { dpkg-query -W -f='${db:Status-Status}' "$1" 2>/dev/null | grep -qx installed; }

# Install the Debian packages that are absent, or say how a person can.
debian_install() {
    local package missing=()
    for package in "$@"; do installed "$package" || missing+=("$package"); done
    if ((${#missing[@]} == 0)); then return 0; fi
    if ((EUID != 0)) || ! command -v apt-get >/dev/null; then
        say "missing: ${missing[*]} (on Debian and Ubuntu: sudo apt-get install ${missing[*]})"
        return 1
    fi
    say "installing ${missing[*]}"
    apt-get update -qq </dev/null &&
        DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends -o Dpkg::Use-Pty=0 \
            "${missing[@]}" </dev/null >/dev/null
}

# need COMMAND PACKAGE...: nothing to do where the command exists, from whatever source.
need() { command -v "$1" >/dev/null || debian_install "${@:2}"; }

# The versions that are tested.
pip_install() {
    local pins=(-c "$CONSTRAINTS")
    [[ -z $NEWEST ]] || pins=(--upgrade --upgrade-strategy eager)
    "$VENV/bin/pip" install -qq "${pins[@]}" "$@"
}

# install_for_tests KEY: all that the tests need. It is installed again if KEY or an installer changes.
install_for_tests() {
    local wanted
    wanted=$(echo "$1"; cat pyproject.toml tools/{install.sh,engines.sh,lib.sh,cxx20} | cksum)
    if ! [[ -e $STAMP && $(<"$STAMP") == "$wanted" ]]; then
        tools/install.sh test
        tools/engines.sh
        mkdir -p "${STAMP%/*}" && echo "$wanted" >"$STAMP"
    fi
    tools/kernels.sh
}

installed_releases() {
    "$VENV/bin/pip" list --format freeze |
        grep -E '^(torch|deepspeed|transformers|accelerate|lightning)==' | xargs
}
