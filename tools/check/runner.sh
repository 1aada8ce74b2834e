#!/usr/bin/env bash
# Sourced by ./check with its arguments: selects, runs and reports stages.
source tools/check/common.sh
set +e

logs=target/check
mkdir -p $logs
declare -A pids # of the running stages, by name
failures=()
only=() # the stages that were named on the command line

case $* in
    "") mode=default ;;
    fast | full | verbs) mode=$1 ;;
    *)
        mode=named only=("$@")
        names=$(awk '$1 ~ /^(stage|background|when_idle)$/ { print $2 }' check)
        for name in "$@"; do
            grep -qxFe "$name" <<<"$names" && continue
            sed -n '2,/^cd /s/^# \?//p' check >&2
            printf '\nStages: %s\n' "$(xargs <<<"$names")" | fold -s >&2
            exit 2
        done
        ;;
esac

mode_is() { [[ $mode == "$1" ]]; }
# Named stages are picked from all modes.
mode_includes() { mode_is "$1" || mode_is named || { mode_is verbs && [[ $1 == full ]]; }; }

# With job control, each stage has its own process group, which ends with this script, and does not ignore SIGINT.
set -m
trap 'kill -- "${pids[@]/#/-}" 2>/dev/null' EXIT

start() { # NICENESS NAME COMMAND...
    local niceness=$1 name=$2
    shift 2
    [[ $mode != named || " ${only[*]} " == *" $name "* ]] || return 0
    # shellcheck disable=SC2016 # expanded by the inner shell
    nice -n "$niceness" timeout --verbose --kill-after=30 80m \
        bash -c 'printf -v TIMEFORMAT "\n%s" "stage took %0R s, with %0U + %0S s of CPU time"; time "$@"' "$name" "$@" \
        >"$logs/$name.log" 2>&1 </dev/null &
    pids[$name]=$!
}

stage() { start 0 "$@" && await "$1"; }
background() { start 10 "$@"; }
when_idle() { start 19 "$@"; }
await_all() { await "${!pids[@]}"; }

await() { # NAME...
    local name status=0
    for name; do
        [[ -n ${pids[$name]:-} ]] || continue
        printf '%-24s' "$name"
        if wait "${pids[$name]}"; then
            report_success "$logs/$name.log"
        else
            report_failure "$logs/$name.log"
            failures+=("$name") status=1
        fi
        unset "pids[$name]"
        ((status == 0)) || [[ ${KEEP_GOING:-0} != 0 ]] || exit_with_summary
    done
    return $status
}

report_success() { # LOG
    awk '/^skipped: / { note = note "   " $0 }
         /^test result:/ { passed += $4 }
         /^ +Summary \[/ { sub(/^[^]]*\] /, ""); summary = "   " $0 }
         /^stage took / { seconds = $3 }
         END { printf "ok   %4d s%s%s\n", seconds, note, summary ? summary : passed ? "   " passed " tests passed" : "" }' "$1"
}

report_failure() { # LOG
    printf 'FAILED; from %s:\n\n' "$1"
    # The output of failed tests and seeds, then the end of the log.
    awk '/^---- .* stdout ----$|panicked at |INVARIANTS VIOLATED$/ { lines = 25 } lines-- > 0' "$1" | head -n 200
    tail -n 40 "$1"
    echo
}

elapsed() { printf '%d min %02d s' $((SECONDS / 60)) $((SECONDS % 60)); }
milestone() { [[ $mode == named ]] || echo "-- $1 finished after $(elapsed)"; }

exit_with_summary() {
    if ((${#failures[@]})); then
        echo "./check: FAILED after $(elapsed): ${failures[*]}"
        exit 1
    fi
    echo "./check: passed in $(elapsed)"
    exit 0
}

conclude() {
    await_all
    exit_with_summary
}
