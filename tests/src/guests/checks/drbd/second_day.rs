//! A copied guest outlives both of its first hosts, and goes back to its backup, also on a rebuilt cluster. Each step is one command.

use super::guest::{move_to, protect, settle};
use crate::guests::Rack;
use crate::guests::checks::expect;
use crate::guests::checks::hypervisor::{NOTHING_DENIED, RUNS, run};
use crate::guests::checks::pair::{Load, Pair, are_all_in};
use crate::guests::process::Process;
use crate::lab::shell;
use crate::lab::trouble::{Context, Result};

/// `drbd-guest` has the proof, which takes minutes of an emulated processor.
const BACKUP: &str = r#"[[backup]]\nname = "shop"\nworkload = "shop"\nprove = { every = "never" }\nrestic = { repository = "rest:http://10.0.2.2:8000/shop", password = { file = "/etc/palisade/shop.pass" } }"#;
const IS_UP: &str = "systemctl is-active ssh libvirtd | grep -cx active | grep -qx 2";
const IDENTITY: &str = "virsh -q domuuid shop";

struct BackedUp<'a> {
    pair: Pair<'a>,
    identity: String,
    /// The records that the backup must have.
    before: Vec<String>,
    _server: Process,
}

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let BackedUp { mut pair, identity, before, _server } = back_up(rack)?;
    pair.goes_on()?;
    let saved_at_most = pair.acknowledged();
    replace_host(&mut pair).during("a host is replaced")?;
    run(&mut pair, 0, NOTHING_DENIED)?;
    pair.switch_off(0)?;
    pair.wait(1, RUNS).during("the other host is lost")?;
    pair.goes_on()?;
    pair.has_all()?;
    let later: Vec<String> =
        pair.acknowledged().into_iter().filter(|record| !saved_at_most.contains(record)).collect();
    println!("{}", run(&mut pair, 1, "palisade restore shop --replace --yes").during("it is restored")?);
    pair.goes_on()?;
    let restored =
        run(&mut pair, 1, "virsh -q domblklist shop --inactive | grep /dev/drbd101 && records read")?;
    are_all_in(&before, &restored)?;
    expect(!later.iter().any(|record| restored.contains(record)), || {
        "the disk has later records".to_owned()
    })?;
    are_all_in(
        &later,
        &run(&mut pair, 1, "records read /os/var/lib/libvirt/images/shop-drbd101.before-restore")?,
    )?;
    expect(run(&mut pair, 1, IDENTITY)? == identity, || "the guest has another UUID".to_owned())?;
    run(&mut pair, 1, NOTHING_DENIED).map(drop)
}

pub(in crate::guests::checks) fn on_rebuilt_cluster(rack: &Rack) -> Result<()> {
    let BackedUp { mut pair, identity, before, _server } = back_up(rack)?;
    rebuild(&mut pair).during("the cluster is rebuilt")?;
    are_all_in(&before, &run(&mut pair, 0, "records read")?)?;
    expect(run(&mut pair, 0, IDENTITY)? == identity, || "the rebuilt guest has another UUID".to_owned())?;
    keeps_used_volumes(&mut pair).during("the host of the guest seems to lack a volume")?;
    (0..2).try_for_each(|id| run(&mut pair, id, NOTHING_DENIED).map(drop))
}

fn back_up(rack: &Rack) -> Result<BackedUp<'_>> {
    let folder = rack.dir().join("backups");
    shell::make_dir(&folder)?;
    let serve = ["--config", "", "serve", "restic", "--addr", "127.0.0.1:8000", "."].map(str::to_owned);
    let _server = Process::start(rack, "backups", &folder, "rclone", &serve)?;
    let mut pair = Pair::start(rack, Load::Guest)?;
    protect(&mut pair).during("the guest is protected")?;
    let (identity, before) = (run(&mut pair, 0, IDENTITY)?, pair.acknowledged());
    let configure = format!(
        "cd /os/etc/palisade && umask 077 && echo secret >shop.pass && printf '\\n{BACKUP}\\n' >>cluster.toml && palisade push"
    );
    run(&mut pair, 0, &format!("{configure} && palisade backup run shop --init && {NOTHING_DENIED}"))
        .during("it is backed up")?;
    Ok(BackedUp { pair, identity, before, _server })
}

fn keeps_used_volumes(pair: &mut Pair<'_>) -> Result<()> {
    run(pair, 0, "in-debian lvrename data shop-vda away")?;
    let answer = run(pair, 1, "! palisade host replace a --yes")?;
    expect(answer.contains("shop runs on this host"), || answer)?;
    run(pair, 0, "test -e /os/etc/drbd.d/shop.res")?;
    pair.goes_on()
}

/// Both hosts are new, and have only the files of a backup of the cluster. The guest is restored on the second one, and moves to the first.
fn rebuild(pair: &mut Pair<'_>) -> Result<()> {
    let files = run(pair, 1, "in-debian sh -c 'tar -cz etc/palisade etc/drbd.d/shop.res | base64 -w0'")?;
    (0..2).try_for_each(|id| pair.switch_off(id))?;
    pair.install_anew(&[0, 1])?;
    for id in 0..2 {
        pair.wait(id, IS_UP)?;
        let unpack = format!("echo {} | in-debian sh -c 'base64 -d | tar -xz'", files.trim());
        run(pair, id, &format!("{unpack} && in-debian vgcreate --quiet data /dev/vda"))?;
    }
    // On an emulated host, the first start of a guest after a boot can take more than the default of 30 s.
    run(pair, 1, "sed -i '/^..workload..$/a start_timeout = \"5min\"' /os/etc/palisade/cluster.toml")?;
    let restore = "palisade push --yes && palisade start && palisade restore shop --replace --yes";
    println!("{}", run(pair, 1, restore)?);
    pair.repair()?;
    pair.wait(1, "palisade status --before-reboot b")?;
    run(pair, 1, &move_to(0)?)?;
    pair.goes_on()
}

fn replace_host(pair: &mut Pair<'_>) -> Result<()> {
    pair.switch_off(1)?;
    pair.wait(0, "palisade why b | grep -q 'confirmed off'")?;
    pair.install_anew(&[1])?;
    pair.wait(1, IS_UP)?;
    println!("{}", run(pair, 0, "palisade host replace b --disk /dev/vda --yes")?);
    settle(pair).map(drop)
}
