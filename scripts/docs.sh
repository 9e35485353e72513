#!/usr/bin/env bash
# Generates the API reference for C, C++, Python and Rust as web pages. It needs Doxygen and Python 3, but no build.
# Usage: bash scripts/docs.sh
set -euo pipefail
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-$PWD/target}
site=$target/reference
tools=$target/reference-tools

command -v doxygen > /dev/null || { echo "docs: doxygen is missing; on Debian, run: apt-get install doxygen" >&2; exit 1; }
if [ ! -x "$tools/bin/pydoctor" ]; then
    "${PYTHON:-python3}" -m venv "$tools"
    "$tools/bin/pip" --disable-pip-version-check --quiet install pydoctor
fi
rm -rf "$site"
mkdir -p "$site"

# The arguments are the directory of the pages, their title, and further settings.
run_doxygen() {
    printf '%s\n' "OUTPUT_DIRECTORY = \"$site\"" "HTML_OUTPUT = $1" "PROJECT_NAME = \"$2\"" 'EXTRACT_ALL = YES' 'JAVADOC_AUTOBRIEF = YES' \
        'GENERATE_LATEX = NO' 'HAVE_DOT = NO' 'STRIP_FROM_PATH = include' 'STRIP_FROM_INC_PATH = include' 'QUIET = YES' \
        'WARN_AS_ERROR = FAIL_ON_WARNINGS' "${@:3}" | doxygen -
}
run_doxygen c 'Corering for C' 'INPUT = include/corering.h' 'OPTIMIZE_OUTPUT_FOR_C = YES' 'TYPEDEF_HIDES_STRUCT = YES'
# Doxygen reads each header alone, and so lacks the macros of the others.
run_doxygen cpp 'Corering for C++' 'INPUT = include/corering.hpp include/corering' 'EXCLUDE_SYMBOLS = detail std' 'MACRO_EXPANSION = YES' \
    'PREDEFINED = __cplusplus=201703L __cpp_exceptions CORERING_LENDS= "CORERING_THROWING(...)=__VA_ARGS__"' \
    'PREDEFINED += "CORERING_OPERATION(T,f,P,A)=T f P const; result<T> try_##f P const; call<T> f##_call P const"'

"$tools/bin/pydoctor" --quiet --project-name 'Corering for Python' --docformat plaintext --html-output "$site/python" \
    bindings/python/python/corering

cargo doc --quiet --no-deps --no-default-features -p corering-engine -p corering-connect --target-dir "$target/reference-build"
cp -r "$target/reference-build/doc" "$site/rust"

links=(
    'c/corering_8h.html C' 'cpp/namespacecorering.html C++' 'python/index.html Python'
    'rust/corering_engine/index.html Rust: embedded' 'rust/corering_connect/index.html Rust: servers and shared directories'
)
{
    echo '<!doctype html><html lang="en"><meta charset="utf-8"><title>Corering: API reference</title><h1>Corering: API reference</h1><ul>'
    for link in "${links[@]}"; do
        [ -s "$site/${link%% *}" ] || { echo "docs: ${link%% *} was not generated" >&2; exit 1; }
        echo "<li><a href=\"${link%% *}\">${link#* }</a></li>"
    done
    echo '</ul></html>'
} > "$site/index.html"
echo "docs: open $site/index.html"
