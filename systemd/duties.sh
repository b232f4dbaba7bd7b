#!/bin/sh
# Starts a systemd of its own from this machine's files, and tries there, within the bounds of the units, what the agent, the programs
# that it starts, and the witness have to do. Its network is a loopback; what it writes goes to memory.
#   sh systemd/duties.sh [DIR [SYSTEM]]    ends with `N passed, N failed`
# DIR is where `palisade` and `palisade-witness` are (target/debug). SYSTEM is a directory with another release of Debian (/).
set -u
cd "$(dirname "$0")/.." || exit 1
programs=${1:-${CARGO_TARGET_DIR:-target}/debug}
system=${2:-/}
name=palisade-duties-$$
work=$(mktemp -d)
root=$work/memory/root
nspawn=
disk=

give_up() {
    echo "duties: $*" >&2
    echo "0 passed, 1 failed"
    exit 1
}
[ "$(id -u)" = 0 ] || give_up "run this as root, because it boots a container"
for program in palisade palisade-witness; do
    [ -x "$programs/$program" ] || give_up "$programs/$program does not exist. Run cargo build -p $program"
done
[ -x "$system/usr/bin/restic" ] || give_up "restic is missing. Install the package restic"
[ -x "$system/usr/sbin/lvm" ] || [ -x "$system/sbin/lvm" ] || give_up "lvm is missing. Install the package lvm2"
command -v systemd-nspawn >/dev/null 2>&1 || give_up "systemd-nspawn is missing. Install the package systemd-container"

clean_up() {
    # SIGTERM has it kill all that runs inside.
    [ -n "$nspawn" ] && kill "$nspawn" 2>/dev/null && wait "$nspawn" 2>/dev/null
    [ -n "$disk" ] && losetup --detach "$disk"
    ip netns delete "$name" 2>/dev/null
    umount "$root" 2>/dev/null
    umount "$work/memory" 2>/dev/null
    rm -rf "$work"
}
trap clean_up EXIT
trap 'exit 130' INT TERM

mkdir "$work/memory" && mount -t tmpfs tmpfs "$work/memory" &&
    mkdir "$work/memory/written" "$work/memory/overlay" "$root" &&
    mount -t overlay -o "lowerdir=$system,upperdir=$work/memory/written,workdir=$work/memory/overlay" overlay "$root" ||
    give_up "cannot mount an overlay of this machine's files"

# None of this machine's own services, mounts and names.
rm -rf "$root"/etc/systemd/system/*.wants "$root"/etc/systemd/system/*.requires "$root/etc/palisade" "$root/var/lib/palisade"
: >"$root/etc/fstab"
: >"$root/etc/machine-id"
echo "$name" >"$root/etc/hostname"

units=$root/etc/systemd/system
install -m 755 "$programs/palisade" "$programs/palisade-agent" "$programs/palisade-jobs" "$programs/palisade-web" \
    "$programs/palisade-witness" "$root/usr/bin/"
install -m 644 systemd/palisade*.service "$units/"
install -D -m 644 systemd/palisade.sysusers "$root/etc/sysusers.d/palisade.conf"
install -D -m 644 systemd/palisade-witness.sysusers "$root/etc/sysusers.d/palisade-witness.conf"
install -D -m 644 systemd/palisade-witness.tmpfiles "$root/etc/tmpfiles.d/palisade-witness.conf"
# The same bounds around a list of single duties.
sed -e 's,^ExecStart=.*,ExecStart=/bin/sh /etc/palisade/duties of-agent,' -e 's/^Type=.*/Type=oneshot/' \
    -e '/^Restart=/d' -e '/^WatchdogSec=/d' -e '/^RuntimeDirectory/d' systemd/palisade.service >"$units/duties.service"
sed -e 's,^ExecStart=.*,ExecStart=/bin/sh /etc/palisade/duties of-job,' -e 's/^Type=.*/Type=oneshot/' \
    systemd/palisade-job@.service >"$units/duties-of-job.service"
sed -e 's,^ExecStart=.*,ExecStart=/bin/sleep infinity,' -e '/^StopPropagatedFrom=/d' systemd/palisade-job@.service >"$units/long-job.service"

