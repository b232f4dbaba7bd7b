//! Compares write speed and migration downtime of a guest that Palisade manages with those of a guest whose
//! DRBD resource is set up and migrated by hand. The measurements alternate between the two.

use std::time::Duration;

use super::guest::{move_command, replicate_guest};
use crate::guests::Rack;
use crate::guests::checks::ensure;
use crate::guests::checks::host_pair::{HOSTS, HostPair, PairWorkload};
use crate::guests::checks::hypervisor::run;
use crate::lab::error::{Context, Result};
use crate::measure::bench::format_geometric_mean;

/// The resource has as many volumes as the managed guest's, because DRBD flushes all volumes of a resource
/// together.
const MANUAL_RESOURCE_CONFIG: &str = "resource hand { net { protocol C; allow-two-primaries yes; } \
    volume 0 { device minor 1; disk /dev/data/hand0; meta-disk internal; } volume 1 { device minor 2; disk /dev/data/hand1; meta-disk internal; } \
    volume 2 { device minor 3; disk /dev/data/hand2; meta-disk internal; } on a { address 10.77.1.1:7789; } on b { address 10.77.1.2:7789; } }";
/// The number of write comparisons. Each round is short, because the speed of an emulated machine varies
/// within seconds, and times the two resources twice, once in each order.
const WRITE_ROUNDS: usize = 150;
const MIGRATION_COUNT: usize = 16;

pub(in crate::guests::checks) fn measure(rack: &Rack) -> Result<()> {
    let mut pair = HostPair::start(rack, PairWorkload::SingleGuest)?;
    replicate_guest(&mut pair).context("the guest is protected")?;
    set_up_by_hand(&mut pair).context("DRBD is set up by hand")?;
    // Add a second disk for the benchmark to overwrite. The guest itself never writes to it.
    run(&mut pair, 0, "palisade guest add-disk shop 16M --yes && virsh -q suspend shop")?;
    compare_writes(&mut pair, "bs=4k count=20")?;
    compare_writes(&mut pair, "bs=1M count=1")?;
    compare_migrations(&mut pair)
}

fn set_up_by_hand(pair: &mut HostPair<'_>) -> Result<()> {
    let create_volumes =
        "for name in hand0 hand1 hand2; do in-debian lvcreate --quiet --size 20M --name $name data; done";
    for id in 0..HOSTS.len() {
        run(
            pair,
            id,
            &format!(
                "echo '{MANUAL_RESOURCE_CONFIG}' >/os/etc/drbd.d/hand.res && {create_volumes} && drbdadm create-md hand && drbdadm up hand"
            ),
        )?;
    }
    pair.wait_for(0, "[ $(grep -c ' [123]: cs:Connected' /proc/drbd) = 3 ]")?;
    run(pair, 0, "drbdadm new-current-uuid --clear-bitmap hand/0 hand/1 hand/2 && drbdadm primary hand")?;
    let guest = "sed -e s/shop/hand/ -e 's/disk type=.file./disk type=\"block\"/; s/type=.qcow2./type=\"raw\"/' \
        -e 's,file=./var.*qcow2.,dev=\"/dev/drbd1\",' /os/root/shop.xml >/os/root/hand.xml";
    let second_disk =
        "virsh -q attach-disk hand /dev/drbd3 vdb --config --sourcetype=block --subdriver=raw --cache=none";
    run(
        pair,
        0,
        &format!("dd if=/opt/sector of=/dev/drbd1 conv=fsync && {guest} && virsh -q define /root/hand.xml && {second_disk}"),
    )
    .map(drop)
}

fn compare_writes(pair: &mut HostPair<'_>, blocks: &str) -> Result<()> {
    let write_command = format!(
        "in-debian /bin/sh -ec 'for turn in $(seq {WRITE_ROUNDS}); do for minor in 102 3 3 102; do dd if=/dev/zero of=/dev/drbd$minor {blocks} oflag=direct,dsync; done; done'"
    );
    let output = run(pair, 0, &write_command)?;
    let seconds = |line: &str| line.split_once("copied, ")?.1.split_once(" s")?.0.parse().ok();
    let times: Vec<f64> = output.lines().filter_map(seconds).collect();
    ensure(times.len() == 4 * WRITE_ROUNDS, || format!("`dd` has not told the time of each run: {output}"))?;
    let ratios: Vec<f64> = times.as_chunks().0.iter().flat_map(|[a, b, c, d]| [a / b, d / c]).collect();
    println!("time of writes with {blocks}, against DRBD by hand: {}", format_geometric_mean(&ratios));
    Ok(())
}

fn compare_migrations(pair: &mut HostPair<'_>) -> Result<()> {
    run(pair, 0, "virsh -q 'resume shop; start hand'")?;
    pair.wait_for(0, "! palisade guest list | grep -q paused")?;
    let (mut managed, mut manual) = (Vec::new(), Vec::new());
    for (from, to) in [(0, 1), (1, 0)].into_iter().cycle().take(MIGRATION_COUNT) {
        run(pair, from, &move_command(to)?)?;
        managed.push(downtime(pair, to, "shop")?);
        run(pair, to, "drbdadm primary hand")?;
        let destination_uri = format!("qemu+ssh://{}/system", HOSTS.get(to).context("a name")?);
        run(
            pair,
            from,
            &format!(
                "virsh -q migrate --live --p2p --persistent hand {destination_uri} && drbdadm secondary hand"
            ),
        )?;
        manual.push(downtime(pair, to, "hand")?);
    }
    println!("pauses: {managed:?}, and by hand {manual:?}");
    // libvirt computes the downtime from the clocks of both hosts. Adding a migration to the one in the
    // opposite direction cancels the offset between the clocks.
    let total_downtime = |pauses: &[Duration]| pauses.iter().sum::<Duration>();
    let pairs = managed.chunks(2).map(total_downtime).zip(manual.chunks(2).map(total_downtime));
    let ratios: Vec<f64> = pairs.map(|(managed, manual)| managed.div_duration_f64(manual)).collect();
    println!("pause of a migration, against `virsh migrate` by hand: {}", format_geometric_mean(&ratios));
    Ok(())
}

/// Returns the downtime that libvirt measured for the guest's last migration to `host`.
fn downtime(pair: &mut HostPair<'_>, host: usize, guest: &str) -> Result<Duration> {
    let job = run(pair, host, &format!("virsh -q domjobinfo {guest} --completed --rawstats"))?;
    let ms = job.lines().find_map(|line| line.strip_prefix("downtime:")?.trim().parse().ok());
    ms.map(Duration::from_millis).context(format!("the downtime in {job}"))
}
