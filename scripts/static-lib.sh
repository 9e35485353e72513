#!/bin/sh
# Writes a copy of a static library that shows the names corering_* alone. Usage: sh scripts/static-lib.sh IN OUT
#
# rustc puts everything that the engine needs into libcorering.a, an old liburing among it, with all names global: a program that has
# an io_uring, or another Rust library, of its own would get the engine's functions in place of its own. Here all is linked into one
# object, without what no exported function needs and without debug information, and every other name becomes local to it.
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

# Groups of sections are dissolved: the linker takes one group of each name, perhaps that of another Rust library, whose symbols
# this object could not see.
sed 's/^/--undefined=/' "$work/names" > "$work/roots"
"$LD" --relocatable --gc-sections --force-group-allocation --strip-debug "@$work/roots" --whole-archive "$in" -o "$work/all.o"
# The standard library's objects carry LLVM's own code beside the machine's, which makes no sense merged: tools with LLVM's plugin
# would stumble over it.
"$OBJCOPY" --remove-section=.llvmbc --remove-section=.llvmcmd --keep-global-symbols="$work/names" "$work/all.o" "$work/corering.o"

# Under a name of its own first: whoever links meanwhile finds the old archive or the new one.
rm -f "$out.new"
"$AR" rcsD "$out.new" "$work/corering.o"
chmod 644 "$out.new"
mv -f "$out.new" "$out"