machine=4c4c4544-0051-3510-8000-b4c04f4d3100
mkdir -p "$root/etc/palisade" "$root/etc/credstore"
install -m 600 /dev/null "$root/etc/credstore/cluster.key"
head -c 32 /dev/urandom | od -An -v -tx1 | tr -d ' \n' >"$root/etc/credstore/cluster.key"
cp -p "$root/etc/credstore/cluster.key" "$root/etc/credstore/witness.key"
mkdir -p "$root/etc/palisade-witness"
cat >"$root/etc/palisade-witness/witness.toml" <<END
broker = "mqtt://127.0.0.1:1883"

[[cluster]]
name = "duties"
keys = [ { id = 1, credential = "witness.key" } ]
lease = "1s"
drift = "1%"
END
cat >"$root/etc/palisade/cluster.toml" <<END
[cluster]
name = "duties"
keys = [ { id = 1, credential = "cluster.key" } ]

[health]
after = 1
back = 1
l2 = "1s"

[[host]]
id = 0
name = "a"
machine = "$machine"
links = ["127.0.0.1:7411"]

[[host]]
id = 1
name = "b"
machine = "4c4c4544-0051-3510-8000-b4c04f4d3101"
links = ["127.0.0.2:7411"]

[[probe]]
name = "gateway"
kind = "gateway"
address = "127.0.0.1"
every = "1s"
timeout = "1s"

[[probe]]
name = "clock"
kind = "clock"
every = "1s"
timeout = "1s"

[[backup]]
name = "hosts"
cluster = true
restic = { repository = "/mnt/backup", password = { credential = "backup.pass" }, environment = { credential = "backup.env" } }
before = ["/etc/palisade/snapshot", "mount"]
after = ["/etc/palisade/snapshot", "unmount"]
prove = { check = ["/etc/palisade/snapshot", "check"] }

[[notify]]
name = "chat"
webhook = { credential = "chat.url" }
END
# Credentials of each kind, which only the agent's unit names.
install -m 600 /dev/null "$root/root/backup.pass"
echo "$name" >"$root/root/backup.pass"
mkdir "$units/palisade.service.d" "$root/etc/palisade/mounted"
cat >"$units/palisade.service.d/credentials.conf" <<END
[Service]
LoadCredential=backup.pass:/root/backup.pass
SetCredential=backup.env:RESTIC_CACHE_DIR=/srv/cache
LoadCredentialEncrypted=chat.url:/root/chat.url
END
install -m 755 /dev/stdin "$root/etc/palisade/snapshot" <<'END'
#!/bin/sh
set -eu
at=/etc/palisade/mounted
case $1 in
mount) mount -t tmpfs tmpfs $at && echo frozen >$at/file ;;
unmount) umount $at && touch /srv/unmounted ;;
check)
    grep frozen "$PALISADE_FOLDER$at/file"
    touch "$PALISADE_FOLDER/own"
    if touch /srv/live || touch /mnt/backup/live || mount -o remount,rw /mnt || curl -s http://127.0.0.1:8080/ || pgrep -x systemd; then
        echo "the check is not in a sandbox" >&2
        exit 1
    fi
    ;;
esac
END
cat >"$root/etc/palisade/chat.py" <<'END'
from http.server import BaseHTTPRequestHandler, HTTPServer
class Chat(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200 if self.path == "/hook" else 404)
        self.end_headers()
HTTPServer(("127.0.0.1", 8080), Chat).serve_forever()
END

