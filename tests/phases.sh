# shellcheck shell=bash
# Sourced by ./test: runs phases concurrently and reports their times. The caller removes $work.

work=$(mktemp -d)
touch "$work/began" "$work/phases"
running_phases=()
# Ctrl-C reaches every phase. The prompt must not return before they have stopped.
trap 'wait; exit 130' INT

# Usage: start_phase NAME COMMAND...
start_phase() {
    run_phase "$@" &
    running_phases+=($!)
}

run_phase() {
    # Background jobs and their children ignore these signals otherwise.
    trap 'exit 130' INT QUIT
    phase=$1 began=$SECONDS idle_before=$(idle_seconds)
    trap 'record_phase $?' EXIT
    "${@:2}"
    exit
}

# The time since boot in which the average processor was idle or waited for a disk.
idle_seconds() {
    awk -v hz="$(getconf CLK_TCK)" '/^cpu[0-9]/ { ticks += $5 + $6; n++ } END { printf "%d", ticks / hz / n }' /proc/stat
}

record_phase() {
    local result=''
    [ "$1" -eq 0 ] || { result=': FAILED' && echo "error: $phase failed" >&2; }
    printf '%6d s  %s%s (processors idle for %d s)\n' $((SECONDS - began)) "$phase" "$result" \
        $(($(idle_seconds) - idle_before)) >>"$work/phases"
}

# Waits for all running phases, and fails if one has.
await_phases() {
    local process status=0
    for process in "${running_phases[@]}"; do
        wait "$process" || status=$?
    done
    running_phases=()
    find "$work" -name "*.log" -exec cat {} + >&2
    return "$status"
}

# Runs a command on the processor time that other phases leave. Its output is shown at the end if it fails.
when_idle() {
    # Unlike a nice process, one of the idle class is preempted as soon as a test wakes up.
    ! chrt --idle 0 true 2>/dev/null || set -- chrt --idle 0 "$@"
    nice -n 19 "$@" >"$work/$phase.log" 2>&1
    rm "$work/$phase.log"
}

# Usage: report_phases JUNIT-FILE
report_phases() {
    if [ "$1" -nt "$work/began" ]; then
        echo "Slowest tests:"
        sed -n 's/^ *<testcase name="\([^"]*\)" classname="\([^"]*\)".* time="\([0-9]*\).*/\3 \2 \1/p' "$1" |
            sort -rn | awk 'NR <= 20 { printf "%6d s  %s %s\n", $1, $2, $3 }'
    fi
    echo "Phases (the set-up runs beside the build, and linters and doctests beside the tests):"
    cat "$work/phases"
    printf '%6d s  in all\n' "$SECONDS"
} >&2
