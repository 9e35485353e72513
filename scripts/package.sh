#!/usr/bin/env bash
# Builds a package into dist/, and publishes nothing. docs/packages.md lists the variables.
# Usage: bash scripts/package.sh deb|wheel|sdist|crates|image [arguments of `cargo package` or `docker build`]
set -euo pipefail
dist=$(realpath -m "${CORERING_DIST:-$(dirname "$0")/../dist}")
cd "$(dirname "$0")/.."
umask 022
python=${PYTHON:-python3}
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
built=${CORERING_BUILT:-$target/release}
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

use_python_tools() {
    local tools=$target/package-tools
    if [ ! -x "$tools/bin/auditwheel" ]; then
        "$python" -m venv "$tools"
        "$tools/bin/pip" --disable-pip-version-check --quiet install --no-compile 'maturin>=1.7,<2' 'auditwheel>=6.4,<7' patchelf wheel
    fi
    PATH=$tools/bin:$PATH
}

# Packs the tree $work/$1, with the control file packaging/debian/$1.control and the dependencies $2.
pack_deb() {
    local tree=$work/$1
    mkdir -p "$tree/DEBIAN"
    (cd "$tree" && find usr -type f -print0 | sort -z | xargs -0 md5sum > DEBIAN/md5sums)
    cat - "packaging/debian/$1.control" > "$tree/DEBIAN/control" << END
Package: $1
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: ${DEBFULLNAME:-$(id -un)} <${DEBEMAIL:-$(id -un)@localhost}>
Installed-Size: $(du -sk --apparent-size "$tree" | cut -f 1)
Depends: $2
END
    dpkg-deb --root-owner-group --build "$tree" "$dist"
}

package_deb() {
    command -v dpkg-shlibdeps > /dev/null || { echo "package: run apt-get install dpkg-dev first" >&2; exit 1; }
    [ -n "${CORERING_BUILT:-}" ] || CARGO_PROFILE_RELEASE_DEBUG=line-tables-only bash scripts/build.sh
    local tree=$work/corering share=$work/corering/usr/share symbols=$work/corering-dbgsym/usr libdir binaries file id libraries
    libdir=/usr/lib/$(dpkg-architecture --query DEB_HOST_MULTIARCH)
    DESTDIR=$tree PREFIX=/usr LIBDIR=$libdir INCLUDEDIR=/usr/include SYSCONFDIR=/etc sh scripts/install.sh install > /dev/null

    "$built/corering" man-pages "$share/man/man1"
    gzip -9n "$share"/man/man1/*
    for file in bash:bash-completion/completions/corering zsh:zsh/vendor-completions/_corering fish:fish/vendor_completions.d/corering.fish; do
        "$built/corering" completions "${file%:*}" | install -D -m 644 /dev/stdin "$share/${file#*:}"
    done
    cat packaging/debian/copyright LICENSE-MIT > "$share/doc/corering/copyright"
    gzip -9n < CHANGELOG.md > "$share/doc/corering/changelog.gz"

    binaries=("$tree/usr/bin/corering" "$tree$libdir/libcorering.so.$version")
    chmod 644 "${binaries[1]}"
    for file in "${binaries[@]}"; do
        id=$(readelf --notes "$file" | grep -oP 'Build ID: \K\w+')
        install -D -m 644 "${file%/*}"/.debug/* "$symbols/lib/debug/.build-id/${id:0:2}/${id:2}.debug"
        rm -r "${file%/*}/.debug"
    done
    mkdir -p "$symbols/share/doc"
    ln -s corering "$symbols/share/doc/corering-dbgsym"

    install -D -m 755 -t "$tree/DEBIAN" packaging/debian/{postinst,prerm,postrm}
    echo /etc/corering/corering.toml > "$tree/DEBIAN/conffiles"
    echo 'activate-noawait ldconfig' > "$tree/DEBIAN/triggers"
    echo "libcorering $(sed -n 's/^#define CORERING_ABI_MAJOR //p' include/corering.h) corering (>= $version)" > "$tree/DEBIAN/shlibs"
    # dpkg-shlibdeps insists on this file.
    install -D /dev/null "$work/debian/control"
    libraries=$(cd "$work" && dpkg-shlibdeps -O "${binaries[@]}")
    pack_deb corering "adduser, ${libraries#*=}"
    pack_deb corering-dbgsym "corering (= $version)"
}

package_wheel() {
    use_python_tools
    [ -n "${CORERING_BUILT:-}" ] || cargo build --locked --release -p corering
    [ -n "${CORERING_WHEEL:-}" ] || pip --disable-pip-version-check wheel --no-deps --wheel-dir "$work/library" ./bindings/python
    wheel unpack --dest "$work/tree" "${CORERING_WHEEL:-$(echo "$work"/library/*.whl)}"
    local tree scripts
    tree=$(echo "$work"/tree/*)
    scripts=$tree/${tree##*/}.data/scripts
    mkdir -p "$scripts"
    strip --strip-debug -o "$scripts/corering" "$built/corering"
    install -D -m 644 -t "$tree/${tree##*/}.dist-info/licenses" packaging/THIRD-PARTY.txt LICENSE-*
    # Drops any tag that only the library has earned. auditwheel derives the new one from the symbol versions of both binaries.
    sed -i -E "s/^(Tag: .*-)[^-]*$/\1linux_$(uname -m)/" "$tree"/*.dist-info/WHEEL
    wheel pack --dest-dir "$work" "$tree"
    auditwheel repair --plat auto --wheel-dir "$dist" "$work"/*.whl
}

package_sdist() {
    use_python_tools
    (cd bindings/python && maturin sdist --out "$dist")
}

package_crates() {
    local names name selection=()
    names=$(cargo metadata --no-deps --format-version 1 |
        "$python" -c 'import json, sys; print(*(it["name"] for it in json.load(sys.stdin)["packages"] if it["publish"] is None))')
    for name in $names; do selection+=(-p "$name"); done
    cargo package --locked "${selection[@]}" "$@"
    for name in $names; do cp "$target/package/$name-$version.crate" "$dist/"; done
}

package_image() { docker build --file packaging/docker/Dockerfile --tag "corering:$version" "$@" .; }

case ${1:-} in
    deb | wheel | sdist | crates | image) mkdir -p "$dist" ;;
    *) echo "usage: package.sh deb|wheel|sdist|crates|image" >&2; exit 2 ;;
esac
"package_$1" "${@:2}"