# A line is one duty: its name, and a command that a shell runs within the bounds. `!` before the name: it must not be possible.
cat >"$root/etc/palisade/of-agent" <<'END'
write to the kernel's log|echo 'palisade: last words' >>/dev/kmsg
change the firewall|nft add table inet palisade && nft delete table inet palisade
run a fence agent (Python, with its own terminal)|python3 -c 'import pexpect; assert b"on" in pexpect.spawn("echo on").read()'
run a fence agent of ClusterLabs|fence_ipmilan -o metadata >/dev/null
add an address|ip address add 10.99.0.1/32 dev lo && ip address delete 10.99.0.1/32 dev lo
announce an address|python3 -c 'import socket; socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)'
use ssh|ssh -o BatchMode=yes -p 1 127.0.0.1 true 2>&1 | grep 'Connection refused'
use libvirt|virsh -c test:///default list
ask systemd over D-Bus|systemctl show -P ActiveState dbus.service
write to a storage|echo x >/srv/.palisade-duties
see other processes|grep -q systemd /proc/1/comm
open a watchdog whose driver was loaded later|grep -q watchdog /proc/misc || { : </dev/late; } 2>&1 | grep 'No such device'
!cannot set the clock|date -s 2000-01-01
!cannot change programs|touch /usr/bin/palisade
!cannot change the configuration|touch /etc/palisade/cluster.toml
!cannot mount a file system|mount -t tmpfs tmpfs /mnt
!cannot create a device|mknod /tmp/disk b 8 0
END
cat >"$root/etc/palisade/of-job" <<'END'
a job's program lets LVM note a change|vgcreate --devices /dev/spare --driverloaded n duties /dev/spare && test -s /etc/lvm/backup/duties
a job's program locks its memory and raises its priority, as LVM does|nice -n -28 python3 -c 'import ctypes, os; a = bytes(32 << 20); assert os.nice(0) == -18 and ctypes.CDLL(None).mlockall(1) == 0'
a job's program mounts a disk|mkfs.ext4 -qF /dev/spare && mount -o ro /dev/spare /media && umount /media
!a job's program cannot change the configuration|touch /etc/palisade/cluster.toml
END
cat >"$root/etc/palisade/duties" <<'END'
while IFS='|' read -r duty command; do
    sh -c "$command" </dev/null >/tmp/said 2>&1
    status=$?
    case $duty in !*) [ $status -ne 0 ] ;; *) [ $status -eq 0 ] ;; esac && echo "PASS ${duty#!}" && continue
    tail -n 3 /tmp/said
    echo "FAIL ${duty#!} (status $status)"
done <"/etc/palisade/$1" >>/srv/duties
END

ip netns add "$name" && ip -n "$name" link set lo up || give_up "cannot create a network namespace"
SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 systemd-nspawn --quiet --boot --directory="$root" --machine="$name" --capability=all \
    --register=no --keep-unit --network-namespace-path="/run/netns/$name" </dev/null >"$work/console" 2>&1 &
nspawn=$!

inside() {
    # shellcheck disable=SC2086 # its options
    nsenter --target "$leader" --mount --uts --ipc --net --pid --cgroup -- "$@"
}
# Its first process, once it has a socket to be asked at.
await_boot() {
    for _ in $(seq 200); do
        leader=$(cat "/proc/$nspawn/task/$nspawn/children" 2>/dev/null | tr ' ' '\n' | while read -r child; do
            grep -qx systemd "/proc/$child/comm" 2>/dev/null && echo "$child"
        done)
        [ -n "$leader" ] && inside systemctl is-active --quiet multi-user.target 2>/dev/null && return 0
        kill -0 "$nspawn" 2>/dev/null || return 1
        sleep 0.1
    done
    return 1
}
await_boot || { tail -n 20 "$work/console"; give_up "the container did not boot"; }

# A machine's identity, and a kernel's log of its own.
inside mount -t tmpfs tmpfs /sys/class
inside sh -c "mkdir -p /sys/class/dmi/id && echo $machine >/sys/class/dmi/id/product_uuid && : >/dev/kmsg"

# Without a driver behind it; where this machine has one nobody touches it.
inside mknod /dev/late c 10 130
inside systemctl start duties.service || inside journalctl --no-pager -o cat -n 20 -u duties.service
truncate -s 16M "$work/memory/disk" && disk=$(losetup --find --show "$work/memory/disk") || give_up "cannot create a loop device"
# shellcheck disable=SC2046 # its two numbers
inside mknod /dev/spare b $(stat -c '%Hr %Lr' "$disk")
inside systemctl start duties-of-job.service || inside journalctl --no-pager -o cat -n 20 -u duties-of-job.service
cat "$root/srv/duties"
passed=$(grep -c '^PASS' "$root/srv/duties")
failed=$(grep -c '^FAIL' "$root/srv/duties")

