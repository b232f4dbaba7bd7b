#!/bin/sh
# Installs, upgrades or removes Palisade on a system without a package for it.
set -eu
umask 022

usage() {
    cat <<'END'
usage: ./install.sh [--witness] [--uninstall]

Installs the agent of Palisade on this host, or upgrades it. Nothing is enabled or started. An agent that is already running
restarts with the new version, unless the new version rejects its configuration. Your configuration is never replaced.

  --witness     installs, upgrades or removes the witness instead of the agent
  --uninstall   removes the program. The agent first moves this host's workloads to other hosts. The configuration, the keys
                and the journal stay

To install into a directory, such as the image of a system, set DESTDIR=DIRECTORY.
END
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

name=palisade uninstall=
for option; do
    case $option in
    --witness) name=palisade-witness ;;
    --uninstall) uninstall=yes ;;
    -h | --help) usage; exit ;;
    *) usage >&2; exit 2 ;;
    esac
done

from=$(cd "$(dirname "$0")" && pwd)/$name
to=${DESTDIR-}
# The files that this script has installed, one in each line.
list=$to/usr/share/$name/installed

if [ -z "$to" ]; then
    [ "$(id -u)" = 0 ] || fail "run this script as root"
    [ -d /run/systemd/system ] ||
        fail "this script needs systemd. Without systemd, copy $from/usr/bin/$name to /usr/bin, and start it with your own service manager"
    for packages in "dpkg-query --search" "rpm --query --file"; do
        # shellcheck disable=SC2086 # a command and its option
        if $packages "/usr/bin/$name" >/dev/null 2>&1; then
            fail "the package $name is installed on this host. Upgrade or remove the package instead"
        fi
    done
fi

# Removes these files, and the folders that are empty then.
remove() {
    cd "$to/"
    while read -r file; do
        rm -f "$file"
        rmdir -p "${file%/*}" 2>/dev/null || true
    done
}

if [ -n "$uninstall" ]; then
    [ -f "$list" ] || fail "$list is missing, so $name was not installed by this script"
    if [ -z "$to" ]; then
        systemctl --quiet disable --now "$name.service" || fail "$name.service did not stop. See 'systemctl status $name'"
        [ "$name" != palisade ] || systemctl --quiet disable --now palisade-web.service || true
        # Afterwards no program is left that knows the services of the workloads.
        [ "$name" != palisade ] || /usr/bin/palisade remote returned 2>/dev/null || true
    fi
    installed=$(cat "$list")
    echo "$installed" | remove
    [ -n "$to" ] || systemctl daemon-reload
    echo "$name was removed. To delete its configuration and keys too, delete $to/etc/$name"
    [ "$name" != palisade ] || echo "The audit log is in $to/var/lib/palisade"
    exit
fi

[ -x "$from/usr/bin/$name" ] || fail "$from is incomplete. Unpack the tarball again"
if [ -z "$to" ] && ! "$from/usr/bin/$name" --version >/dev/null 2>&1; then
    fail "$from/usr/bin/$name does not run. Check that the tarball is for $(uname -m), and that $from is not mounted with noexec"
fi
files=$(cd "$from" && find usr -type f | sort)
hidden=

# First all files beside the installed ones, so that a full disk changes nothing.
for file in $files; do
    mode=644
    [ ! -x "$from/$file" ] || mode=755
    if ! install -D -m "$mode" "$from/$file" "$to/$file.new"; then
        (cd "$to/" && echo "$files" | sed 's/$/.new/' | xargs rm -f)
        fail "nothing was installed"
    fi
done
for file in $files; do
    mv -f "$to/$file.new" "$to/$file"
    # Earlier versions were installed by hand, into /etc, where these files would hide the new ones.
    case $file in
    usr/lib/systemd/system/* | usr/lib/sysusers.d/* | usr/lib/tmpfiles.d/*)
        old=$to/etc/${file#usr/lib/}
        if [ -f "$old" ] && [ ! -L "$old" ]; then
            mv "$old" "$old.old"
            hidden=yes
            echo "renamed $old to $old.old, because it would replace the new file. For your own settings, run 'systemctl edit $name'"
        fi
        ;;
    esac
done
installed="$files
usr/share/$name/installed"
# What only the previous version had.
if [ -f "$list" ]; then
    echo "$installed" | grep -vxFf - "$list" | remove
fi
echo "$installed" >"$list.new"
mv "$list.new" "$list"

first=
case $name in palisade) sample=cluster.toml ;; *) sample=witness.toml ;; esac
if [ ! -e "$to/etc/$name/$sample" ]; then
    first=yes
    install -D -m 644 "$from/usr/share/$name/$sample" "$to/etc/$name/$sample"
fi
# systemd does the rest when the image boots.
[ -z "$to" ] || exit 0

systemd-sysusers "$name.conf"
systemd-tmpfiles --create "$name.conf"
# The link that enables the unit names its old place.
if [ -n "$hidden" ] && systemctl --quiet is-enabled "$name.service"; then
    systemctl --quiet reenable "$name.service"
fi
if [ "$name" = palisade ]; then
    /usr/lib/palisade/after-upgrade
else
    systemctl daemon-reload
    systemctl try-restart palisade-witness.service
fi
if [ -n "$first" ] && [ "$name" = palisade ]; then
    echo "palisade: once Palisade is installed on all hosts, run 'palisade init' on one of them. 'palisade init --help' explains it"
elif [ -n "$first" ]; then
    echo "palisade-witness: set the broker in /etc/palisade-witness/witness.toml, then run 'systemctl enable palisade-witness'"
    echo "To add a cluster, run 'palisade init' with --witness on one of its hosts, or 'palisade keygen witness' if it exists already. The witness starts with the first cluster."
fi
