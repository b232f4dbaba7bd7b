//! A real guest on shared storage, while paths, the server and its host fail. The records are read on the server, past the hosts' caches.

use std::time::{Duration, Instant};

use super::ensure;
use super::host_pair::{
    HOSTS, HostPair, PairWorkload, STORAGE_TIMEOUT, add_disks, address, check_all_present,
};
use super::hypervisor::{self, GUEST_PID_COMMAND, GUEST_RUNS_COMMAND, NO_DENIALS_COMMAND, TIMEOUT, run};
use crate::guests::guest::STORAGE_NETWORKS;
use crate::guests::{GuestHardware, QemuGuest, Rack, scripts_dir};
use crate::lab::error::{Context, Result};
use crate::suite::run::print_measurement;

const SERVER: &str = "server";
/// The guest writes at most two records in a second. So many take longer than Palisade needs to give up a host's storage.
const OUTLIVES: usize = 120;
/// What a failover may take beyond the storage's own time-outs and the start of the guest.
const ADDED_MAX: Duration = Duration::from_secs(30);
const IS_LOST: &str = "palisade status --json | grep -q guest_storage_lost";

pub(super) fn check_nfs(rack: &Rack) -> Result<()> {
    check(rack, "nfs")
}

pub(super) fn check_iscsi(rack: &Rack) -> Result<()> {
    check(rack, "iscsi")
}

fn check(rack: &Rack, script: &'static str) -> Result<()> {
    let mut site = Site::start(rack, script)?;
    site.protect().context("the guest is protected")?;
    site.lose_each_path(0).context("its host loses one path")?;
    site.restart_server(0).context("the server restarts")?;
    site.lose_storage(0).context("its host loses the storage")?;
    site.crash(1).context("its host crashes")?;
    (0..HOSTS.len()).try_for_each(|id| run(&mut site.pair, id, NO_DENIALS_COMMAND).map(drop))
}

/// Two hypervisors and their storage server.
struct Site<'a> {
    pair: HostPair<'a>,
    server: Option<QemuGuest>,
    script: &'static str,
    /// From `virsh start` to the first write. Most of it is due to the emulation.
    start_by_hand: Duration,
}

impl<'a> Site<'a> {
    fn start(rack: &'a Rack, script: &'static str) -> Result<Self> {
        let load = PairWorkload::SharedGuest(script);
        hypervisor::make_disks(rack, SERVER, load)?;
        let server = Some(start_server(rack, SERVER, script)?);
        Ok(Self { pair: HostPair::start(rack, load)?, server, script, start_by_hand: Duration::ZERO })
    }

    fn protect(&mut self) -> Result<()> {
        (0..HOSTS.len()).try_for_each(|id| self.pair.wait_for(id, "storage has-paths 2"))?;
        run(&mut self.pair, 0, "storage define && virsh -q destroy shop")?;
        let begun = Instant::now();
        run(&mut self.pair, 0, "virsh -q start shop")?;
        self.pair.await_writes_on(0, 1)?;
        self.start_by_hand = begun.elapsed();
        if self.script == "nfs" {
            run(&mut self.pair, 0, "storage is-refused")?;
            self.ask_server("storage prepare")?;
        }
        run(&mut self.pair, 0, "storage protect")?;
        self.settle(0)
    }

    fn lose_each_path(&mut self, host: usize) -> Result<()> {
        let before = run(&mut self.pair, host, GUEST_PID_COMMAND)?;
        for wire in STORAGE_NETWORKS {
            self.pair.guest(host)?.set_plugged(wire, false)?;
            self.pair.wait_for(host, "storage has-paths 1")?;
            self.pair.await_writes_on(host, OUTLIVES)?;
            self.pair.guest(host)?.set_plugged(wire, true)?;
            self.pair.wait_for(host, "storage has-paths 2")?;
        }
        self.is_undisturbed(host, &before)
    }

