# Read by all.sh: runs steps, shows their progress, and sums them up.
began=$(date +%s)
work=$(mktemp -d)
mkdir "$work/running"
: >"$work/tests"

# What an interrupted run has started ends with it. Each process is stopped before its children are listed: else it would begin its next
# step meanwhile.
end() {
    for child in $(cat "/proc/$1/task"/*/children 2>/dev/null); do
        kill -STOP "$child" 2>/dev/null
        end "$child"
    done
    [ "$1" = $$ ] || kill -TERM "$1" 2>/dev/null
    [ "$1" = $$ ] || kill -CONT "$1" 2>/dev/null
}
trap 'end $$; rm -rf "$work"; exit 130' INT TERM HUP
trap 'end $$; rm -rf "$work"' EXIT

# Prints a line that begins with the time since the start.
say() {
    since=$(($(date +%s) - began))
    printf '%3d:%02d %s\n' $((since / 60)) $((since % 60)) "$*"
}

# Says every 30 s how far the running steps are.
show_progress() {
    while sleep 30; do
        for running in "$work/running"/*; do
            [ -e "$running" ] || continue
            counts=$(awk '/^ *(Compiling|Checking) / { crates++ } /^ *PASS / { passed++ } /^ *(FAIL|TIMEOUT) / { failed++ }
                END { printf "%s%s%s", crates ? ", " crates " crates" : "", passed ? ", " passed " passed" : "", failed ? ", " failed " FAILED" : "" }' \
                "$work/${running##*/}")
            say "  ... $(cat "$running" 2>/dev/null)$counts"
        done
    done
}

# The processor time of all children, in seconds, of what `times` wrote: its second line, `1m2.34s 0m5.67s`.
processor() {
    sed -n 2p "$1" | tr ms '  ' | awk '{ printf "%d", $1 * 60 + $2 + $3 * 60 + $4 }'
}

# One step: its name, and its command. What it printed is shown if it failed. A closing line `N passed, N failed` is added up; without one
# the step is one test.
step() {
    name=$1
    shift
    log=$(mktemp "$work/log-XXXXXX")
    echo "$name" >"$work/running/${log##*/}"
    start=$(date +%s)
    # Not in a `$(...)`: that is a process of its own, which has had no children.
    times >"$log.before"
    "$@" >"$log" 2>&1 </dev/null
    status=$?
    times >"$log.after"
    rm "$work/running/${log##*/}"
    seconds=$(($(date +%s) - start))
    passed=$(sed -n 's/^\(.* \)\{0,1\}\([0-9][0-9]*\) passed.*/\2/p' "$log" | tail -n 1)
    failed=$(sed -n 's/^\(.* \)\{0,1\}\([0-9][0-9]*\) failed.*/\2/p' "$log" | tail -n 1)
    if [ -z "$passed$failed" ]; then
        passed=$((status == 0))
    fi
    passed=${passed:-0} failed=${failed:-0}
    [ $status -eq 0 ] || [ "$failed" -gt 0 ] || failed=1
    echo "$passed $failed $seconds $(($(processor "$log.after") - $(processor "$log.before"))) $name" >>"$work/steps"
    grep -hE '^ *PASS ' "$log" >>"$work/tests"
    if [ "$failed" -gt 0 ]; then
        # In one piece, beside the other steps.
        printf '%s\n---- FAIL %s: %s passed, %s failed (%s s)\n' "$(grep -vE '^ *(PASS|Compiling|Checking) ' "$log" | tail -n 200)" \
            "$name" "$passed" "$failed" "$seconds"
        # For the end of the run, which is all that some readers get.
        { echo "$name:" && grep -E -A 16 '^ *(FAIL|TIMEOUT|error)' "$log" | grep -vE '^ *(PASS |running 1 test|failures:|$)' |
            head -n 40 | cut -c -300; } >>"$work/failures"
        return 1
    fi
    say "PASS $name: $passed ($seconds s)"
}

# Installs what is missing, or ends the run.
set_up() {
    sh tests/setup.sh "$1" </dev/null || { echo "0 passed, 1 failed"; exit 1; }
}

# Ends the run if a step has failed.
end_stage() {
    [ -e "$work/failures" ] || return 0
    echo "not run: the stages after this failure" >>"$work/notes"
    sum_up
}

# Ends the run. The last line counts, and the exit status is 0 only when nothing has failed.
sum_up() {
    echo
    # Every test with its time.
    mkdir -p .lab && cp "$work/tests" ".lab/times-$tier" 2>/dev/null
    echo "seconds of each step, total and CPU (without the hosts of labs):"
    sort -k 3nr "$work/steps" | awk '{ all = $3; busy = $4; $1 = $2 = $3 = $4 = ""; printf "%6d%6d%s\n", all, busy, $0 }'
    echo "the ten slowest tests:"
    # `PASS [ 1.234s] (1/9) NAME`, and `PASS NAME (1.2 s)`.
    sed -nE -e 's/^ *PASS \[ *([0-9.]+)s\] (\([ 0-9/]+\) )?(.*)/\1 \3/p' -e 's/^ *PASS (.*) \(([0-9.]+) s\).*/\2 \1/p' "$work/tests" |
        sort -nr | head -n 10 | awk '{ seconds = $1; $1 = ""; printf "%6.1f%s\n", seconds, $0 }'
    [ ! -e "$work/failures" ] || printf 'what failed:\n%s\n' "$(cat "$work/failures")"
    [ ! -e "$work/notes" ] || cat "$work/notes"
    [ ! -e "$work/failures" ] || grep -E '^ *(FAIL|TIMEOUT)' "$work/failures" | head -n 5
    echo "all in $((($(date +%s) - began + 30) / 60)) minutes"
    awk '{ passed += $1; failed += $2 } END { printf "%d passed, %d failed\n", passed, failed; exit failed > 0 }' "$work/steps"
    exit
}
