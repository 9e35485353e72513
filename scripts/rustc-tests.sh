#!/usr/bin/env bash
# A wrapper of rustc that leaves some test programs unoptimised. Cargo can set the level only for a whole package.
# They are short, or spend their time in the libraries, so optimising them takes longer than it saves.
if [[ ${CARGO_PKG_NAME:-} =~ ^corering-(base|engine|format|groups|runtime|simulator|txn)$ && " $* " = *" --test "* ]]; then
    set -- "$@" -C opt-level=0
fi
exec "$@"
