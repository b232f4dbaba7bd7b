//! Checks that the required services are running: Palisade's own, and those that the workloads and their
//! storage need.

use std::path::Path;

use palisade_client::job_processes::uses_systemd_units;
use palisade_client::jobs::has_scheduler;
use palisade_os::{file, host, program, systemd};

use super::{
    HostCheckContext, HostCheckError, HostCheckResult, PartGroup, PartHealth, PartReading, TOOL_TIMEOUT,
    read_attribute,
};

/// libvirt runs either as one daemon, or as one daemon for each hypervisor.
const LIBVIRT_DAEMONS: [&str; 2] = ["libvirtd", "virtqemud"];
const WEB_UNIT_LINK: &str = "/etc/systemd/system/multi-user.target.wants/palisade-web.service";

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let mut parts = vec![PartReading::ok(PartGroup::Services, "palisade-agent", "running")];
    let has_jobs = has_scheduler();
    if has_jobs || uses_systemd_units() || host.request.needs_jobs_service {
        let consequence =
            "This host cannot send notifications, make backups, or move workloads away from a fault";
        parts.push(judge_service("palisade-jobs", has_jobs, consequence));
    }
    if !host.request.guests.is_empty() {
        parts.push(judge_service(
            "libvirtd",
            is_libvirt_available()?,
            "This host can neither start nor migrate a virtual machine",
        ));
    }
    if !uses_systemd_units() {
        return Ok(parts);
    }
    let mut has_multipath = false;
    for (_, device) in host.list_sysfs("block", "dm-")? {
        has_multipath |= read_attribute(&device, "dm/uuid")?.starts_with("mpath-");
    }
    for (is_needed, name, consequence) in [
        (file::exists(Path::new(WEB_UNIT_LINK))?, "palisade-web", "This host does not serve the web UI"),
        (has_multipath, "multipathd", "Failed storage paths will not be restored"),
        (
            !host.list_sysfs("class/iscsi_session", "")?.is_empty(),
            "iscsid",
            "Broken iSCSI connections will not be restored",
        ),
    ] {
        if is_needed {
            parts.push(judge_service(name, is_active(&unit_states(&[name])?), consequence));
        }
    }
    Ok(parts)
}

fn judge_service(name: &str, is_running: bool, consequence: &str) -> PartReading {
    let part = PartReading::ok(PartGroup::Services, name, if is_running { "running" } else { "not running" });
    if is_running {
        return part;
    }
    part.with_finding(
        PartHealth::Fault,
        "",
        &format!("{name} is not running. {consequence}. See `systemctl status {name}`"),
    )
}

/// Whether libvirt is running or can be started on demand. An idle libvirt daemon exits, and systemd restarts
/// it on demand. So an active socket unit is enough.
fn is_libvirt_available() -> Result<bool, HostCheckError> {
    for name in LIBVIRT_DAEMONS {
        if let Ok(pid) = read_attribute(Path::new("/run"), &format!("{name}.pid"))?.parse()
            && host::read_process_file(pid, "comm")?.trim() == name
        {
            return Ok(true);
        }
    }
    if !uses_systemd_units() {
        return Ok(false);
    }
    for name in LIBVIRT_DAEMONS {
        let states = unit_states(&[name, &format!("{name}.socket")])?;
        if is_active(&states) && !states.contains("failed") {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the output of `systemctl is-active`, which has one line for each unit.
fn unit_states(units: &[&str]) -> Result<String, HostCheckError> {
    let output = program::output(systemd::systemctl(&["is-active"]).args(units), TOOL_TIMEOUT)?;
    if output.stdout.is_empty() {
        return Err(format!("systemctl: {}", output.stderr).into());
    }
    Ok(output.stdout)
}

fn is_active(states: &str) -> bool {
    states.lines().any(|state| ["active", "reloading"].contains(&state))
}
