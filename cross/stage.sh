#!/bin/sh
# Builds the programs and lays out the files of both packages as they lie on a host. deb.sh, rpm.sh and tar.sh pack these files.
#   sh cross/stage.sh TARGET...     x86_64, aarch64, armv7
# The files of `palisade` are in target/TRIPLE/PROFILE/package/root, those of `palisade-witness` in target/TRIPLE/board/package/root.
set -eu
cd "$(dirname "$0")/.."
out=${CARGO_TARGET_DIR:-target}
. cross/profile.sh

fail() {
    echo "stage: $*" >&2
    exit 1
}

for machine; do
    case $machine in
    x86_64 | aarch64 | armv7) ;;
    *) fail "$machine is not a valid target. Valid are x86_64, aarch64 and armv7" ;;
    esac
done

# build_agent TARGET
build_agent() {
    if [ "$agent_profile" != lab ]; then
        sh cross/build.sh --only palisade "$1"
        return
    fi
    [ "$1" = "$(uname -m)" ] || fail "PALISADE_PROFILE=lab makes packages only for this machine, not for $1"
    # tests/all.sh has built them. With another date, cargo would build all that stands on C anew.
    [ -n "${PALISADE_TESTS_BUILT-}" ] || env -u SOURCE_DATE_EPOCH cargo build --quiet --locked --bins
    place=$out/$1-unknown-linux-musl/lab
    mkdir -p "$place"
    for name in palisade palisade-agent palisade-jobs palisade-web; do
        [ "$place/$name" -nt "$out/debug/$name" ] || strip -o "$place/$name" "$out/debug/$name"
    done
}

# What comes from the command line itself, by a program that runs here.
papers() {
    build_agent "$(uname -m)"
    program=$out/$(uname -m)-unknown-linux-musl/$agent_profile/palisade
    rm -rf "$out/papers"
    "$program" man "$out/papers/man" >/dev/null
    gzip -9n "$out"/papers/man/*.[15]
    mkdir -p "$out/papers/completions"
    for shell in bash zsh fish; do
        "$program" completions "$shell" >"$out/papers/completions/$shell"
    done
}

# The libraries that are linked into a program, with the licences that want to be passed on with it; each text once.
third_party() {
    texts=$(mktemp -d)
    cargo tree --locked --package "$1" --target "$2" --edges normal,no-proc-macro --prefix none --format '{p}|{l}' |
        grep -v "($PWD" | sed 's/ (\*)$//' | sort -u |
        while IFS='|' read -r crate licence; do
            printf '%s, %s:' "$crate" "$licence"
            for file in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$(echo "$crate" | sed 's/ v/-/')"/*; do
                case ${file##*/} in
                [Ll][Ii][Cc][Ee][Nn][CcSs][Ee]* | COPYING* | COPYRIGHT* | NOTICE*) [ -f "$file" ] || continue ;;
                *) continue ;;
                esac
                digest=$(sha256sum <"$file" | cut -c 1-12)
                cp "$file" "$texts/$digest"
                printf ' %s' "$digest"
            done
            echo
        done
    for text in "$texts"/*; do
        printf '\n======== %s ========\n\n' "${text##*/}"
        cat "$text"
    done
    rm -rf "$texts"
}

# put MODE FILE PLACE: a file of this folder, where it lies on a host.
put() {
    install -D -m "$1" "$2" "$root/usr/$3"
}

# What agent and witness have both, by one name.
common() {
    name=$1 target=$2 profile=$3
    built=$out/$target/$profile/$name
    [ -x "$built" ] || fail "$built does not exist. Run sh cross/build.sh"
    root=$out/$target/$profile/package/root
    rm -rf "${root%/root}"
    put 755 "$built" "bin/$name"
    put 644 "systemd/$name.service" "lib/systemd/system/$name.service"
    put 644 "systemd/$name.sysusers" "lib/sysusers.d/$name.conf"
    put 644 "systemd/$name.tmpfiles" "lib/tmpfiles.d/$name.conf"
    put 644 LICENSE "share/licenses/$name/LICENSE"
    doc=$root/usr/share/doc/$name
    mkdir -p "$doc"
    # With their folders: the manual links to them.
    (cd agent && git ls-files manual monitoring daemon/doc web/openapi.yaml | tar -cT -) | tar -xC "$doc" --no-same-owner
    third_party "$name" "$target" | gzip -9n >"$doc/third-party.gz"
    gzip -9n <CHANGELOG.md >"$doc/changelog.gz"
    [ -z "$release" ] || gzip -9n <"$built.cdx.json" >"$doc/sbom.cdx.json.gz"
}

agent() {
    common palisade "$1" "$agent_profile"
    put 755 "$out/$1/$agent_profile/palisade-agent" bin/palisade-agent
    put 755 "$out/$1/$agent_profile/palisade-jobs" bin/palisade-jobs
    put 755 "$out/$1/$agent_profile/palisade-web" bin/palisade-web
    for unit in palisade-again.service palisade-jobs.service palisade-job@.service palisade-plan@.service palisade-push@.service \
        palisade-live-restore@.service palisade-shutdown.service palisade-web.service; do
        put 644 "systemd/$unit" "lib/systemd/system/$unit"
    done
    put 644 systemd/palisade.sleep lib/systemd/system/sleep.target.d/palisade.conf
    put 644 systemd/palisade.firewalld lib/firewalld/services/palisade.xml
    put 755 systemd/after-upgrade.sh lib/palisade/after-upgrade
    put 755 systemd/stop-standbys.sh lib/palisade/stop-standbys
    put 755 systemd/update.sh lib/palisade/update
    git ls-files cross/ansible | while read -r file; do
        put 644 "$file" "share/palisade/${file#cross/}"
    done
    put 644 cross/debian/cluster.toml share/palisade/cluster.toml
    for section in 1 5; do
        mkdir -p "$root/usr/share/man/man$section"
        cp "$out"/papers/man/*."$section.gz" "$root/usr/share/man/man$section"
    done
    put 644 "$out/papers/completions/bash" share/bash-completion/completions/palisade
    put 644 "$out/papers/completions/zsh" share/zsh/site-functions/_palisade
    put 644 "$out/papers/completions/fish" share/fish/vendor_completions.d/palisade.fish
}

witness() {
    common palisade-witness "$1" board
    put 644 cross/debian/witness.toml share/palisade-witness/witness.toml
    mkdir -p "$root/usr/share/man/man8"
    gzip -9n <cross/debian/palisade-witness.8 >"$root/usr/share/man/man8/palisade-witness.8.gz"
}

umask 022
papers
for machine; do
    [ "$machine" = "$(uname -m)" ] || build_agent "$machine"
    sh cross/build.sh --only witness "$machine"
    case $machine in
    armv7) target=armv7-unknown-linux-gnueabihf ;;
    *) target=$machine-unknown-linux-musl ;;
    esac
    progress "collecting the manual and the licences"
    agent "$target"
    witness "$target"
done
