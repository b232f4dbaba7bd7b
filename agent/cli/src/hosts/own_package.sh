# Rebuilds the Debian package `palisade` from its installed files, and writes it to standard output. This is
# needed because apt does not keep the original .deb file.
set -eu
changed=$(dpkg --verify palisade | grep -v '^missing .* /usr/share/' || true)
[ -z "$changed" ] || { echo "its files were changed on this host: $changed" >&2; exit 1; }
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/root/DEBIAN"
dpkg-query --status palisade | sed '/^Status:/d; /^Config-Version:/d; /^Conffiles:/d; /^ \/etc\//d' >"$work/root/DEBIAN/control"
for file in $(dpkg-query --control-list palisade); do
    dpkg-query --control-show palisade "$file" >"$work/root/DEBIAN/$file"
    case $file in pre* | post*) chmod 755 "$work/root/DEBIAN/$file" ;; esac
done
dpkg-query --listfiles palisade | grep '^/usr/' | while read -r file; do
    [ ! -f "$file" ] || cp --archive --parents "$file" "$work/root"
done
dpkg-deb --root-owner-group -Zgzip -z1 --build "$work/root" "$work/package.deb" >/dev/null
cat "$work/package.deb"
