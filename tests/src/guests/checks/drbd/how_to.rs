//! Runs the commands from the manual's how-to pages about DRBD, and compares their output with the pages.

use crate::guests::Rack;
use crate::guests::checks::host_pair::{HOSTS, HostPair, PairWorkload};
use crate::guests::checks::hypervisor::{TIMEOUT, run};
use crate::how_to;
use crate::lab::error::{Context, Result};

/// Creates the empty disk, the service and the files that the pages assume. Package sources are cleared,
/// because the image already has all packages.
const PREPARE_COMMAND: &str = "in-debian /bin/sh -ec 'vgremove --quiet data; pvremove --quiet /dev/vda; ln -s vda /dev/sdb; : >/etc/apt/sources.list; \
    printf \"[Service]\\nExecStart=sleep infinity\\n\" >/etc/systemd/system/shop.service; mkdir /srv/shop; hostname >/srv/shop/origin'";

pub(in crate::guests::checks) fn check(rack: &Rack) -> Result<()> {
    let pair = &mut HostPair::start(rack, PairWorkload::ManyGuests)?;
    for host in 0..HOSTS.len() {
        run(pair, host, PREPARE_COMMAND)?;
        follow(pair, host, "replicate-a-vm", "Prepare both hosts")?;
    }
    run(pair, 0, "NAME=erp define")?;
    follow(pair, 0, "replicate-a-vm", "Replicate the VMs")?;
    follow(pair, 0, "replicate-a-vm", "Check it")?;
    pair.await_writes_on(1, 1)?;

    for host in 0..HOSTS.len() {
        follow(pair, host, "replicate-a-file-system", "Create the resource")?;
    }
    pair.wait_for(0, "grep -q '^ 0: cs:Connected' /proc/drbd")?;
    follow(pair, 0, "replicate-a-file-system", "Fill it")?;
    follow(pair, 0, "replicate-a-file-system", "Add the workload")?;
    pair.wait_for(
        0,
        "systemctl is-active shop && in-debian mountpoint /srv/shop && grep -x a /os/srv/shop/origin",
    )?;
    pair.wait_for(0, "palisade replica list shop | grep 'standby  yes .*follows a'")?;
    follow(pair, 0, "replicate-a-file-system", "Check it")
}

/// Runs the commands in one section of a how-to page on `host`.
fn follow(pair: &mut HostPair<'_>, host: usize, page: &str, heading: &str) -> Result<()> {
    how_to::follow(page, heading, |_, line| {
        pair.guest(host)?.try_run_within(TIMEOUT, &format!("in-debian {line}"))
    })
    .context(format!("{page}, \"{heading}\""))
    .map_err(|error| pair.with_diagnostics(&error))
}
