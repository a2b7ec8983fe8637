#!/usr/bin/env bash
# Runs one test program, unless SKIPPED_PROGRAM names it. Tests mostly wait, so more of them run at a time than there
# are free cores: fewer of those that start whole fleets.
case "${1##*/}" in
  "${SKIPPED_PROGRAM:-}"-*) exit 0 ;;
  e2e-*) for_each_core=2 ;;
  *) for_each_core=4 ;;
esac
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-$((for_each_core * ${FREE_CORES:-$(nproc)}))}"
exec "$@"
