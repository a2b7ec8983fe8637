#!/usr/bin/env bash
# Builds a gateway-agent that knows from experience what it does most: compiled with a profile (PGO), then laid out
# in memory by another (BOLT). It builds the agent twice; docs/reference/benchmarks.md says what it is worth.
#
#   tools/bench/pgo.sh            builds it
#   tools/bench/pgo.sh --test     also treats the agent's unit tests like that, and runs them: ten minutes more
#   tools/bench/pgo.sh --check    only says what is missing
#
# Needs Debian's wrk, nghttp2-client and bolt-19, and rustup's llvm-tools. LLVM_BOLT names another folder of BOLT's
# programs, and LLVM_PROFDATA another llvm-profdata, which must be as new as the compiler's LLVM to read its profiles.
set -euo pipefail
cd "$(dirname "$0")/../.."

PATH=$PATH:/usr/sbin
host=$(rustc --version --verbose | sed -n 's/^host: //p')
bolt=${LLVM_BOLT:-/usr/lib/llvm-19/bin}
profdata=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
profdata=${LLVM_PROFDATA:-$profdata}
missing=
for tool in wrk h2load "$bolt/llvm-bolt" "$bolt/merge-fdata" "$profdata"; do
    command -v "$tool" >/dev/null || missing+=" $tool"
done
if [ -n "$missing" ]; then
    echo "tools/bench/pgo.sh lacks$missing: apt install wrk nghttp2-client bolt-19; rustup component add llvm-tools" >&2
    exit 1
fi
if ! taskset --cpu-list 0 taskset --cpu-list 1 true 2>/dev/null; then
    echo "tools/bench/pgo.sh needs cores 0 and 1: one for the agent, one for its load" >&2
    exit 1
fi
measures=()
if ! (ulimit -Sn 16384) 2>/dev/null; then
    echo "tools/bench/pgo.sh leaves idle connections and TLS out of the profile: they need 16384 open files (ulimit -Hn)" >&2
    measures=(small filters large refusal http2 steady)
fi
[ "${1:-}" != --check ] || exit 0
dir=$PWD/target/pgo

# FLAGS FOLDER COMMAND...: with a target, the flags are for the agent only, not for what runs while it is built.
compile() {
    RUSTFLAGS="$1" cargo "${@:3}" --profile dist --locked --package gateway-agent --target "$host" --target-dir "$dir/$2"
}

exercise() {
    AGENT=$1 target/dist/gateways --alone --rounds 1 "${measures[@]}"
    # What the profile lacks is optimised for size.
    if hash nginx haproxy python3 openssl; then
        AGENT=$1 tools/bench/routes.py 1
    else
        echo "tools/bench/pgo.sh leaves expressions, tokens and logins out of the profile: apt install nginx-light haproxy python3 openssl" >&2
    fi
}

# PROGRAM RESULT USE: lays PROGRAM out by what it does when it is used.
lay_out() {
    rm -rf "$dir/layout"
    mkdir "$dir/layout"
    "$bolt/llvm-bolt" "$1" -o "$dir/layout/instrumented" -instrument \
        --instrumentation-file="$dir/layout/run" --instrumentation-file-append-pid
    "$3" "$dir/layout/instrumented"
    "$bolt/merge-fdata" "$dir"/layout/run.* >"$dir/layout/profile"
    "$bolt/llvm-bolt" "$1" -o "$2" -data="$dir/layout/profile" \
        -reorder-blocks=ext-tsp -reorder-functions=cdsort -split-functions -split-all-cold -split-eh -icf=1
}

cargo build --profile dist --locked --package bench --bin gateways
rm -rf "$dir/raw"
compile "-Cprofile-generate=$dir/raw" instrumented build --bins
exercise "$dir/instrumented/$host/dist/gateway-agent"
"$profdata" merge --output "$dir/agent.profdata" "$dir/raw"
profiled="-Cprofile-use=$dir/agent.profdata -Clink-arg=-Wl,--emit-relocs"
compile "$profiled" profiled build --bins

lay_out "$dir/profiled/$host/dist/gateway-agent" "$dir/gateway-agent" exercise
echo "built $dir/gateway-agent"

if [ "${1:-}" = --test ]; then
    said=$(compile "$profiled" profiled test --lib --no-run 2>&1 | tee /dev/stderr)
    # Where cargo runs them.
    use_tests() { (cd gateway-agent && "$1"); }
    lay_out "$(sed -n 's/.*Executable .*(\(.*\))$/\1/p' <<<"$said")" "$dir/unit-tests" use_tests
    use_tests "$dir/unit-tests"
fi
