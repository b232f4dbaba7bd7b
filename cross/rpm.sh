#!/bin/sh
# Makes the RPM packages `palisade` and `palisade-witness` from the static programs.
#   sh cross/rpm.sh [TARGET...]     x86_64, aarch64; both unless named
# The packages are target/rpm/*.rpm. rpmbuild is installed if it is missing.
set -eu
cd "$(dirname "$0")/.."
out=$(realpath "${CARGO_TARGET_DIR:-target}")
. cross/profile.sh
[ $# -gt 0 ] || set -- x86_64 aarch64
for machine; do
    case $machine in
    x86_64 | aarch64) ;;
    *) echo "rpm: $machine is not a valid target. Valid are x86_64 and aarch64" >&2; exit 1 ;;
    esac
done
sh tests/packages.sh rpm rpmbuild=rpm

sh cross/stage.sh "$@"
# The same sources make the same packages.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
export SOURCE_DATE_EPOCH
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
[ -n "$release" ] && level=12 || level=1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
for machine; do
    triple=$out/$machine-unknown-linux-musl
    # Neither strips the programs nor compresses the pages again. The rpm of Rocky 9 reads zstd.
    rpmbuild --quiet -bb --target "$machine-linux" \
        --define "version $version" --define "agent $triple/$agent_profile/package/root" --define "witness $triple/board/package/root" \
        --define "_topdir $work" --define "_rpmdir $out/rpm" --define "_rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm" \
        --define "debug_package %{nil}" --define "_build_id_links none" --define "__os_install_post %{nil}" \
        --define "_binary_payload w$level.zstdio" \
        --define "_buildhost localhost" --define "use_source_date_epoch_as_buildtime 1" \
        --define "clamp_mtime_to_source_date_epoch 1" cross/palisade.spec >/dev/null
    for name in palisade palisade-witness; do
        echo "$out/rpm/$name-$version-1.$machine.rpm"
    done
done
