//! Palisade's own services, and those that its workloads and their storage need.

use std::path::Path;

use palisade_client::job_processes::uses_systemd_units;
use palisade_client::jobs::has_scheduler;
use palisade_os::{file, host, program, systemd};

use super::{
    HostCheckContext, HostCheckError, HostCheckResult, PartGroup, PartHealth, PartReading, TOOL_TIMEOUT,
    read_attribute,
};

/// libvirt is one daemon, or one for each hypervisor.
const LIBVIRT: [&str; 2] = ["libvirtd", "virtqemud"];
const WEB_ENABLED: &str = "/etc/systemd/system/multi-user.target.wants/palisade-web.service";

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let mut items = vec![PartReading::ok(PartGroup::Services, "palisade-agent", "running")];
    let has_jobs = has_scheduler();
    if has_jobs || uses_systemd_units() || host.request.needs_jobs_service {
        let consequence =
            "This host sends no notification, makes no backup, and does not move away from a fault";
        items.push(service("palisade-jobs", has_jobs, consequence));
    }
    if !host.request.guests.is_empty() {
        items.push(service(
            "libvirtd",
            libvirt_runs()?,
            "This host can neither start nor migrate a virtual machine",
        ));
    }
    if !uses_systemd_units() {
        return Ok(items);
    }
    let mut has_multipath = false;
    for (_, device) in host.list_sysfs("block", "dm-")? {
        has_multipath |= read_attribute(&device, "dm/uuid")?.starts_with("mpath-");
    }
    for (is_needed, name, consequence) in [
        (file::exists(Path::new(WEB_ENABLED))?, "palisade-web", "This host does not serve the web UI"),
        (has_multipath, "multipathd", "A path to the storage that fails is not used again"),
        (
            !host.list_sysfs("class/iscsi_session", "")?.is_empty(),
            "iscsid",
            "An iSCSI connection that breaks is not restored",
        ),
    ] {
        if is_needed {
            items.push(service(name, is_active(&unit_states(&[name])?), consequence));
        }
    }
    Ok(items)
}

fn service(name: &str, runs: bool, consequence: &str) -> PartReading {
    let item = PartReading::ok(PartGroup::Services, name, if runs { "running" } else { "not running" });
    if runs {
        return item;
    }
    item.with_finding(
        PartHealth::Fault,
        "",
        &format!("{name} is not running. {consequence}. See `systemctl status {name}`"),
    )
}

/// An idle libvirt ends, and its socket starts it again.
fn libvirt_runs() -> Result<bool, HostCheckError> {
    for name in LIBVIRT {
        let pid = read_attribute(Path::new("/run"), &format!("{name}.pid"))?.parse();
        if pid.map_or(Ok(String::new()), |pid| host::read_process_file(pid, "comm"))?.trim() == name {
            return Ok(true);
        }
    }
    for name in LIBVIRT.into_iter().filter(|_| uses_systemd_units()) {
        let states = unit_states(&[name, &format!("{name}.socket")])?;
        if is_active(&states) && !states.contains("failed") {
            return Ok(true);
        }
    }
    Ok(false)
}

/// One line for each unit.
fn unit_states(units: &[&str]) -> Result<String, HostCheckError> {
    let ended = program::output(systemd::systemctl(&["is-active"]).args(units), TOOL_TIMEOUT)?;
    match ended.stdout.is_empty() {
        true => Err(format!("systemctl: {}", ended.stderr).into()),
        false => Ok(ended.stdout),
    }
}

fn is_active(states: &str) -> bool {
    states.lines().any(|state| ["active", "reloading"].contains(&state))
}
