# shellcheck shell=bash
# Runs and times the steps of .ci/run and .ci/slow.

# CI compiles everything once, so incremental compilation would only add work.
export CARGO_INCREMENTAL=0

# A file collects the times, because some steps run in the background.
step_times=$(mktemp)
finish() {
    wait
    printf '\n elapsed      CPU  step\n'
    cat "$step_times"
    printf '%6d s           in total\n' "$SECONDS"
    rm -f "$step_times"
}
trap finish EXIT

# step COMMAND...: runs the command, and prints its elapsed time and CPU time.
step() {
    local status=0 times TIMEFORMAT='%0R %0U %0S' elapsed user system result=
    printf '==> %s\n' "$*"
    { times=$({ time "$@" >&3 2>&4; } 2>&1) || status=$?; } 3>&1 4>&2
    read -r elapsed user system <<<"${times##*$'\n'}"
    [ "$status" -eq 0 ] || result=' FAILED'
    printf '%6d s %6d s  %s\n' "$elapsed" "$((user + system))" "$*$result" | tee -a "$step_times"
    return "$status"
}
