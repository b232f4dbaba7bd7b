#!/bin/sh
# Times `palisade backup list` and `restic snapshots` by turns, with 5,000 snapshots. Run it as root: list-speed.sh [FOLDER OF THE PROGRAMS]
set -eu
[ -n "${PALISADE_OWN_MOUNTS-}" ] || exec env PALISADE_OWN_MOUNTS=yes unshare --mount sh "$0" "$@"
palisade=$(cd "${1:-target/shipped}" && pwd)/palisade
mkdir -p /etc/palisade
mount -t tmpfs tmpfs /etc/palisade
mount -t tmpfs tmpfs /run
cd /run
umask 077
echo secret >password
export RESTIC_REPOSITORY=/run/repository RESTIC_PASSWORD_FILE=/run/password RESTIC_CACHE_DIR=/run/cache
machine=00000001-0000-0000-0000-000000000001
cat >/etc/palisade/cluster.toml <<END
cluster = { name = "t", keys = [{ id = 1, file = "/run/key" }] }
host = [{ id = 0, name = "a", machine = "$machine", links = ["10.0.0.1:7411"] }]
workload = [{ id = 1, name = "shop", hosts = ["a"], systemd = "shop.service" }]
backup = [{ name = "shop", workload = "shop", restic = { repository = "/run/repository", paths = ["/etc/palisade"], password = { file = "/run/password" } } }]
END
restic -q init
restic -q backup --host shop --tag "palisade-cluster=t,palisade-machine=$machine" /etc/palisade
restic -q tag --add copy
# A tag gives a snapshot a new file. With the old files put back, each round doubles their number.
for round in $(seq 13); do
    cp -al repository/snapshots before
    restic -q tag --set "palisade-cluster=t,palisade-machine=$machine,round-$round"
    find before -type f -exec mv -t repository/snapshots {} +
    rm -r before
done >/dev/null
find repository/snapshots -type f | tail -n +5001 | xargs rm
milliseconds() {
    begun=$(date +%s%N)
    "$@" >listed 2>/dev/null
    echo $((($(date +%s%N) - begun) / 1000000))
}
echo "$("$palisade" backup list shop 2>/dev/null | grep -c /run/repository) snapshots"
for _ in 1 2 3 4 5 6 7; do
    alone=$(milliseconds restic snapshots --json --no-lock) own=$(milliseconds "$palisade" backup list shop)
    echo "$((own * 100 / alone)) %: restic $alone ms, palisade $own ms"
done | sort -n | sed '4s/^/figure: the median is /'
