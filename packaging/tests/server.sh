#!/usr/bin/env bash
# Checks that an installed server keeps a write over a crash, and serves its console. It needs only bash.
# Usage: bash server.sh corering serve [flags]
set -euo pipefail
work=$(mktemp -d) server=''
trap '[ $? = 0 ] || cat "$work/log"; [ -z "$server" ] || kill -KILL "$server"; rm -rf "$work"' EXIT

start() {
    : > "$work/log"
    "$@" --port 0 --port-file "$work/port" --console 127.0.0.1:0 2>> "$work/log" &
    server=$!
    until grep -q 'ready on' "$work/log"; do
        kill -0 "$server"
        [ "$SECONDS" -lt 120 ]
        sleep 0.1
    done
}

# Sends $2 to port $1, and prints the response.
exchange() { { printf '%b' "$2" >&3 && timeout 60 cat <&3; } 3<> "/dev/tcp/127.0.0.1/$1"; }

start "$@"
[[ $(exchange "$(cat "$work/port")" "SET greeting hello-$$\r\nQUIT\r\n") == +OK* ]]
kill -KILL "$server"
wait "$server" 2> /dev/null || true
start "$@"
[[ $(exchange "$(cat "$work/port")" 'GET greeting\r\nQUIT\r\n') == *hello-$$* ]]
[[ $(exchange "$(grep -oP 'console at http://127.0.0.1:\K\d+' "$work/log")" 'GET / HTTP/1.1\r\n\r\n') == *'<title>Corering'* ]]
kill "$server"
wait "$server"
server=''
