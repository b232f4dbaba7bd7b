//! Checks a libvirt guest whose local disks are moved to DRBD by `palisade guest add --copy`: live migration,
//! failover, backup, disk changes and removal. The guest is called `shop`. It writes numbered records, and no
//! acknowledged record may be lost.
//!
//! The *keeper* is the Palisade process that manages the DRBD resources of a host.

use std::time::{Duration, Instant};

use super::KEEPER_PID;
use super::disks::power_cycle_both;
use crate::guests::Rack;
use crate::guests::checks::ensure;
use crate::guests::checks::host_pair::{HOSTS, HostPair, PairWorkload, check_all_present};
use crate::guests::checks::hypervisor::{
    ALLOW_SLOW_STARTS_COMMAND, GUEST_PID_COMMAND, GUEST_RUNS_COMMAND, NO_DENIALS_COMMAND, TIMEOUT, run,
};
use crate::lab::error::{Context, Result};
use crate::lab::random::Random;
use crate::lab::wait;

const BACKUP_CONFIG: &str = r#"[[backup]]\nname = "shop"\nworkload = "shop"\nrestic = { repository = "sftp:a:/srv/backups", password = { file = "/etc/palisade/shop.pass" } }"#;
/// The number of rounds for each seed. Ten rounds take about 20 minutes.
const ROUNDS: usize = 10;

/// A fault that is injected during a live migration.
#[derive(Clone, Copy, Debug)]
enum Fault {
    SenderDies,
    ReceiverDies,
    SendersAgentIsKilled,
    ReceiversAgentIsKilled,
    HostsPartitioned,
}

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::SingleGuest)?;
    replicate_guest(&mut pair).context("the guest is protected")?;
    migrate(&mut pair, 10).context("the guest migrates")?;
    drain(&mut pair).context("its host is drained")?;
    lose_host(&mut pair).context("its host is lost")?;
    back_up_and_restore(&mut pair).context("it is backed up and restored")?;
    (0..HOSTS.len()).try_for_each(|id| run(&mut pair, id, NO_DENIALS_COMMAND).map(drop))
}

pub(in crate::guests::checks) fn check_disk_changes(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::SingleGuest)?;
    replicate_guest(&mut pair).context("the guest is protected")?;
    change_disks(&mut pair).context("its disks change")?;
    remove_from_cluster(&mut pair).context("the guest is handed back")?;
    (0..HOSTS.len()).try_for_each(|id| run(&mut pair, id, NO_DENIALS_COMMAND).map(drop))
}

/// Injects each fault at a random moment between the start and the end of a migration.
pub(in crate::guests::checks) fn check_with_faults<const SEED: u64>(rack: &Rack) -> Result<()> {
    use Fault::{HostsPartitioned, ReceiverDies, ReceiversAgentIsKilled, SenderDies, SendersAgentIsKilled};
    let mut pair = HostPair::start(rack, PairWorkload::SingleGuest)?;
    replicate_guest(&mut pair).context("the guest is protected")?;
    leave_unkillable_process(&mut pair).context("the keeper leaves a process that cannot be killed")?;
    let (migration_time, mut random) =
        (migrate(&mut pair, 1).context("the guest migrates")?, Random::new(SEED));
    let faults = [SendersAgentIsKilled, ReceiversAgentIsKilled, SenderDies, ReceiverDies, HostsPartitioned];
    for (number, fault) in (1..=ROUNDS).zip(faults.into_iter().cycle()) {
        let percent = random.below(100) as u32;
        let round = format!("round {number}: {fault:?} at {percent} % of a migration");
        println!("{round}");
        interrupt_migration(&mut pair, fault, migration_time * percent / 100).context(round)?;
    }
    await_failover_ready(&mut pair).map(drop)
}

