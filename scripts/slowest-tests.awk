# Reads the logs of test steps, and prints "seconds step test" for each test that nextest, pytest or node has timed.

function report(seconds, name) { printf "%7.1f s  %-10s %s\n", seconds, step, name }

FNR == 1 { step = FILENAME; sub(/.*\//, "", step); sub(/\.log$/, "", step); variant = "" }
/^(topologies|backends): / { variant = " on " $2 }
# PASS [  12.345s] ( 7/90) crate::program test
/^ *PASS \[/ { seconds = $0; sub(/^[^[]*\[ */, "", seconds); report(seconds + 0, $(NF - 1) " " $NF variant) }
# 12.34s call     tests/test_file.py::test
/^[0-9.]+s call / { report($1 + 0, $3 variant) }
# ok 1 - test, and below it its duration
/^ok [0-9]+ - / { test = $0; sub(/^ok [0-9]+ - /, "", test) }
/^  duration_ms: / { report($2 / 1000, test) }
