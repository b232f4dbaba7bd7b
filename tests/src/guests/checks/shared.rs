//! Checks a libvirt guest on shared NFS or iSCSI storage while storage paths, the server and the guest's host
//! fail. The guest writes numbered records. They are verified on the server, so that the hosts' caches cannot
//! hide a lost write.

use std::time::{Duration, Instant};

use super::ensure;
use super::host_pair::{
    HOSTS, HostPair, PairWorkload, STORAGE_TIMEOUT, add_disks, address, check_all_present,
};
use super::hypervisor::{
    self, ALLOW_SLOW_STARTS_COMMAND, GUEST_PID_COMMAND, GUEST_RUNS_COMMAND, NO_DENIALS_COMMAND, TIMEOUT, run,
};
use crate::guests::guest::STORAGE_NETWORKS;
use crate::guests::{GuestHardware, QemuGuest, Rack, scripts_dir};
use crate::lab::error::{Context, Result};
use crate::suite::run::print_measurement;

const SERVER: &str = "server";
/// The guest writes at most two records per second, so this many take longer than Palisade's storage timeout.
const WRITES_TO_OUTLAST_TIMEOUT: usize = 120;
/// The time that a failover may take in addition to the storage's own timeouts and the start of the guest.
const MAX_FAILOVER_OVERHEAD: Duration = Duration::from_secs(30);
const STORAGE_LOST_COMMAND: &str = "palisade status --json | grep -q guest_storage_lost";

pub(super) fn check_nfs(rack: &Rack) -> Result<()> {
    check(rack, "nfs")
}

pub(super) fn check_iscsi(rack: &Rack) -> Result<()> {
    check(rack, "iscsi")
}

fn check(rack: &Rack, script: &'static str) -> Result<()> {
    let mut cluster = SharedStorageCluster::start(rack, script)?;
    cluster.add_guest_to_cluster().context("the guest is protected")?;
    cluster.lose_each_path(0).context("its host loses one path")?;
    cluster.restart_server(0).context("the server restarts")?;
    cluster.lose_storage(0).context("its host loses the storage")?;
    cluster.crash(1).context("its host crashes")?;
    (0..HOSTS.len()).try_for_each(|id| run(&mut cluster.pair, id, NO_DENIALS_COMMAND).map(drop))
}

/// Two hypervisors and their storage server.
struct SharedStorageCluster<'a> {
    pair: HostPair<'a>,
    server: Option<QemuGuest>,
    script: &'static str,
    /// The time from `virsh start` to the first write, most of which is due to the emulation.
    manual_start_time: Duration,
}

impl<'a> SharedStorageCluster<'a> {
    fn start(rack: &'a Rack, script: &'static str) -> Result<Self> {
        let workload = PairWorkload::SharedGuest(script);
        hypervisor::make_disks(rack, SERVER, workload)?;
        let server = Some(start_server(rack, SERVER, script)?);
        Ok(Self { pair: HostPair::start(rack, workload)?, server, script, manual_start_time: Duration::ZERO })
    }

    fn add_guest_to_cluster(&mut self) -> Result<()> {
        (0..HOSTS.len()).try_for_each(|id| self.pair.wait_for(id, "storage has-paths 2"))?;
        run(&mut self.pair, 0, "storage define && virsh -q destroy shop")?;
        let started_at = Instant::now();
        run(&mut self.pair, 0, "virsh -q start shop")?;
        self.pair.await_writes_on(0, 1)?;
        self.manual_start_time = started_at.elapsed();
        if self.script == "nfs" {
            run(&mut self.pair, 0, "storage is-refused")?;
            self.run_on_server("storage prepare")?;
        }
        run(&mut self.pair, 0, "storage protect")?;
        run(&mut self.pair, 0, ALLOW_SLOW_STARTS_COMMAND)?;
        self.await_failover_ready(0)
    }

    fn lose_each_path(&mut self, host: usize) -> Result<()> {
        let pid_before = run(&mut self.pair, host, GUEST_PID_COMMAND)?;
        for network in STORAGE_NETWORKS {
            self.pair.guest(host)?.set_plugged(network, false)?;
            self.pair.wait_for(host, "storage has-paths 1")?;
            self.pair.await_writes_on(host, WRITES_TO_OUTLAST_TIMEOUT)?;
            self.pair.guest(host)?.set_plugged(network, true)?;
            self.pair.wait_for(host, "storage has-paths 2")?;
        }
        self.check_not_restarted(host, &pid_before)
    }

    /// Powers the server off, and boots it again once Palisade has noticed the outage.
    fn restart_server(&mut self, host: usize) -> Result<()> {
        let pid_before = run(&mut self.pair, host, GUEST_PID_COMMAND)?;
        let started_at = Instant::now();
        self.server = None;
        self.pair.wait_for(host, STORAGE_LOST_COMMAND)?;
        let time_to_alarm = started_at.elapsed();
        self.server = Some(start_server(self.pair.rack, "restarted-server", self.script)?);
        let time_to_server_return = started_at.elapsed();
        self.pair.await_writes_on(host, 1)?;
        println!(
            "the server restarts: the alarm comes after {time_to_alarm:.0?}, the server is back after {time_to_server_return:.0?}, and the guest writes after {:.0?}",
            started_at.elapsed()
        );
        self.pair.await_writes_on(host, WRITES_TO_OUTLAST_TIMEOUT)?;
        self.check_not_restarted(host, &pid_before)
    }