    /// The server loses its power, and returns when Palisade has noticed it.
    fn restart_server(&mut self, host: usize) -> Result<()> {
        let before = run(&mut self.pair, host, GUEST_PID_COMMAND)?;
        let begun = Instant::now();
        self.server = None;
        self.pair.wait_for(host, IS_LOST)?;
        let noticed = begun.elapsed();
        self.server = Some(start_server(self.pair.rack, "restarted-server", self.script)?);
        let back = begun.elapsed();
        self.pair.await_writes_on(host, 1)?;
        println!(
            "the server restarts: the alarm comes after {noticed:.0?}, the server is back after {back:.0?}, and the guest writes after {:.0?}",
            begun.elapsed()
        );
        self.pair.await_writes_on(host, OUTLIVES)?;
        self.is_undisturbed(host, &before)
    }

    /// The cables return when the guest writes on the other host. A late write of the first host would replace one of those records.
    fn lose_storage(&mut self, host: usize) -> Result<()> {
        let plug = |pair: &mut HostPair<'_>, is_plugged| {
            STORAGE_NETWORKS.into_iter().try_for_each(|wire| pair.guest(host)?.set_plugged(wire, is_plugged))
        };
        let of_paths = seconds(&run(&mut self.pair, host, "storage path-timeout")?)?;
        plug(&mut self.pair, false)?;
        self.fails_over(1 - host, "a host loses the storage", of_paths.max(STORAGE_TIMEOUT))?;
        if self.pair.guest(host)?.await_exit(Duration::ZERO) {
            println!("that host was fenced");
            self.pair.bring_back(host)?;
        } else {
            plug(&mut self.pair, true)?;
        }
        self.pair.wait_for(host, "storage has-paths 2")?;
        run(&mut self.pair, host, "sync && ! pidof qemu-system-x86_64")?;
        self.settle(1 - host)
    }

    fn crash(&mut self, host: usize) -> Result<()> {
        self.pair.switch_off(host)?;
        self.fails_over(1 - host, "a host crashes", Duration::ZERO)?;
        self.pair.bring_back(host)?;
        self.settle(1 - host)
    }

    /// The guest writes on this host in time. `patience`: how long the other host waits for its storage.
    fn fails_over(&mut self, to: usize, fault: &str, patience: Duration) -> Result<()> {
        let begun = Instant::now();
        self.pair.await_writes_on(to, 1)?;
        let (took, start) = (begun.elapsed(), self.start_by_hand);
        let own = patience + seconds(&self.ask_server("storage lease")?)?;
        let added = took.saturating_sub(own + start);
        let parts =
            format!("time-outs {} s, a start by hand {start:.0?}, Palisade {added:.0?}", own.as_secs());
        print_measurement(fault, format!("{took:.0?} ({parts})"));
        self.has_all()?;
        ensure(added <= ADDED_MAX, || format!("Palisade has added more than {ADDED_MAX:?}"))
            .map_err(|trouble| self.pair.with_diagnostics(&trouble))
    }

    fn is_undisturbed(&mut self, host: usize, process: &str) -> Result<()> {
        self.settle(host)?;
        ensure(run(&mut self.pair, host, GUEST_PID_COMMAND)? == process, || {
            "the guest was restarted".to_owned()
        })
    }

    /// Waits until the guest writes on this host, and the other one could take over.
    fn settle(&mut self, host: usize) -> Result<()> {
        let name = HOSTS.get(host).context("a name")?;
        self.pair.wait_for(
            host,
            &format!("{GUEST_RUNS_COMMAND} && ! {IS_LOST} && palisade status --before-reboot {name}"),
        )?;
        self.pair.await_writes_on(host, 1)?;
        println!("the guest runs on {name}, with all {} records", self.has_all()?);
        Ok(())
    }

    /// Returns the number of records.
    fn has_all(&mut self) -> Result<usize> {
        self.pair.check_no_split_brain()?;
        let acknowledged = self.pair.acknowledged_writes();
        check_all_present(&acknowledged, &self.ask_server("storage read")?).map(|()| acknowledged.len())
    }

    fn ask_server(&mut self, command: &str) -> Result<String> {
        self.server.as_mut().context("the server")?.run(command)
    }
}

fn seconds(printed: &str) -> Result<Duration> {
    printed.trim().parse().map(Duration::from_secs).context(printed)
}

/// `name` is that of this boot.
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
