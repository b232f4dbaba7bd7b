#!/bin/sh
# Installs what the tests and the benchmarks of the device drivers talk to: ipmi_sim, ipmitool, fence agents, openssl (Debian
# packages), and pyghmi and sushy-tools in a Python environment of their own.
#   install.sh [VENV]    VENV defaults to .lab/venv
set -eu
here=$(cd "$(dirname "$0")" && pwd)
venv=${1:-$here/../../.lab/venv}

sh "$here/../packages.sh" peers ipmi_sim=openipmi ipmitool=ipmitool 'fence_ipmilan=fence-agents-ipmilan|fence-agents' \
    openssl=openssl /usr/bin/python3=python3
sh "$here/../packages.sh" peers "$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')/ensurepip=python3-venv"

# Its programs name this path, which has to outlive the checkout.
mkdir -p "$venv"
venv=$(cd "$venv" && pwd -P)
wanted="pyghmi==1.6.20 sushy-tools==2.2.0"
stamp="$wanted, $(/usr/bin/python3 --version)"
exec 9<"$venv"
flock 9
if [ "$(cat "$venv/stamp" 2>/dev/null)" != "$stamp" ]; then
    echo "peers: installing pyghmi and sushy-tools from PyPI into $venv"
    /usr/bin/python3 -m venv --clear "$venv"
    # shellcheck disable=SC2086 # a list of packages
    "$venv/bin/pip" install --quiet --disable-pip-version-check $wanted
    echo "$stamp" >"$venv/stamp"
fi
