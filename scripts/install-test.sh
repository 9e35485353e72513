#!/bin/sh
# Tests `make install`: installs into a temporary prefix, builds a C and a C++ program with pkg-config and with CMake,
# shared and static, runs them and the daemon, and uninstalls.
# Usage: CORERING_BUILT=… sh scripts/install-test.sh, with libraries built in the release profile
set -eu
# Each installation below sets its own paths.
unset PREFIX LIBDIR INCLUDEDIR DESTDIR

root=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

for tool in cmake pkg-config cc c++; do
    if ! command -v "$tool" > /dev/null; then
        echo "install-test: $tool is missing; on Debian: apt-get install cmake pkg-config g++" >&2
        exit 1
    fi
done

say() {
    echo "install-test: $*"
}

# A multiarch library directory, as on Debian. A staged install (DESTDIR) is tested at the end.
prefix=$work/prefix
PREFIX=$prefix LIBDIR=$prefix/lib/multiarch sh "$root/scripts/install.sh" install > /dev/null
libdir=$prefix/lib/multiarch
[ "$(readlink "$libdir/libcorering.so")" = "$(basename "$(ls "$libdir"/libcorering.so.?)")" ]
for file in LICENSE-MIT LICENSE-APACHE THIRD-PARTY.txt CHANGELOG.md; do
    [ -s "$prefix/share/doc/corering/$file" ] || { say "$file is not installed"; exit 1; }
done

# Line tables are installed next to the library, where addr2line, perf and gdb find them.
address=$(readelf --dyn-syms --wide "$libdir/libcorering.so" | awk '$8 ~ /^corering_open(@|$)/ { print $2 }')
addr2line -i -e "$(realpath "$libdir/libcorering.so")" "$address" | grep -q 'ffi/src/db.rs:[1-9]' || { say "no line information for corering_open"; exit 1; }

if nm --demangle "$libdir/libcorering.so" | grep -E ' (raft|protobuf)::'; then say "the library contains raft-rs"; exit 1; fi

# A failed installation leaves nothing behind, whether it fails while staging files or while copying them.
mkdir "$work/failed" && touch "$work/failed/share"
for tool in false ar; do
    if AR=$tool PREFIX=$work/failed sh "$root/scripts/install.sh" install > /dev/null 2>&1; then say "a failure was not reported"; exit 1; fi
    [ "$(ls -A "$work/failed")" = share ] || { say "a failed installation left: $(ls -A "$work/failed")"; exit 1; }
done

# The systemd unit uses this installation's paths, and the daemon starts with the installed configuration.
unit=$prefix/lib/systemd/system/corering.service
command=$(sed -n 's/^ExecStart=//p' "$unit")
[ "$command" = "$prefix/bin/corering serve --config $prefix/etc/corering/corering.toml" ] || { say "unexpected ExecStart in the unit: $command"; exit 1; }
$command --dir "$work/data" --unixsocket "$work/socket" --port 0 --port-file "$work/port" --shards 1 2> "$work/log" &
daemon=$!
tries=0
until [ -s "$work/port" ]; do
    tries=$((tries + 1))
    if [ $tries = 600 ] || ! kill -0 $daemon; then cat "$work/log"; exit 1; fi
    sleep 0.1
done
[ "$(redis-cli -p "$(cat "$work/port")" ping)" = PONG ]
kill $daemon
wait $daemon || { say "the daemon exited with status $?"; exit 1; }
say "the daemon with its unit's command: ok"

# A modified configuration file is preserved.
echo '# mine' >> "$prefix/etc/corering/corering.toml"
PREFIX=$prefix LIBDIR=$libdir sh "$root/scripts/install.sh" install > /dev/null
grep -q '^# mine$' "$prefix/etc/corering/corering.toml"
cmp "$prefix/etc/corering/corering.toml.new" "$root/packaging/systemd/corering.toml"

