#!/bin/sh
# Installs or uninstalls the build: the daemon `corering` with its systemd unit and configuration, libcorering (shared, with its
# symlinks, and static), the headers, a pkg-config file, a CMake package, licences and documentation.
# Usage: [PREFIX=…] [LIBDIR=…] [INCLUDEDIR=…] [SYSCONFDIR=…] [DESTDIR=…] sh scripts/install.sh install|uninstall
#
# A failed installation leaves nothing behind. The script compiles nothing, so root needs no Rust toolchain.
# CORERING_BUILT overrides the build directory (default: target/release).
set -eu

root=$(cd "$(dirname "$0")/.." && pwd)
absolute() { realpath --canonicalize-missing --no-symlinks "$1"; }
prefix=$(absolute "${PREFIX:-/usr/local}")
libdir=$(absolute "${LIBDIR:-$prefix/lib}")
includedir=$(absolute "${INCLUDEDIR:-$prefix/include}")
case $prefix in /usr | /usr/local) sysconfdir=/etc ;; *) sysconfdir=$prefix/etc ;; esac
sysconfdir=$(absolute "${SYSCONFDIR:-$sysconfdir}")
destdir=${DESTDIR:-}
bindir=$prefix/bin
docdir=$prefix/share/doc/corering
datadir=$prefix/share/corering
# systemd always searches lib/, whatever the architecture's library directory is.
unitdir=$prefix/lib/systemd/system
usersdir=$prefix/lib/sysusers.d

version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml" | head -n 1)
abi_major=$(sed -n 's/^#define CORERING_ABI_MAJOR //p' "$root/include/corering.h")
# From `rustc --print native-static-libs`, without -lgcc_s: compilers add it where it exists, and `cc -static` has none.
static_libs="-lutil -lrt -lpthread -lm -ldl -lc"

fill() {
    sed -e "s|@PREFIX@|$prefix|g" -e "s|@LIBDIR@|$libdir|g" -e "s|@INCLUDEDIR@|$includedir|g" \
        -e "s|@VERSION@|$version|g" -e "s|@ABI_MAJOR@|$abi_major|g" -e "s|@STATIC_LIBS@|$static_libs|g" -e "s|@STATIC_LIBS_CMAKE@|$(echo "$static_libs" | tr " " ";")|g" \
        -e "s|@INCLUDE_FROM_CMAKE@|$(realpath -m --relative-to="$libdir/cmake/corering" "$includedir")|g" "$1"
}

# The unit is written for /usr. This substitutes the paths of this installation.
place() {
    sed -e "s|/usr/bin/corering|$bindir/corering|g" -e "s|/usr/share/doc/corering|$docdir|g" -e "s|/etc/corering|$sysconfdir/corering|g" "$1"
}

# Debug information is most of a file's size. Moves it to .debug/ next to the file, where perf and gdb look for line tables.
split_debug() {
    debug=$(dirname "$1")/.debug/$(basename "$1").debug
    mkdir -p "$(dirname "$debug")"
    "${OBJCOPY:-objcopy}" --only-keep-debug --compress-debug-sections "$1" "$debug"
    chmod 644 "$debug"
    "${OBJCOPY:-objcopy}" --strip-debug --add-gnu-debuglink="$debug" "$1"
}

# Refreshes the linker cache. For a system-wide installation, also creates the service user and reloads systemd.
tell_system() {
    ! command -v ldconfig > /dev/null || ldconfig || true
    case $prefix in /usr | /usr/local) ;; *) return 0 ;; esac
    ! command -v systemd-sysusers > /dev/null || systemd-sysusers "$usersdir/corering.conf" || true
    [ ! -d /run/systemd/system ] || systemctl daemon-reload || true
}