/// Leaves an unkillable process in the keeper's systemd unit, and checks that the guest can still migrate.
/// The process reads from a suspended volume, which blocks it like a `drbdadm primary` that waits for DRBD's
/// fence handler. systemd cannot restart the unit while that process exists.
fn leave_unkillable_process(pair: &mut HostPair<'_>) -> Result<()> {
    let unit = "/sys/fs/cgroup/system.slice/palisade-workload-drbd.service";
    let hang = format!(
        "in-debian /bin/sh -ec 'lvcreate --quiet --size 4M --name hangs data; dmsetup suspend data-hangs; \
         (echo 0 >{unit}/cgroup.procs; exec dd if=/dev/data/hangs of=/dev/null iflag=direct) >/dev/null 2>&1 &'"
    );
    let standby = 1 - await_failover_ready(pair)?;
    run(pair, standby, &hang)?;
    pair.wait_for(standby, "grep -q 'State:.D' /proc/$(pidof dd)/status")?;
    run(pair, standby, &format!("kill -KILL {KEEPER_PID}"))?;
    pair.wait_for(standby, "systemctl is-active palisade-workload-drbd-second")?;
    migrate(pair, 1)?;
    run(pair, standby, "in-debian /bin/sh -c 'dmsetup resume data-hangs'").map(drop)
}

pub(super) fn move_command(host: usize) -> Result<String> {
    Ok(format!("palisade workload move shop --to {} --reason test", HOSTS.get(host).context("a name")?))
}

/// Waits until the other host could take over. Returns the host of the guest.
pub(super) fn await_failover_ready(pair: &mut HostPair<'_>) -> Result<usize> {
    let primary = pair.repair()?;
    let name = HOSTS.get(primary).context("a name")?;
    pair.wait_for(primary, &format!("{GUEST_RUNS_COMMAND} && palisade status --before-reboot {name}"))?;
    let records = pair.check_all_records()?;
    println!("the guest runs on {name}, with all {records} records");
    Ok(primary)
}

/// Creates the guest on host 0 and moves its disks to DRBD, which must not restart the guest.
pub(super) fn replicate_guest(pair: &mut HostPair<'_>) -> Result<()> {
    run(pair, 0, "define")?;
    pair.await_new_writes()?;
    run(pair, 0, "virsh dominfo shop | grep 'libvirt-.*(enforcing)'")?;
    let pid_before = run(pair, 0, GUEST_PID_COMMAND)?;
    run(pair, 0, "palisade guest add --all --copy --yes")?;
    run(pair, 0, ALLOW_SLOW_STARTS_COMMAND)?;
    ensure(run(pair, 0, GUEST_PID_COMMAND)? == pid_before, || "the guest was restarted".to_owned())
}

/// Migrates the guest `times` times without a reboot, and returns the duration of the last migration.
fn migrate(pair: &mut HostPair<'_>, times: usize) -> Result<Duration> {
    let mut last_duration = Duration::ZERO;
    for _ in 0..times {
        let sender = await_failover_ready(pair)?;
        let started_at = Instant::now();
        run(pair, sender, &move_command(1 - sender)?)?;
        last_duration = started_at.elapsed();
        pair.wait_for(1 - sender, GUEST_RUNS_COMMAND)?;
    }
    pair.await_new_writes()?;
    for id in 0..HOSTS.len() {
        pair.wait_for(id, "! in-debian drbdsetup show shop | grep -q allow-two-primaries")?;
    }
    let boots = count_boots(pair)?;
    ensure(boots == "1", || format!("the guest has booted {boots} times")).map(|()| last_duration)
}

fn drain(pair: &mut HostPair<'_>) -> Result<()> {
    let (sender, boots_before) = (await_failover_ready(pair)?, count_boots(pair)?);
    let name = HOSTS.get(sender).context("a name")?;
    run(pair, sender, &format!("palisade host drain {name} --reason test"))?;
    pair.wait_for(1 - sender, GUEST_RUNS_COMMAND)?;
    run(pair, sender, &format!("palisade host undrain {name} --reason test"))?;
    await_failover_ready(pair)?;
    ensure(count_boots(pair)? == boots_before, || "the guest was restarted".to_owned())
}

/// Returns how often the guest has booted, according to its records.
fn count_boots(pair: &mut HostPair<'_>) -> Result<String> {
    Ok(pair.run_on_primary("records read | cut -d' ' -f2 | sort -u | wc -l")?.trim().to_owned())
}

/// Adds a backup to the configuration, and returns the host of the guest.
fn configure_backup(pair: &mut HostPair<'_>) -> Result<usize> {
    let primary = await_failover_ready(pair)?;
    let configure = format!(
        "cd /os/etc/palisade && umask 077 && echo secret >shop.pass && printf '\\n{BACKUP_CONFIG}\\n' >>cluster.toml && palisade push"
    );
    run(pair, primary, &configure).map(|_| primary)
}

