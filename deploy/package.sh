#!/usr/bin/env bash
# Makes Debian packages and a tar.gz of built programs.
#
#   cargo build --profile dist --bin control-plane --bin gateway-agent --bin rampctl
#   deploy/package.sh                    # of target/dist, into target/packages
#   deploy/package.sh PROGRAMS RESULT    # folders
#
# With AGENT=target/pgo/gateway-agent, the one that tools/bench/pgo.sh built is packed.
# Needs Debian's dpkg-dev.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
programs=${1:-$root/target/dist}
if [ -z "${1:-}" ] && [ "$root/target/release/control-plane" -nt "$programs/control-plane" ]; then
    programs=$root/target/release
    echo "Packaging target/release, because it is the most recent build. Programs built with --profile dist use less CPU." >&2
fi
programs=$(realpath "$programs")
result=${2:-$root/target/packages}
mkdir -p "$result"
result=$(realpath "$result")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# The same programs make the same packages.
SOURCE_DATE_EPOCH=$(git -C "$root" log -1 --format=%ct)
export SOURCE_DATE_EPOCH
umask 022

mkdir "$work/bin"
cp "$programs"/{control-plane,rampctl} "${AGENT:-$programs/gateway-agent}" "$work/bin"
version=$("$work/bin/rampctl" --version | cut -d' ' -f2)
architecture=$(dpkg --print-architecture)

mkdir "$work/man"
for program in control-plane gateway-agent rampctl; do
    "$work/bin/$program" --manual "$work/man"
done

mkdir "$work/completions"
for shell in bash zsh fish; do
    "$work/bin/rampctl" completions "$shell" >"$work/completions/rampctl.$shell"
done

# PACKAGE PROGRAM: the package's files are in deploy/packages.
package() {
    local tree=$work/$1
    cp -r "$root/deploy/packages/$1" "$tree"
    install -D -t "$tree/usr/bin" "$work/bin/$2"
    for page in "$work/man/$2"*.1; do
        mkdir -p "$tree/usr/share/man/man1"
        gzip -9n <"$page" >"$tree/usr/share/man/man1/${page##*/}.gz"
    done
    local doc=$tree/usr/share/doc/$1
    install -D -m 644 -t "$doc" "$root"/{README,ARCHITECTURE,CHANGELOG,SECURITY}.md
    cp -r --no-preserve=mode "$root/docs" "$doc"
    "$root/deploy/licences.sh" "$2" | gzip -9n >"$doc/libraries.txt.gz"
    cat >"$doc/copyright" <<EOF
Copyright $(date --utc --date="@$SOURCE_DATE_EPOCH" +%Y) The maintainers of Rampmeter
The libraries in this program have licences of their own: see libraries.txt.gz beside this file.
EOF
    gzip -9n >"$doc/changelog.gz" <<EOF
$1 ($version) unstable; urgency=medium

  * CHANGELOG.md, beside this file, says what is new.

 -- $(sed -n 's/^Maintainer: //p' "$tree/DEBIAN/control")  $(date --rfc-email --date="@$SOURCE_DATE_EPOCH")
EOF
    local examples=$tree/usr/share/rampmeter/etc
    if [ -d "$examples" ]; then
        mkdir "$tree/etc"
        cp -r "$examples" "$tree/etc/rampmeter"
        # Of the store's password, for example.
        chmod 640 "$tree"/etc/rampmeter/*.env
        cp "$root"/deploy/packages/service-scripts/* "$tree/DEBIAN"
        (cd "$tree" && find etc -type f -printf '/%p\n' | sort) >"$tree/DEBIAN/conffiles"
    else
        install -D -m 644 "$work/completions/rampctl.bash" "$tree/usr/share/bash-completion/completions/rampctl"
        install -D -m 644 "$work/completions/rampctl.zsh" "$tree/usr/share/zsh/vendor-completions/_rampctl"
        install -D -m 644 "$work/completions/rampctl.fish" "$tree/usr/share/fish/vendor_completions.d/rampctl.fish"
        # It runs no service, so it also suits the machine of Prometheus or Grafana.
        local share=$tree/usr/share/rampmeter
        install -D -m 644 -t "$share/prometheus" "$root"/deploy/prometheus/{rules,alertmanager}.yml
        install -D -m 644 -t "$share/prometheus/consoles" "$root"/deploy/prometheus/consoles/*
        install -D -m 644 -t "$share/grafana" "$root"/deploy/grafana/dashboards/*.json
        install -D -m 644 -t "$share/schemas" "$root"/docs/*.schema.json
    fi
    # The C library that the program needs.
    local libraries
    mkdir -p "$work/debian"
    touch "$work/debian/control"
    libraries=$(cd "$work" && dpkg-shlibdeps -O "$tree/usr/bin/$2" | sed 's/^shlibs:Depends=//')
    sed -i "s/@version@/$version/; s/@architecture@/$architecture/; s/@libraries@/$libraries/" "$tree/DEBIAN/control"
    echo "Installed-Size: $(du --summarize --apparent-size --block-size=K "$tree/usr" | cut -dK -f1)" >>"$tree/DEBIAN/control"
    dpkg-deb --root-owner-group --build "$tree" "$result" >/dev/null
    # Unlike dpkg, tar replaces edited files, so the archive has nothing in /etc.
    cp -r "$tree/usr" "$work/$archive"
}
archive=rampmeter-$version-linux-$architecture
mkdir "$work/$archive"
package rampmeter-control-plane control-plane
package rampmeter-agent gateway-agent
package rampctl rampctl
tar --create --gzip --file="$result/$archive.tar.gz" --directory="$work" \
    --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner "$archive"

cd "$result"
files=(rampmeter-*_"${version}_$architecture".deb rampctl_"${version}_$architecture".deb "$archive.tar.gz")
sha256sum "${files[@]}" >SHA256SUMS
ls -l "${files[@]}" SHA256SUMS
