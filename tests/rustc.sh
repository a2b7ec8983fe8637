#!/usr/bin/env bash
# Compiles a crate's tests without optimisation, unless they need the speed. Cargo.toml optimises some libraries for the
# simulator and the end-to-end tests, and Cargo would optimise each of them again with its own tests.
if [[ " $* " == *" --test "* && $CARGO_CRATE_NAME != @(fleet_rules|worlds) ]]; then
  exec "$@" -C opt-level=0
fi
exec "$@"