/// Restores a backup as a second guest. The restored disk must contain every record that was acknowledged
/// before the backup, and the second guest must be able to write to it.
fn back_up_and_restore(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = configure_backup(pair)?;
    let records_before_backup = pair.acknowledged_writes();
    run(pair, primary, "palisade backup run shop --init && palisade backup prove shop")?;
    let (restore, read) =
        ("palisade restore shop --as /srv/copy --yes", "records read /os/srv/copy/dev/drbd101");
    run(pair, primary, restore)?;
    let restored = run(pair, primary, read)?;
    check_all_present(&records_before_backup, &restored)?;
    let restored_guest = "$(virsh list --all --name | grep restored)";
    run(pair, primary, &format!("virsh start {restored_guest}"))?;
    pair.wait_for(primary, &format!("[ $({read} | wc -l) -gt {} ]", restored.lines().count()))?;
    run(pair, primary, &format!("virsh destroy {restored_guest}")).map(drop)
}

fn lose_host(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = await_failover_ready(pair)?;
    pair.switch_off(primary)?;
    pair.wait_for(1 - primary, GUEST_RUNS_COMMAND)?;
    pair.await_new_writes()?;
    pair.check_all_records().map(drop)
}

fn change_disks(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = await_failover_ready(pair)?;
    run(pair, primary, "palisade guest grow shop vda 16M --yes && palisade guest add-disk shop 4M --yes")?;
    await_failover_ready(pair)?;
    run(pair, primary, &move_command(1 - primary)?)?;
    power_cycle_both(pair, 1 - primary)?;
    let primary = await_failover_ready(pair)?;
    let sizes = run(pair, primary, "virsh -q 'domblkinfo shop vda; domblkinfo shop vdb' | grep Capacity")?;
    ensure(sizes.contains("16777216") && sizes.contains("4194304"), || format!("the guest sees {sizes}"))
}

fn remove_from_cluster(pair: &mut HostPair<'_>) -> Result<()> {
    let primary = configure_backup(pair)?;
    let remove = "palisade guest remove shop --to /var/lib/libvirt/images/back --yes";
    run(pair, primary, "mkdir -p /os/var/lib/libvirt/images/back")?;
    run(pair, primary, &format!("{remove} 2>&1 | grep -q 'backup shop covers VM shop'"))?;
    run(
        pair,
        primary,
        &format!("sed -i '/^.*backup]]/,/^restic/d' /os/etc/palisade/cluster.toml && {remove}"),
    )?;
    pair.await_new_writes()?;
    let image = "/var/lib/libvirt/images/back/shop-vda.qcow2";
    let read = format!(
        "! grep -q cs: /proc/drbd && in-debian qemu-img convert -U -O raw {image} /root/raw && records read /os/root/raw"
    );
    let records = run(pair, primary, &read)?;
    check_all_present(&pair.acknowledged_writes(), &records)
}

fn interrupt_migration(pair: &mut HostPair<'_>, fault: Fault, delay: Duration) -> Result<()> {
    let sender = await_failover_ready(pair)?;
    let receiver = 1 - sender;
    pair.guest(sender)?.run(&format!(
        "rm -f /tmp/moved; (({}; touch /tmp/moved) >/tmp/move.log 2>&1 &)",
        move_command(receiver)?
    ))?;
    wait::pause(delay);
    match fault {
        Fault::SenderDies => pair.switch_off(sender)?,
        Fault::ReceiverDies => pair.switch_off(receiver)?,
        Fault::SendersAgentIsKilled => kill_agent(pair, sender, sender)?,
        Fault::ReceiversAgentIsKilled => kill_agent(pair, receiver, sender)?,
        Fault::HostsPartitioned => drop(pair.guest(sender)?.run("ip link set eth0 down")?),
    }
    pair.await_new_writes()
}

/// Kills the agent of `host`, which systemd then restarts, and waits until the migration is over.
fn kill_agent(pair: &mut HostPair<'_>, host: usize, sender: usize) -> Result<()> {
    pair.guest(host)?.run("kill -KILL $(pidof palisade-agent)")?;
    // Ignore errors: if the agent restarts too slowly, its host is fenced and this wait fails.
    drop(pair.guest(sender)?.wait_for(TIMEOUT, "test -e /tmp/moved"));
    pair.wait_for(1 - host, "! grep -q ro:Primary/Primary /proc/drbd")
}
