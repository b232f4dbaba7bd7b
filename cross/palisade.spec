# The packages for Rocky Linux and AlmaLinux. cross/rpm.sh gives `version`, and `agent` and `witness`, where the staged files are.
Name: palisade
Version: %{version}
Release: 1
Summary: High availability and disaster recovery for small clusters
License: Apache-2.0
Vendor: The Palisade developers
# The programs are static.
AutoReqProv: no
Requires: systemd
Requires(post): coreutils, systemd
Requires(preun): systemd
Recommends: iputils, iproute, iproute-tc, curl, smartmontools
Suggests: palisade-witness, fence-agents-all, restic, fuse3, pgbackrest, libvirt-client, podman, nftables, openssh-clients

%description
High availability and disaster recovery for small clusters: failover with
fencing, replicated data, backups and drills. Palisade powers a lost host off,
checks that it is off, and starts its virtual machines, databases and services
on other hosts. A cluster has 2 to 32 hosts at one or two sites.

This package contains the agent and its command line. Installing the package
starts nothing. To set up a cluster, run `palisade init`, then
`palisade start`.

%package -n palisade-witness
Summary: Breaks ties for small clusters of Palisade over MQTT
AutoReqProv: no
Requires: systemd
Requires(post): coreutils, systemd
Requires(preun): systemd
Suggests: mosquitto

%description -n palisade-witness
If a cluster splits into two halves that cannot reach each other, the witness
decides which half continues to work. With a witness, two hosts are enough for
a cluster. The witness runs on a machine outside the cluster.

The witness starts only when it has a cluster to serve. To add a cluster, run
`palisade keygen witness` on one of its hosts.

%install
cp -r %{agent}/usr %{witness}/usr %{buildroot}

# Not %%systemd_post and the like, which do the same and are missing where Debian builds this.
%post
# The group and the directories are there at once, not only when systemd's own triggers make them after the transaction.
systemd-sysusers palisade.conf || :
systemd-tmpfiles --create palisade.conf || :
if [ "$1" -eq 1 ]; then
    # Not a file of the package: rpm would write the samples of later versions beside it.
    [ -e /etc/palisade/cluster.toml ] || install -D -m 644 /usr/share/palisade/cluster.toml /etc/palisade/cluster.toml
    # Rocky and Alma have a preset that disables every service that they do not name.
    systemctl --quiet --no-reload preset palisade.service || :
    echo "palisade: to set up a cluster, run 'palisade init' on one host. 'palisade init --help' explains it"
fi

%preun
# Not at an upgrade. The agent moves the workloads to other hosts before it stops.
if [ "$1" -eq 0 ]; then
    systemctl --quiet --no-reload disable --now palisade.service palisade-web.service || :
    palisade remote returned 2>/dev/null || :
fi

%posttrans
/usr/lib/palisade/after-upgrade || :

%post -n palisade-witness
systemd-sysusers palisade-witness.conf || :
systemd-tmpfiles --create palisade-witness.conf || :
if [ "$1" -eq 1 ]; then
    [ -e /etc/palisade-witness/witness.toml ] ||
        install -D -m 644 /usr/share/palisade-witness/witness.toml /etc/palisade-witness/witness.toml
    systemctl --quiet --no-reload preset palisade-witness.service || :
    echo "palisade-witness: set the broker in /etc/palisade-witness/witness.toml, then run 'systemctl enable palisade-witness'"
    echo "To add a cluster, run 'palisade init' with --witness on one of its hosts, or 'palisade keygen witness' if it exists already. The witness starts with the first cluster."
fi

%preun -n palisade-witness
[ "$1" -ne 0 ] || systemctl --quiet --no-reload disable --now palisade-witness.service || :

%posttrans -n palisade-witness
[ ! -d /run/systemd/system ] || { systemctl daemon-reload && systemctl try-restart palisade-witness.service; } || :

%files
/usr/bin/palisade
/usr/bin/palisade-agent
/usr/bin/palisade-jobs
/usr/bin/palisade-web
/usr/lib/firewalld/services/palisade.xml
/usr/lib/palisade
/usr/lib/systemd/system/palisade.service
/usr/lib/systemd/system/palisade-again.service
/usr/lib/systemd/system/palisade-job@.service
/usr/lib/systemd/system/palisade-live-restore@.service
/usr/lib/systemd/system/palisade-plan@.service
/usr/lib/systemd/system/palisade-push@.service
/usr/lib/systemd/system/palisade-shutdown.service
/usr/lib/systemd/system/palisade-jobs.service
/usr/lib/systemd/system/palisade-web.service
/usr/lib/systemd/system/sleep.target.d
/usr/lib/sysusers.d/palisade.conf
/usr/lib/tmpfiles.d/palisade.conf
/usr/share/bash-completion/completions/palisade
/usr/share/fish/vendor_completions.d/palisade.fish
/usr/share/palisade
/usr/share/zsh/site-functions/_palisade
%doc /usr/share/doc/palisade
%doc /usr/share/man/man1/palisade*
%doc /usr/share/man/man5/palisade*
%license /usr/share/licenses/palisade

%files -n palisade-witness
/usr/bin/palisade-witness
/usr/lib/systemd/system/palisade-witness.service
/usr/lib/sysusers.d/palisade-witness.conf
/usr/lib/tmpfiles.d/palisade-witness.conf
/usr/share/palisade-witness
%doc /usr/share/doc/palisade-witness
%doc /usr/share/man/man8/palisade-witness.8.gz
%license /usr/share/licenses/palisade-witness
