# shellcheck shell=bash
# What the checks share. They work in the repository's root, and keep the tools that they install in the target folder.
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target/ci-tools
mkdir -p "$tools/bin"
PATH=$tools/bin:$PATH
export PYTHONDONTWRITEBYTECODE=1

say() { printf '%s: %s\n' "$0" "$*" >&2; }

has() { command -v "$1" >/dev/null; }

as_root() {
    if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi
}

apt_install() {
    say "installing $*"
    as_root apt-get update -qq
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "$@" >&2
}

# Builds the programs with the same settings as tests/run.sh, so that nothing is compiled twice.
build_programs() {
    cargo build --profile test --locked --workspace --examples --bin={control-plane,gateway-agent,rampctl,rampmeter-demo}
}

# need_conda NAME "PROGRAM..." PACKAGE...: puts the programs on the path, and installs the packages from conda-forge
# if one is missing. Without micromamba, the calling check is skipped.
need_conda() {
    local folder=$tools/$1 program
    PATH=$PATH:$folder/bin
    for program in $2; do
        has "$program" && continue
        if ! has micromamba; then
            say "NOT RUN: install $2, or install micromamba so that this script can get them"
            exit 0
        fi
        say "installing $2 into $folder"
        micromamba create -q -y -p "$folder" -c conda-forge "${@:3}" >&2
        return
    done
}

# Puts a Python with the packages of requirements.txt first on the path.
need_python() {
    local venv=$tools/python
    if ! cmp -s .ci/requirements.txt "$venv/requirements.txt"; then
        say "installing .ci/requirements.txt into $venv"
        if ! python3 -m venv --clear "$venv" 2>/dev/null; then
            apt_install python3-venv
            python3 -m venv --clear "$venv"
        fi
        "$venv/bin/pip" install --quiet --disable-pip-version-check --requirement .ci/requirements.txt
        cp .ci/requirements.txt "$venv"
    fi
    PATH=$venv/bin:$PATH
}

# Fails unless Node.js is new enough. It is not installed with apt, because Debian's version is too old.
need_node() {
    local required=26 found
    found=$(node --print 'parseInt(process.versions.node)' 2>/dev/null) || found=0
    if [ "$found" -lt "$required" ] || ! has npm; then
        say "install Node.js $required or later, with npm"
        exit 1
    fi
}

# Installs the packages of package.json into $tools/node.
need_node_packages() {
    need_node
    if ! cmp -s .ci/package.json "$tools/node/installed"; then
        say "installing .ci/package.json into $tools/node"
        install -D -m 644 -t "$tools/node" .ci/package.json
        npm install --silent --no-fund --no-audit --prefix "$tools/node" >&2
        cp .ci/package.json "$tools/node/installed"
    fi
    PATH=$tools/node/node_modules/.bin:$PATH
}

need_cargo_deny() {
    local version=0.19.0
    has cargo-deny && return
    say "installing cargo-deny into $tools"
    if has micromamba && micromamba create -q -y -p "$tools/conda" -c conda-forge "cargo-deny=$version" >&2; then
        ln -sf "$tools/conda/bin/cargo-deny" "$tools/bin"
    else
        cargo install --locked --debug --root "$tools" "cargo-deny@$version"
    fi
}

# A program, and Debian's package of it. Only unpacks that: installing it would start a server.
# An optional third argument names a directory of the package that the program needs at its system-wide path.
need_unpacked() {
    has "$1" && [ -d "${3:-/}" ] && return
    say "unpacking $1 into $tools"
    as_root apt-get update -qq
    local package=$2 work
    # promtool is a package of its own since Debian 13.
    if apt-cache show "$1" 2>/dev/null | grep '^Filename:' >/dev/null; then package=$1; fi
    work=$(mktemp -d)
    chmod 777 "$work"
    (cd "$work" && apt-get download -qq "$package" && dpkg-deb --extract ./*.deb files)
    mv "$work/files/usr/bin/$1" "$tools/bin"
    if [ ! -d "${3:-/}" ]; then
        as_root mkdir -p "$3"
        as_root cp -r "$work/files$3/." "$3"
    fi
    rm -rf "$work"
}