# The agent itself, by its unit as it is. A condition is looked at for ten seconds.
check() {
    what=$1
    shift
    for _ in $(seq "${tries:-100}"); do
        if said=$("$@" 2>&1); then
            passed=$((passed + 1))
            echo "PASS $what"
            return
        fi
        sleep 0.1
    done
    failed=$((failed + 1))
    echo "$said" | tail -n 5
    echo "FAIL $what"
}
# The same for a command that waits for its own result.
once() {
    tries=1
    check "$@"
    tries=
}
journal_says() {
    cat "$root"/var/lib/palisade/journal/*.jsonl | grep -aqF "$1"
}
# What cannot be looked at is `unknown`.
knows() {
    inside curl -s --unix-socket /run/palisade/agent.sock http://agent/metrics |
        grep -E "^palisade_probe_verdict\{probe=\"$1\",.*verdict=\"($2)\"} 1"
}
# A disk of its own for the backup.
inside mount -t tmpfs tmpfs /mnt
RESTIC_PASSWORD_FILE=/root/backup.pass inside restic --quiet --no-cache --repo /mnt/backup init
echo http://127.0.0.1:8080/hook | inside systemd-creds encrypt --with-key=host --name=chat.url - /root/chat.url 2>/dev/null
inside systemd-run --quiet python3 /etc/palisade/chat.py
check "the agent starts, with its key as a credential" inside systemctl start palisade
check "a backup runs in a unit of its own, with the agent's credential as its password" inside palisade backup run hosts
check "... and the agent knows its result" knows backup-hosts healthy
check "... and with another credential as its environment" test -d "$root/srv/cache"
check "... and its own programs mount and unmount a snapshot" test -e "$root/srv/unmounted"
once "a proof restores it in a unit of its own, and runs its check in a sandbox" inside palisade backup prove hosts
once "palisade restore reads the agent's credentials, whatever the shell has set for restic" \
    inside env RESTIC_PASSWORD_COMMAND=false RESTIC_REPOSITORY_FILE=/etc/hostname \
    palisade restore hosts --as /srv/copy --only /etc/palisade/mounted --yes
once "a webhook reads its URL from an encrypted credential" inside palisade notify test chat
once "palisade check config reads these credentials" inside sh -c 'palisade check config >/run/said && ! grep "backup.*not checked" /run/said'
# A backup that hangs, with a child of its own. The check of the repository may begin at any time, and gets the real restic.
cat >"$root/usr/local/bin/restic" <<'END'
#!/bin/sh
grep -q palisade-job@backup-hosts.service /proc/self/cgroup || exec /usr/bin/restic "$@"
sleep 54321 &
sleep 54321
END
chmod 755 "$root/usr/local/bin/restic"
inside sh -c 'touch /run/palisade/jobs/backup-hosts.asked && systemctl start palisade-job@backup-hosts'
check "a backup starts other programs" inside pgrep -f 'sleep [5]4321'
inside systemctl kill --kill-who=main --signal=KILL palisade-job@backup-hosts
check "... which end if its program is killed" inside sh -c '! ps -eo pid,etimes,cgroup:80,args | grep "sleep [5]4321"'
check "... and it counts as failed" knows backup-hosts failed
rm "$root/usr/local/bin/restic"
check "the agent can ping the gateway" knows gateway healthy
check "the agent can read the clock's state" knows clock "healthy|degraded|failed"
check "the agent reloads" inside systemctl reload palisade
# It checks, and a running agent cannot take it.
printf '\n[timing]\nlease = "2s"\n' >>"$root/etc/palisade/cluster.toml"
refuses_reload() {
    ! inside systemctl reload palisade && inside journalctl --no-pager -o cat -u palisade | grep 'rejected: .*lease.* and .*drift'
}
check "... and a reload with an unsuitable configuration fails with the reason" refuses_reload
sed -i '/^\[timing\]/,$d' "$root/etc/palisade/cluster.toml"
inside systemctl start long-job
check "systemctl restart palisade works" inside systemctl restart palisade
check "... and the agent announces it to the cluster" journal_says '"kind":"away"'
check "... and the agent resumes its previous state" journal_says '"resumed":true'
check "... and a job that runs on keeps the credentials" inside sh -c \
    'cmp /root/backup.pass "/proc/$(systemctl show -P MainPID long-job)/root/run/palisade/credentials/backup.pass"'
inside systemctl stop long-job
# Its file is gone for a while.
inside mv /usr/bin/palisade /usr/bin/palisade.away
inside systemctl restart --no-block palisade
waits_to_start() {
    inside systemctl show -P ActiveState palisade-again | grep activating
}
check "systemd waits before it retries a missing agent" waits_to_start
inside mv /usr/bin/palisade.away /usr/bin/palisade
check "... and starts the agent once it is there" inside sh -c 'sleep 0.2; systemctl --quiet is-active palisade'
check "palisade web starts the page as its own user, on port 443" inside sh -c 'palisade web --listen 127.0.0.1:443 >/run/web.said'
check "... and the page reads the agent's state" inside sh -c \
    'curl -s --cacert /etc/palisade/web/certificate.pem -H "Authorization: Bearer $(head -n 1 /run/web.said)" https://127.0.0.1/v1/status |
        grep \"name\":\"duties\"'
# The files of the page, as administrators have them.
inside sh -c 'cd /run && exec 2>/dev/null
    new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    $new -subj /CN=root -keyout root.key -out root.pem
    $new -subj /CN=middle -CA root.pem -CAkey root.key -keyout middle.key -out middle.pem
    $new -subj /CN=page -CA middle.pem -CAkey middle.key -addext subjectAltName=IP:127.0.0.1 -keyout page.key -out page.pem
    cat root.pem middle.pem page.pem page.key >all.pem && ln -s all.pem link.pem
    curl -sk -c jar -H "Sec-Fetch-Site: same-origin" -d "token=$(head -n 1 web.said)" https://127.0.0.1/login'
check "a second --name keeps the first one" inside sh -c 'palisade web --name one.lan && palisade web --name two.lan &&
    curl -sS --cacert /etc/palisade/web/certificate.pem --resolve one.lan:443:127.0.0.1 https://one.lan/login'
check "the page takes a link to one file with the chain in reverse order and the key" inside sh -c \
    'palisade web --certificate /run/link.pem && ! grep "PRIVATE KEY" /etc/palisade/web/certificate.pem && curl -sS --cacert /run/root.pem https://127.0.0.1/login'
check "a broker that does not answer leaves the page as it was" inside sh -c \
    '! palisade web --broker mqtt://127.0.0.1:1 && ! grep broker /etc/palisade/web/web.toml && systemctl is-active palisade-web'
check "a login outlasts these restarts" inside curl -sfk -b /run/jar https://127.0.0.1/orders
check "systemctl stop palisade works" inside systemctl stop palisade
check "... and the agent leaves the cluster" journal_says '"kind":"left"'
check "... and palisade-jobs ends" inside sh -c '! systemctl --quiet is-active palisade-jobs'

inside mosquitto -d -p 1883
check "the witness starts as its own user, with its key as a credential" inside systemctl start palisade-witness
witness_says() {
    inside journalctl --no-pager -o cat -u palisade-witness | grep "$1"
}
check "... and subscribes at the broker" witness_says "listening"
check "... with its memory locked" inside sh -c \
    'grep -q "VmLck:.*[1-9]" "/proc/$(systemctl show -P MainPID palisade-witness)/status"'

# Once more, with everything else.
mkdir -p "$root/var/log/journal" && inside journalctl --flush
check "the agent starts again" inside systemctl start palisade
inside systemctl poweroff
wait "$nspawn"
nspawn=
left_twice() {
    [ "$(cat "$root"/var/lib/palisade/journal/*.jsonl | tr -d '\0' | grep -cF '"kind":"left"')" = 2 ]
}
check "... and leaves the cluster at a shutdown" left_twice
# It asks over the message bus whether it is a restart.
bus_was_there() {
    ! journalctl -D "$root/var/log/journal" -u palisade -o cat --no-pager | grep 'Assuming a stop'
}
check "... before D-Bus is stopped" bus_was_there

echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
