//! Checks that a guest on DRBD survives the loss of both of its original hosts, and can be restored from its
//! backup, even on a rebuilt cluster. Each recovery step must take only one command.

use super::guest::{await_failover_ready, move_command, replicate_guest};
use crate::guests::Rack;
use crate::guests::checks::ensure;
use crate::guests::checks::host_pair::{HostPair, PairWorkload, check_all_present};
use crate::guests::checks::hypervisor::{GUEST_RUNS_COMMAND, NO_DENIALS_COMMAND, run};
use crate::guests::process::RackProcess;
use crate::lab::error::{Context, Result};
use crate::lab::shell;

/// Restore tests are disabled, because they take minutes on an emulated processor. The check `drbd-guest`
/// covers them.
const BACKUP_CONFIG: &str = r#"[[backup]]\nname = "shop"\nworkload = "shop"\nprove = { every = "never" }\nrestic = { repository = "rest:http://10.0.2.2:8000/shop", password = { file = "/etc/palisade/shop.pass" } }"#;
const SERVICES_UP_COMMAND: &str = "systemctl is-active ssh libvirtd | grep -cx active | grep -qx 2";
const GUEST_UUID_COMMAND: &str = "virsh -q domuuid shop";

struct BackedUpGuest<'a> {
    pair: HostPair<'a>,
    uuid: String,
    /// The records that the backup must have.
    records_before_backup: Vec<String>,
    _server: RackProcess,
}

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let BackedUpGuest { mut pair, uuid, records_before_backup, _server } = back_up(rack)?;
    pair.await_new_writes()?;
    let records_possibly_in_backup = pair.acknowledged_writes();
    replace_host(&mut pair).context("a host is replaced")?;
    run(&mut pair, 0, NO_DENIALS_COMMAND)?;
    pair.switch_off(0)?;
    pair.wait_for(1, GUEST_RUNS_COMMAND).context("the other host is lost")?;
    pair.await_new_writes()?;
    pair.check_all_records()?;
    let records_after_backup: Vec<String> = pair
        .acknowledged_writes()
        .into_iter()
        .filter(|record| !records_possibly_in_backup.contains(record))
        .collect();
    println!("{}", run(&mut pair, 1, "palisade restore shop --replace --yes").context("it is restored")?);
    pair.await_new_writes()?;
    let restored =
        run(&mut pair, 1, "virsh -q domblklist shop --inactive | grep /dev/drbd101 && records read")?;
    check_all_present(&records_before_backup, &restored)?;
    ensure(!records_after_backup.iter().any(|record| restored.contains(record)), || {
        "the disk has later records".to_owned()
    })?;
    check_all_present(
        &records_after_backup,
        &run(&mut pair, 1, "records read /os/var/lib/libvirt/images/shop-drbd101.before-restore")?,
    )?;
    ensure(run(&mut pair, 1, GUEST_UUID_COMMAND)? == uuid, || "the guest has another UUID".to_owned())?;
    run(&mut pair, 1, NO_DENIALS_COMMAND).map(drop)
}

pub(in crate::guests::checks) fn check_on_rebuilt_cluster(rack: &Rack) -> Result<()> {
    let BackedUpGuest { mut pair, uuid, records_before_backup, _server } = back_up(rack)?;
    rebuild_cluster(&mut pair).context("the cluster is rebuilt")?;
    check_all_present(&records_before_backup, &run(&mut pair, 0, "records read")?)?;
    ensure(run(&mut pair, 0, GUEST_UUID_COMMAND)? == uuid, || {
        "the rebuilt guest has another UUID".to_owned()
    })?;
    check_running_host_is_not_replaced(&mut pair).context("the host of the guest seems to lack a volume")?;
    (0..2).try_for_each(|id| run(&mut pair, id, NO_DENIALS_COMMAND).map(drop))
}

fn back_up(rack: &Rack) -> Result<BackedUpGuest<'_>> {
    let folder = rack.dir().join("backups");
    shell::make_dir(&folder)?;
    let serve = ["--config", "", "serve", "restic", "--addr", "127.0.0.1:8000", "."].map(str::to_owned);
    let _server = RackProcess::start(rack, "backups", &folder, "rclone", &serve)?;
    let mut pair = HostPair::start(rack, PairWorkload::SingleGuest)?;
    replicate_guest(&mut pair).context("the guest is protected")?;
    let (uuid, records_before_backup) = (run(&mut pair, 0, GUEST_UUID_COMMAND)?, pair.acknowledged_writes());
    let configure = format!(
        "cd /os/etc/palisade && umask 077 && echo secret >shop.pass && printf '\\n{BACKUP_CONFIG}\\n' >>cluster.toml && palisade push"
    );
    run(&mut pair, 0, &format!("{configure} && palisade backup run shop --init && {NO_DENIALS_COMMAND}"))
        .context("it is backed up")?;
    Ok(BackedUpGuest { pair, uuid, records_before_backup, _server })
}

fn check_running_host_is_not_replaced(pair: &mut HostPair<'_>) -> Result<()> {
    run(pair, 0, "in-debian lvrename data shop-vda away")?;
    let answer = run(pair, 1, "! palisade host replace a --yes")?;
    ensure(answer.contains("shop is running on this host"), || answer)?;
    run(pair, 0, "test -e /os/etc/drbd.d/shop.res")?;
    pair.await_new_writes()
}

/// Reinstalls both hosts, and gives them only the cluster's configuration files. Then restores the guest on
/// the second host, and moves it to the first.
fn rebuild_cluster(pair: &mut HostPair<'_>) -> Result<()> {
    let files = run(pair, 1, "in-debian sh -c 'tar -cz etc/palisade etc/drbd.d/shop.res | base64 -w0'")?;
    (0..2).try_for_each(|id| pair.switch_off(id))?;
    pair.reinstall(&[0, 1])?;
    for id in 0..2 {
        pair.wait_for(id, SERVICES_UP_COMMAND)?;
        let unpack = format!("echo {} | in-debian sh -c 'base64 -d | tar -xz'", files.trim());
        run(pair, id, &format!("{unpack} && in-debian vgcreate --quiet data /dev/vda"))?;
    }
    let restore = "palisade push --yes && palisade start && palisade restore shop --replace --yes";
    println!("{}", run(pair, 1, restore)?);
    pair.repair()?;
    pair.wait_for(1, "palisade status --before-reboot b")?;
    run(pair, 1, &move_command(0)?)?;
    pair.await_new_writes()
}

fn replace_host(pair: &mut HostPair<'_>) -> Result<()> {
    pair.switch_off(1)?;
    pair.wait_for(0, "palisade why b | grep -q 'confirmed off'")?;
    pair.reinstall(&[1])?;
    pair.wait_for(1, SERVICES_UP_COMMAND)?;
    println!("{}", run(pair, 0, "palisade host replace b --disk /dev/vda --yes")?);
    await_failover_ready(pair).map(drop)
}
