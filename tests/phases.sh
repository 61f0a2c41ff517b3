# shellcheck shell=bash
# Sourced by ./test: runs phases concurrently and reports their times. The caller removes $work.

work=$(mktemp -d)
mkdir "$work/times"
touch "$work/phases"
# Not in $work, which may be mounted noexec. Another run may be using the program.
mkdir -p "${CARGO_TARGET_DIR:-target}"
cpu_time=$(realpath "${CARGO_TARGET_DIR:-target}")/cpu-time
cc -o "$cpu_time.$$" tests/cpu-time.c
mv "$cpu_time.$$" "$cpu_time"
export RUSTC_WRAPPER=${RUSTC_WRAPPER-$cpu_time}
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
    export LAKEBED_CPU_TIMES=$work/times/$phase.tsv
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
    print_times $((SECONDS - began)) "$phase$result (processors idle for $(($(idle_seconds) - idle_before)) s)" >>"$work/phases"
}

# Usage: print_times ELAPSED-SECONDS NAME
# The processor time is that of this shell's finished children.
print_times() {
    # In a pipe, `times` would report on a new shell.
    local file=$work/shell-$BASHPID
    times >"$file"
    awk -F '[ms ]+' -v elapsed="$1" -v name="$2" 'NR == 2 { printf "%7d s %7d s  %s\n", ($1 + $3) * 60 + $2 + $4, elapsed, name }' "$file"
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

# Usage: report_costliest PHASE TITLE
report_costliest() {
    [ -s "$work/times/$1.tsv" ] || return 0
    echo "Processor   Elapsed  $2"
    LC_ALL=C sort -rn "$work/times/$1.tsv" | awk -F '\t' '
        NR <= 20 { printf "%7d s %7d s  %s %s\n", $1, $2, $3, $4 }
        NR > 20 { processor += $1; elapsed += $2 }
        END { if (NR > 20) printf "%7d s %7d s  %d others\n", processor, elapsed, NR - 20 }'
}

report_phases() {
    report_costliest build Crate
    report_costliest tests Test
    echo "Processor   Elapsed  Phase (the set-up runs beside the build, and linters and doctests beside the tests)"
    cat "$work/phases"
    print_times "$SECONDS" 'in all'
    echo "The time of every crate and test is in ${cpu_time%/*}/times."
} >&2

# Replaces the times of the previous run.
keep_times() {
    rm -rf "${cpu_time%/*}/times"
    cp -RT "$work/times" "${cpu_time%/*}/times"
}
