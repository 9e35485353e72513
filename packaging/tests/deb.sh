#!/usr/bin/env bash
# Installs, uses, reinstalls and purges the packages in /mnt. scripts/package-test.sh runs it in a disposable root.
set -euo pipefail
trap 'echo "deb.sh: line $LINENO failed" >&2' ERR
chmod -R a+rX /mnt
cd /mnt
add() { DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" > /dev/null; }
enabled=/etc/systemd/system/multi-user.target.wants/corering.service

add ./corering_*.deb
[ -z "$(dpkg --verify corering)" ]
# No systemd runs here, so this creates the unit's RuntimeDirectory and runs its command as its user.
install -d -o corering /run/corering
read -ra command < <(sed -n 's/^ExecStart=//p' "$enabled")
setpriv --reuid corering --regid corering --clear-groups bash server.sh "${command[@]}"

zgrep -q requirepass /usr/share/man/man1/corering-serve.1.gz
[ "$(bash -c '. /usr/share/bash-completion/completions/corering; COMP_WORDS=(corering sal) COMP_CWORD=1
    _corering corering sal corering; echo "${COMPREPLY[@]}"')" = salvage ]
[ -s /usr/share/corering/alerts.yml ]

add binutils tcc libc6-dev ./corering-dbgsym_*.deb
tcc hello.c -lcorering -o hello
[[ $(./hello) == *'hello from C'* ]]
library=$(realpath /usr/lib/*/libcorering.so)
[[ $(addr2line -i -e "$library" "$(nm -D "$library" | awk '$3 ~ /^corering_open(@|$)/ { print $1 }')") == *ffi/src/db.rs:[1-9]* ]]

# An upgrade keeps the operator's choices.
echo '# mine' >> /etc/corering/corering.toml
rm "$enabled"
dpkg --install corering_*.deb
grep -q '^# mine' /etc/corering/corering.toml
[ ! -L "$enabled" ]

cp /usr/bin/corering .
dpkg --purge corering corering-dbgsym
[ -z "$(find /usr /etc -name '*corering*')" ]
./corering check /var/lib/corering