# Stages all files of the installation under $stage.
make_files() {
    mkdir -p "$stage$bindir" "$stage$libdir/pkgconfig" "$stage$libdir/cmake/corering" "$stage$includedir/corering" \
        "$stage$docdir/docs/internals" "$stage$unitdir" "$stage$usersdir" "$stage$sysconfdir/corering"
    install -m 755 "$built/corering" "$stage$bindir/corering"
    install -m 755 "$built/libcorering.so" "$stage$libdir/libcorering.so.$version"
    ln -sf "libcorering.so.$version" "$stage$libdir/libcorering.so.$abi_major"
    ln -sf "libcorering.so.$abi_major" "$stage$libdir/libcorering.so"
    sh "$root/scripts/static-lib.sh" "$built/libcorering.a" "$stage$libdir/libcorering.a"
    split_debug "$stage$bindir/corering"
    split_debug "$stage$libdir/libcorering.so.$version"
    install -m 644 "$root/include/corering.h" "$root/include/corering.hpp" "$stage$includedir/"
    install -m 644 "$root"/include/corering/*.hpp "$stage$includedir/corering/"
    fill "$root/ffi/packaging/corering.pc.in" > "$stage$libdir/pkgconfig/corering.pc"
    for file in corering-config.cmake corering-config-version.cmake; do
        fill "$root/ffi/packaging/$file.in" > "$stage$libdir/cmake/corering/$file"
    done
    install -m 644 "$root/LICENSE-APACHE" "$root/LICENSE-MIT" "$root/packaging/THIRD-PARTY.txt" "$root/README.md" "$root/CHANGELOG.md" "$stage$docdir/"
    install -m 644 "$root"/docs/*.md "$stage$docdir/docs/"
    install -m 644 "$root"/docs/internals/*.md "$stage$docdir/docs/internals/"
    install -m 644 "$root/docs/console.png" "$stage$docdir/docs/"
    install -D -m 644 -t "$stage$datadir" "$root"/packaging/monitoring/*
    install -m 644 "$root/packaging/systemd/corering.sysusers.conf" "$stage$usersdir/corering.conf"
    place "$root/packaging/systemd/corering.service" > "$stage$unitdir/corering.service"
    settings=$sysconfdir/corering/corering.toml
    # Never overwrite a modified configuration: install the new one next to it.
    [ ! -e "$destdir$settings" ] || cmp -s "$destdir$settings" "$root/packaging/systemd/corering.toml" || settings=$settings.new
    install -m 644 "$root/packaging/systemd/corering.toml" "$stage$settings"
}

# Copies the staged files to temporary names at their destinations, then renames them all. Until then `undo` can roll back.
publish() {
    (cd "$stage" && find . -mindepth 1 -type d) | cut -c 2- > "$work/directories"
    (cd "$stage" && find . ! -type d) | cut -c 2- > "$work/files"
    [ -z "$destdir" ] || mkdir -p "$destdir"
    while IFS= read -r path; do
        [ -d "$destdir$path" ] || { mkdir "$destdir$path"; echo "$path" >> "$work/made"; }
    done < "$work/directories"
    while IFS= read -r path; do
        cp --no-dereference --preserve=mode --remove-destination "$stage$path" "$destdir$path.installing"
    done < "$work/files"
    while IFS= read -r path; do
        mv -fT "$destdir$path.installing" "$destdir$path"
    done < "$work/files"
    : > "$work/files"
    : > "$work/made"
}

undo() {
    while IFS= read -r path; do rm -f "$destdir$path.installing" 2> /dev/null || true; done < "$work/files"
    tac "$work/made" | while IFS= read -r path; do rmdir "$destdir$path" 2> /dev/null || true; done
    rm -rf "$work"
}

install_all() {
    built=${CORERING_BUILT:-${CARGO_TARGET_DIR:-$root/target}/release}
    for file in corering libcorering.so libcorering.a; do
        if [ ! -f "$built/$file" ]; then
            echo "install: $built/$file not found: run \`make\` first, as a user with a Rust toolchain" >&2
            exit 1
        fi
    done
    work=$(mktemp -d)
    stage=$work/stage
    touch "$work/files" "$work/made"
    trap undo EXIT
    trap 'exit 130' INT TERM
    umask 022
    make_files
    publish
    if [ -z "$destdir" ] && [ "$(id -u)" = 0 ]; then
        tell_system
    fi
    echo "corering $version is installed: $destdir$bindir/corering, libraries in $destdir$libdir, headers in $destdir$includedir"
    case $prefix in
        /usr | /usr/local) echo "to run it as a service: systemctl enable --now corering; its configuration is $destdir$sysconfdir/corering/corering.toml" ;;
        *) echo "to use the shared library, set LD_LIBRARY_PATH=$libdir or link with -Wl,-rpath,$libdir" ;;
    esac
}

uninstall_all() {
    rm -f "$destdir$bindir/corering" "$destdir$unitdir/corering.service" "$destdir$usersdir/corering.conf" \
        "$destdir$bindir/.debug/corering.debug" "$destdir$libdir/.debug/libcorering.so.$version.debug" \
        "$destdir$libdir/libcorering.so" "$destdir$libdir/libcorering.so.$abi_major" \
        "$destdir$libdir/libcorering.so.$version" "$destdir$libdir/libcorering.a" \
        "$destdir$libdir/pkgconfig/corering.pc" "$destdir$includedir/corering.h" "$destdir$includedir/corering.hpp"
    for file in "$root"/include/corering/*.hpp; do
        rm -f "$destdir$includedir/corering/$(basename "$file")"
    done
    for file in "$root"/LICENSE-* "$root/packaging/THIRD-PARTY.txt" "$root/README.md" "$root/CHANGELOG.md" "$root"/docs/*.md "$root"/docs/internals/*.md; do
        name=$(basename "$file")
        # Earlier versions installed the pages next to the README.
        rm -f "$destdir$docdir/$name" "$destdir$docdir/docs/$name" "$destdir$docdir/docs/internals/$name"
    done
    rm -f "$destdir$libdir/cmake/corering/corering-config.cmake" \
        "$destdir$libdir/cmake/corering/corering-config-version.cmake"
    rm -f "$destdir$docdir/docs/console.png" "$destdir$datadir/alerts.yml" "$destdir$datadir/grafana-dashboard.json"
    settings=$destdir$sysconfdir/corering/corering.toml
    rm -f "$settings.new"
    ! cmp -s "$settings" "$root/packaging/systemd/corering.toml" || rm -f "$settings"
    # Directories that contain other files are kept.
    rmdir "$destdir$datadir" "$destdir$bindir/.debug" "$destdir$libdir/.debug" "$destdir$libdir/cmake/corering" "$destdir$includedir/corering" \
        "$destdir$docdir/docs/internals" "$destdir$docdir/docs" "$destdir$docdir" "$destdir$sysconfdir/corering" 2> /dev/null || true
}

case "${1:-}" in
    install) install_all ;;
    uninstall) uninstall_all ;;
    *)
        echo "usage: install.sh install|uninstall" >&2
        exit 2
        ;;
esac
