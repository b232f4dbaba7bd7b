#!/bin/sh
# Makes a signed repository for apt and dnf in a folder, which any web server can serve as it is.
#   sh cross/repository.sh --key KEY --url URL FOLDER [PACKAGE...]
# KEY is a file with a secret OpenPGP key, or the name of a key in your keyring. URL is where the hosts will find FOLDER: https://...,
# http://... or file:///... Without PACKAGE, the packages for x86-64 and ARM are built. Run it again for each release: earlier versions
# stay, so that a host can go back.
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
for tool in gpg=gnupg apt-ftparchive=apt-utils createrepo_c=createrepo-c rpmsign=rpm; do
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
mkdir -p "$folder/deb/pool" "$folder/rpm"
for package; do
    case $package in
    *.deb)
        place=$folder/deb/pool/$(dpkg-deb --show --showformat '${Package}_${Version}_${Architecture}.deb' "$package")
        # Hosts and proxies remember the checksum of a version.
        [ ! -e "$place" ] || cmp -s "$package" "$place" || fail "$place exists with other content. Give the package a new version"
        install -m 644 "$package" "$place"
        ;;
    *.rpm)
        place=$folder/rpm/$(rpm --query --package --nosignature --queryformat '%{NAME}-%{VERSION}-%{RELEASE}.%{ARCH}.rpm' "$package")
        content() {
            rpm --query --package --nosignature --queryformat '%{SHA256HEADER}' "$1"
        }
        if [ -e "$place" ]; then
            [ "$(content "$package")" = "$(content "$place")" ] || fail "$place exists with other content. Give the package a new version"
            continue
        fi
        install -m 644 "$package" "$work/package.rpm"
        rpmsign --define "__gpg $(command -v gpg)" --define "_gpg_name $fingerprint" --addsign "$work/package.rpm" >/dev/null
        install -m 644 "$work/package.rpm" "$place"
        ;;
    *) fail "$package is neither a .deb nor an .rpm" ;;
    esac
done
install -m 644 "$work/palisade.asc" "$folder"
cd "$folder"

# By their hashes, the earlier lists stay valid for a host that is reading the repository just now.
architectures='amd64 arm64 armhf'
for architecture in $architectures; do
    list=dists/stable/main/binary-$architecture
    mkdir -p "deb/$list/by-hash/SHA256"
    (cd deb && apt-ftparchive --arch "$architecture" packages pool) >"deb/$list/Packages"
    cp "deb/$list/Packages" "deb/$list/by-hash/SHA256/$(sha256sum <"deb/$list/Packages" | cut -d ' ' -f 1)"
done
option=APT::FTPArchive::Release
apt-ftparchive -o $option::Origin=Palisade -o $option::Label=Palisade -o $option::Suite=stable -o $option::Codename=stable \
    -o $option::Components=main -o "$option::Architectures=$architectures" -o $option::Acquire-By-Hash=yes \
    -o $option::MD5=false -o $option::SHA1=false -o $option::SHA512=false release deb/dists/stable >"$work/Release"
sign --clearsign --output deb/dists/stable/InRelease.new "$work/Release"
mv deb/dists/stable/InRelease.new deb/dists/stable/InRelease
{
    printf 'Types: deb\nURIs: %s/deb\nSuites: stable\nComponents: main\nSigned-By:\n' "$url"
    sed 's/^$/./; s/^/ /' palisade.asc
} >palisade.sources

createrepo_c --quiet --retain-old-md 2 rpm
sign --detach-sign --output rpm/repodata/repomd.xml.asc rpm/repodata/repomd.xml
printf '[palisade]\nname=Palisade\nbaseurl=%s/rpm\ngpgcheck=1\nrepo_gpgcheck=1\ngpgkey=%s/palisade.asc\n' "$url" "$url" >palisade.repo

for signed in deb/dists/stable/InRelease rpm/repodata/repomd.xml.asc; do
    gpg --verify "$signed" 2>/dev/null || fail "the signature of $PWD/$signed is not valid"
done
echo "$PWD is signed with the key $fingerprint. Serve it as $url, and run one of these commands on a host:"
echo "    curl -fsSo /etc/apt/sources.list.d/palisade.sources $url/palisade.sources"
echo "    curl -fsSo /etc/yum.repos.d/palisade.repo $url/palisade.repo"