run() {
    rm -rf "$work/run" && mkdir "$work/run"
    (cd "$work/run" && LD_LIBRARY_PATH=${2:-} "$1") | grep -q "hello from C" || {
        say "$1 did not print its greeting"
        exit 1
    }
}

export PKG_CONFIG_PATH="$libdir/pkgconfig"
for language in c cpp; do
    [ "$language" = c ] && compiler="cc -std=c11" || compiler="c++ -std=c++17"
    source=$root/bindings/$language/examples/hello.$language
    # shellcheck disable=SC2046,SC2086
    $compiler -Wall -Wextra -Werror "$source" $(pkg-config --cflags --libs corering) -o "$work/shared-$language"
    run "$work/shared-$language" "$libdir"
    # Link the archive by path, so that only its private dependencies are linked dynamically.
    # shellcheck disable=SC2046,SC2086
    $compiler -Wall -Wextra -Werror "$source" $(pkg-config --cflags corering) "$libdir/libcorering.a" \
        $(pkg-config --static --libs-only-l corering | sed 's/-lcorering//') -o "$work/static-$language"
    run "$work/static-$language"
    if ldd "$work/static-$language" | grep -q corering; then
        say "static-$language needs the shared library"
        exit 1
    fi
    say "$language with pkg-config, shared and static: ok"
done

series=$(sed -n 's/^version = "\([0-9]*\.[0-9]*\).*/\1/p' "$root/Cargo.toml" | head -n 1)
mkdir "$work/cmake"
cat > "$work/cmake/CMakeLists.txt" << CMAKE
cmake_minimum_required(VERSION 3.18)
project(uses_corering C CXX)
# Projects written for the first release request this version.
find_package(corering 0.1 REQUIRED)
find_package(corering $series REQUIRED)
foreach(language c cpp)
  foreach(kind corering corering_static)
    add_executable(\${kind}_\${language} $root/bindings/\${language}/examples/hello.\${language})
    target_link_libraries(\${kind}_\${language} PRIVATE corering::\${kind})
    target_compile_features(\${kind}_\${language} PRIVATE cxx_std_17 c_std_11)
  endforeach()
endforeach()
# This comes last, because a failed search resets corering_DIR.
find_package(corering 0.99 QUIET)
if(corering_FOUND)
  message(FATAL_ERROR "a request for a later version was accepted")
endif()
CMAKE
cmake -S "$work/cmake" -B "$work/cmake/build" -DCMAKE_PREFIX_PATH="$prefix" \
    -Dcorering_DIR="$libdir/cmake/corering" > "$work/cmake.log" 2>&1 || { cat "$work/cmake.log"; exit 1; }
cmake --build "$work/cmake/build" >> "$work/cmake.log" 2>&1 || { cat "$work/cmake.log"; exit 1; }
for program in corering_c corering_cpp corering_static_c corering_static_cpp; do
    run "$work/cmake/build/$program"
done
say "with CMake, shared and static: ok"

PREFIX=$prefix LIBDIR=$libdir sh "$root/scripts/install.sh" uninstall
left=$(find "$prefix" -type f -o -type l)
[ "$left" = "$prefix/etc/corering/corering.toml" ] || { say "only the modified configuration should remain, but found: $left"; exit 1; }

DESTDIR=$work/stage PREFIX=/usr sh "$root/scripts/install.sh" install > /dev/null
grep -q '^prefix=/usr$' "$work/stage/usr/lib/pkgconfig/corering.pc"
[ -f "$work/stage/usr/include/corering/db.hpp" ]
grep -q '^ExecStart=/usr/bin/corering serve --config /etc/corering/corering.toml$' "$work/stage/usr/lib/systemd/system/corering.service"
[ -f "$work/stage/etc/corering/corering.toml" ]
DESTDIR=$work/stage PREFIX=/usr sh "$root/scripts/install.sh" uninstall
left=$(find "$work/stage" -type f -o -type l)
[ -z "$left" ] || { say "left behind: $left"; exit 1; }
say "DESTDIR and uninstall: ok"
