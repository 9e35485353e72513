#!/bin/sh
# Writes a copy of a static library that exports only the corering_* symbols. Usage: sh scripts/static-lib.sh IN OUT
#
# rustc puts all the engine's dependencies, including an old liburing, into libcorering.a with global symbols. A program that links
# its own liburing or another Rust library would get the engine's functions instead of its own. This script links everything into
# one object, drops unreachable code and debug information, and makes all other symbols local.
set -eu

[ $# = 2 ] || { echo "usage: static-lib.sh IN OUT" >&2; exit 2; }
in=$1
out=$2
: "${LD:=ld}" "${READELF:=readelf}" "${OBJCOPY:=objcopy}" "${AR:=ar}"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Not nm: it loads LLVM's linker plugin where clang is installed, and an older plugin cannot read the bitcode that rustc embeds.
"$READELF" --syms --wide "$in" > "$work/symbols"
awk '$4 == "FUNC" && $5 == "GLOBAL" && $7 != "UND" && $8 ~ /^corering_[a-z0-9_]*$/ { print $8 }' "$work/symbols" | sort -u > "$work/names"
[ -s "$work/names" ] || { echo "static-lib: $in defines no corering_* function" >&2; exit 1; }

# Section groups are dissolved: the linker keeps one group per name, possibly from another Rust library, whose symbols this
# object could not see.
sed 's/^/--undefined=/' "$work/names" > "$work/roots"
"$LD" --relocatable --gc-sections --force-group-allocation --strip-debug "@$work/roots" --whole-archive "$in" -o "$work/all.o"
# The standard library's objects embed LLVM bitcode, which is invalid once concatenated and would break tools that load LLVM's
# plugin.
"$OBJCOPY" --remove-section=.llvmbc --remove-section=.llvmcmd --keep-global-symbols="$work/names" "$work/all.o" "$work/corering.o"

# Write to a temporary name and rename, so that a concurrent link sees either the old archive or the new one.
rm -f "$out.new"
"$AR" rcsD "$out.new" "$work/corering.o"
chmod 644 "$out.new"
mv -f "$out.new" "$out"
