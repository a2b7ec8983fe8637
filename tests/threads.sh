#!/usr/bin/env bash
# Runs one test program, unless SKIPPED_PROGRAM names it, with as many tests at a time as the free cores allow.
set -uo pipefail
cores=${FREE_CORES:-$(nproc)}
case "${1##*/}" in
  "${SKIPPED_PROGRAM:-}"-*) exit 0 ;;
  e2e-*) ;;
  # Tests of one crate mostly wait.
  *) RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((4 * cores))} exec "$@" ;;
esac

# End-to-end tests send requests at fixed rates. A fleet that lacks the CPU for them sheds some, and fails its test.
alone=() heavy=() light=()
while read -r name; do
  case "$name" in
    # These count the requests of some milliseconds, or need most of a core: no other test runs beside them.
    outage::* | recovery::* | steady::*) alone+=("$name") ;;
    # Each of these needs about half a core: they run one at a time, with priority over the rest.
    bulkhead::* | edge::splits::* | headroom::* | probing::* | reload::* | replicas::* | shedding::* | vantage::* | \
      disaster::isolation::* | *::twenty_*) heavy+=("$name") ;;
    *) light+=("$name") ;;
  esac
done < <("$@" --list | sed -n 's/: test$//p')
[ -n "${alone[*]}${heavy[*]}${light[*]}" ] || exec "$@"

program=("$@")

# THREADS NICENESS TEST...
run() {
  [ $# -gt 2 ] || return 0
  RUST_TEST_THREADS=${RUST_TEST_THREADS:-$1} nice -n "$2" "${program[@]}" --exact "${@:3}" </dev/null
}

status=0
if [ "$cores" -gt 1 ]; then
  output=$(mktemp)
  trap 'rm -f "$output"' EXIT
  # Unlike a job in the background, both sides of a pipe end with Ctrl-C.
  { run "$cores" 5 "${light[@]}" >"$output" 2>&1; } | run 1 0 "${heavy[@]}" || status=$?
  cat "$output"
else
  run 2 0 "${light[@]}" || status=$?
  alone+=("${heavy[@]}")
fi
run 1 0 "${alone[@]}" || status=$?
exit "$status"