    /// Disconnects a host from the storage until the guest writes on the other host. A delayed write from the
    /// first host would then overwrite one of the new records, and fail the check.
    fn lose_storage(&mut self, host: usize) -> Result<()> {
        let plug = |pair: &mut HostPair<'_>, is_plugged| {
            STORAGE_NETWORKS
                .into_iter()
                .try_for_each(|network| pair.guest(host)?.set_plugged(network, is_plugged))
        };
        let path_timeout = parse_seconds(&run(&mut self.pair, host, "storage path-timeout")?)?;
        plug(&mut self.pair, false)?;
        self.expect_failover(1 - host, "a host loses the storage", path_timeout.max(STORAGE_TIMEOUT))?;
        if self.pair.guest(host)?.await_exit(Duration::ZERO) {
            println!("that host was fenced");
            self.pair.bring_online(host)?;
        } else {
            plug(&mut self.pair, true)?;
        }
        self.pair.wait_for(host, "storage has-paths 2")?;
        run(&mut self.pair, host, "sync && ! pidof qemu-system-x86_64")?;
        self.await_failover_ready(1 - host)
    }

    fn crash(&mut self, host: usize) -> Result<()> {
        self.pair.switch_off(host)?;
        self.expect_failover(1 - host, "a host crashes", Duration::ZERO)?;
        self.pair.bring_online(host)?;
        self.await_failover_ready(1 - host)
    }

    /// Checks that the guest resumes writing on host `to` in time. `storage_wait` is how long the failed host
    /// waits for its storage before it gives up.
    fn expect_failover(&mut self, to: usize, fault: &str, storage_wait: Duration) -> Result<()> {
        let started_at = Instant::now();
        self.pair.await_writes_on(to, 1)?;
        let (took, start) = (started_at.elapsed(), self.manual_start_time);
        let storage_timeouts = storage_wait + parse_seconds(&self.run_on_server("storage lease")?)?;
        let overhead = took.saturating_sub(storage_timeouts + start);
        let parts = format!(
            "time-outs {} s, a start by hand {start:.0?}, Palisade {overhead:.0?}",
            storage_timeouts.as_secs()
        );
        print_measurement(fault, format!("{took:.0?} ({parts})"));
        self.check_all_records()?;
        ensure(overhead <= MAX_FAILOVER_OVERHEAD, || {
            format!("Palisade has added more than {MAX_FAILOVER_OVERHEAD:?}")
        })
        .map_err(|error| self.pair.with_diagnostics(&error))
    }

    fn check_not_restarted(&mut self, host: usize, pid_before: &str) -> Result<()> {
        self.await_failover_ready(host)?;
        ensure(run(&mut self.pair, host, GUEST_PID_COMMAND)? == pid_before, || {
            "the guest was restarted".to_owned()
        })
    }

    /// Waits until the guest writes on this host, and the other one could take over.
    fn await_failover_ready(&mut self, host: usize) -> Result<()> {
        let name = HOSTS.get(host).context("a name")?;
        self.pair.wait_for(
            host,
            &format!(
                "{GUEST_RUNS_COMMAND} && ! {STORAGE_LOST_COMMAND} && palisade status --before-reboot {name}"
            ),
        )?;
        self.pair.await_writes_on(host, 1)?;
        println!("the guest runs on {name}, with all {} records", self.check_all_records()?);
        Ok(())
    }

    /// Checks that the server has every acknowledged record, and returns their number.
    fn check_all_records(&mut self) -> Result<usize> {
        self.pair.check_no_split_brain()?;
        let acknowledged = self.pair.acknowledged_writes();
        check_all_present(&acknowledged, &self.run_on_server("storage read")?).map(|()| acknowledged.len())
    }

    fn run_on_server(&mut self, command: &str) -> Result<String> {
        self.server.as_mut().context("the server")?.run(command)
    }
}

fn parse_seconds(printed: &str) -> Result<Duration> {
    printed.trim().parse().map(Duration::from_secs).context(printed)
}

/// Boots the storage server. `name` must be different for each boot.
fn start_server(rack: &Rack, name: &str, script: &str) -> Result<QemuGuest> {
    let (mut hardware, number) = (GuestHardware::default(), HOSTS.len());
    add_disks(rack, hardware.add_lan(number).add_storage_lans(number), SERVER);
    for (source, program) in [
        ("debian", "debian"),
        ("hypervisor/records", "records"),
        ("shared/server", "server"),
        (&format!("shared/{script}"), "storage"),
    ] {
        hardware.files.add_file(&scripts_dir().join(source), &format!("/opt/{program}"))?;
    }
    let mut server = QemuGuest::start(rack, name, hardware)?;
    server.configure_network(SERVER, &address(number))?;
    let served = server.try_run_within(TIMEOUT, "server")?;
    ensure(served.exit_code == Some(0), || served.text).map(|()| server)
}
