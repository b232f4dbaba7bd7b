#!/bin/sh
# Makes a signed repository for apt and dnf in a folder, which any web server can serve as it is.
#   sh cross/repository.sh --key KEY --url URL FOLDER [PACKAGE...]
# KEY is a file with a secret OpenPGP key, or the name of a key in your keyring. URL is where the hosts will find FOLDER: https://...,
# http://... or file:///... Without PACKAGE, the packages for x86-64 and ARM are built. Run it again for each release: earlier versions
# stay, so that a host can go back. Only what the command names, or what the key has signed before, is signed.
set -eu
here=$(cd "$(dirname "$0")" && pwd)

fail() {
    echo "repository: $*" >&2
    exit 1
}

key= url=
while [ $# -ge 2 ]; do
    case $1 in
    --key) key=$2 ;;
    --url) url=${2%/} ;;
    *) break ;;
    esac
    shift 2
done
[ -n "$key" ] && [ -n "$url" ] && [ $# -ge 1 ] || fail "usage: sh cross/repository.sh --key KEY --url URL FOLDER [PACKAGE...]"
echo "$url" | grep -qxE '(https?://|file:///)[^[:space:]]+' || fail "\`$url\` is not a valid URL. Write https://HOST/PATH or file:///PATH"
folder=$1
shift
for tool in gpg=gnupg gpgv=gpgv apt-ftparchive=apt-utils createrepo_c=createrepo-c rpmsign=rpm; do
    command -v "${tool%=*}" >/dev/null || fail "${tool%=*} is missing. Run \`apt install ${tool#*=}\`"
done

work=$(mktemp -d)
trap 'GNUPGHOME=$work/keys gpgconf --kill all; rm -rf "$work"' EXIT
mkdir -m 700 "$work/keys"
if [ -f "$key" ]; then
    export GNUPGHOME="$work/keys"
    gpg --quiet --import "$key" || fail "$key is not an OpenPGP key. Export one with \`gpg --armor --export-secret-keys NAME\`"
    name=
else
    name=$key
fi
fingerprint=$(gpg --with-colons --list-secret-keys ${name:+"$name"} | awk -F : '$1 == "sec" { wanted = 1 } $1 == "fpr" && wanted { print $10; wanted = 0 }')
[ "$(echo "$fingerprint" | wc -w)" = 1 ] || fail "$key must name exactly one secret key. To make one, run \`gpg --quick-generate-key NAME rsa4096 sign never\`"
sign() {
    gpg --yes --local-user "$fingerprint" --digest-algo SHA256 --armor "$@"
}
echo | sign --detach-sign >/dev/null || fail "the key $fingerprint cannot sign. Check its passphrase, and that it has not expired"
gpg --armor --export "$fingerprint" >"$work/palisade.asc"
[ ! -e "$folder/palisade.asc" ] || gpg --with-colons --show-keys "$folder/palisade.asc" | grep -q ":$fingerprint:" ||
    fail "$folder is signed with another key, so its hosts would reject this one. Use that key, or a new folder"

if [ $# -eq 0 ]; then
    sh "$here/deb.sh" >"$work/built"
    sh "$here/rpm.sh" >>"$work/built"
    # shellcheck disable=SC2046 # a list of files
    set -- $(cd "$here/.." && grep -E '\.(deb|rpm)$' "$work/built" | xargs realpath)
fi

umask 022
mkdir -p "$folder/deb/pool" "$folder/rpm" "$work/deb/pool" "$work/rpm" "$work/rpmdb"
# A stranger may be able to write to the folder. So the lists are made of copies, each of which was checked.
architectures='amd64 arm64 armhf'
sum() {
    sha256sum <"$1" | cut -d ' ' -f 1
}
gpg --export "$fingerprint" >"$work/key"
: >"$work/signed"
if [ -e "$folder/deb/dists/stable/InRelease" ]; then
    gpgv --quiet --keyring "$work/key" --output "$work/previous" "$folder/deb/dists/stable/InRelease" 2>/dev/null ||
        fail "$folder/deb/dists/stable/InRelease was changed, or is signed with another key. Remove it, and name all packages that are to stay"
    for hash in $(awk '$3 ~ /\/Packages$/ && length($1) == 64 { print $1 }' "$work/previous"); do
        for architecture in $architectures; do
            cp "$folder/deb/dists/stable/main/binary-$architecture/by-hash/SHA256/$hash" "$work/list" 2>/dev/null &&
                [ "$(sum "$work/list")" = "$hash" ] && cat "$work/list" >>"$work/signed" || true
        done
    done
fi
rpm --dbpath "$work/rpmdb" --import "$work/palisade.asc"
for found in "$folder"/deb/pool/* "$folder"/rpm/*.rpm; do
    [ -f "$found" ] || continue
    copy=$work${found#"$folder"}
    cp "$found" "$copy"
    case $copy in
    *.rpm) LC_ALL=C rpm --dbpath "$work/rpmdb" --checksig "$copy" 2>/dev/null | grep -q ': digests signatures OK$' ;;
    *) grep -qx "SHA256: $(sum "$copy")" "$work/signed" ;;
    esac || {
        rm "$copy"
        echo "repository: warning: this key has not signed $found, so the repository leaves it out unless the command names it" >&2
    }
done
for package; do
    case $package in
    *.deb)
        place=deb/pool/$(dpkg-deb --show --showformat '${Package}_${Version}_${Architecture}.deb' "$package")
        # Hosts and proxies remember the checksum of a version.
        [ ! -e "$work/$place" ] || cmp -s "$package" "$work/$place" || fail "$folder/$place exists with other content. Give the package a new version"
        install -m 644 "$package" "$work/$place"
        ;;
    *.rpm)
        place=rpm/$(rpm --query --package --nosignature --queryformat '%{NAME}-%{VERSION}-%{RELEASE}.%{ARCH}.rpm' "$package")
        content() {
            rpm --query --package --nosignature --queryformat '%{SHA256HEADER}' "$1"
        }
        if [ -e "$work/$place" ]; then
            [ "$(content "$package")" = "$(content "$work/$place")" ] || fail "$folder/$place exists with other content. Give the package a new version"
            continue
        fi
        install -m 644 "$package" "$work/$place"
        rpmsign --define "__gpg $(command -v gpg)" --define "_gpg_name $fingerprint" --addsign "$work/$place" >/dev/null
        ;;
    *) fail "$package is neither a .deb nor an .rpm" ;;
    esac
    install -m 644 "$work/$place" "$folder/$place"
done
install -m 644 "$work/palisade.asc" "$folder"
folder=$(realpath "$folder")
cd "$work"

for architecture in $architectures; do
    mkdir -p "deb/dists/stable/main/binary-$architecture"
    (cd deb && apt-ftparchive --arch "$architecture" packages pool) >"deb/dists/stable/main/binary-$architecture/Packages"
done
option=APT::FTPArchive::Release
apt-ftparchive -o $option::Origin=Palisade -o $option::Label=Palisade -o $option::Suite=stable -o $option::Codename=stable \
    -o $option::Components=main -o "$option::Architectures=$architectures" -o $option::Acquire-By-Hash=yes \
    -o $option::MD5=false -o $option::SHA1=false -o $option::SHA512=false release deb/dists/stable >Release
sign --clearsign --output InRelease Release
createrepo_c --quiet rpm
sign --detach-sign --output repomd.xml.asc rpm/repodata/repomd.xml

# By their hashes, the earlier lists stay valid for a host that is reading the repository just now.
for list in deb/dists/stable/main/*/Packages; do
    install -D -m 644 "$list" "$folder/${list%/*}/by-hash/SHA256/$(sum "$list")"
    install -m 644 "$list" "$folder/$list"
done
install -m 644 InRelease "$folder/deb/dists/stable/InRelease.new"
mv "$folder/deb/dists/stable/InRelease.new" "$folder/deb/dists/stable/InRelease"
install -D -m 644 -t "$folder/rpm/repodata" rpm/repodata/*-* rpm/repodata/repomd.xml repomd.xml.asc
cd "$folder"
{
    printf 'Types: deb\nURIs: %s/deb\nSuites: stable\nComponents: main\nSigned-By:\n' "$url"
    sed 's/^$/./; s/^/ /' "$work/palisade.asc"
} >palisade.sources
printf '[palisade]\nname=Palisade\nbaseurl=%s/rpm\ngpgcheck=1\nrepo_gpgcheck=1\ngpgkey=%s/palisade.asc\n' "$url" "$url" >palisade.repo

for signed in deb/dists/stable/InRelease rpm/repodata/repomd.xml.asc; do
    gpg --verify "$signed" 2>/dev/null || fail "the signature of $PWD/$signed is not valid"
done
echo "$PWD is signed with the key $fingerprint. Serve it as $url, and run one of these commands on a host:"
echo "    curl -fsSo /etc/apt/sources.list.d/palisade.sources $url/palisade.sources"
echo "    curl -fsSo /etc/yum.repos.d/palisade.repo $url/palisade.repo"
