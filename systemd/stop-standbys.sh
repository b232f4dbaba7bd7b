#!/bin/sh
# A standby of PostgreSQL outlives the agent. At a shutdown it would keep its file system busy until systemd sends SIGTERM to all processes
# at once, and PostgreSQL may then hang for 90 s. So palisade-shutdown.service stops it properly.
[ "$(systemctl is-system-running)" = stopping ] || exit 0

# The processes of workloads whose command line matches.
processes() {
    for pid in $(cat /sys/fs/cgroup/system.slice/palisade-workload-*.service/cgroup.procs 2>/dev/null); do
        ! tr '\0' ' ' <"/proc/$pid/cmdline" | grep -qE "$1" || echo "$pid"
    done 2>/dev/null
}

# The keepers would start the servers again. SIGINT is PostgreSQL's fast shutdown.
for step in 'TERM ^[^ ]*palisade keep-copy [a-z]* postgres ' 'INT ^/usr/lib/postgresql/[0-9]*/bin/postgres '; do
    while pids=$(processes "${step#* }") && [ -n "$pids" ]; do
        # shellcheck disable=SC2086 # a list of numbers
        kill -s "${step%% *}" $pids 2>/dev/null
        sleep 0.1
    done
done
