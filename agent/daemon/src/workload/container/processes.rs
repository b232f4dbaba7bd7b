//! Finds the processes of Docker's containers without Docker. With `live-restore`, or after a crash of the
//! daemon, containers keep running while the daemon does not answer.

use std::collections::BTreeMap;

use palisade_os::host;

use super::super::cgroup::Cgroup;
use super::inspection::visible_cgroup;

const ID_LENGTH: usize = 64;

/// Returns the IDs of all containers that have a process and may belong to Docker. Each ID maps to the
/// container's cgroup, which is only known on hosts with cgroup2.
pub(super) fn running_containers() -> Result<BTreeMap<String, Option<Cgroup>>, String> {
    let mut containers = BTreeMap::new();
    for pid in host::process_ids()? {
        let cgroups = host::read_process_file(pid, "cgroup")?;
        if let Some(id) = container_id(&cgroups) {
            containers.entry(id.to_owned()).or_insert_with(|| visible_cgroup(id, &cgroups));
        }
    }
    Ok(containers)
}

/// Extracts a container ID from the content of `/proc/PID/cgroup`. Docker names a cgroup `docker-ID.scope` or
/// `ID`, depending on its cgroup driver.
fn container_id(cgroups: &str) -> Option<&str> {
    let is_id = |name: &&str| name.len() == ID_LENGTH && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    cgroups
        .split(['/', '\n'])
        .map(|name| name.trim_start_matches("docker-").trim_end_matches(".scope"))
        .find(is_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_found_with_both_cgroup_drivers() {
        let id = "c0ffee00".repeat(8);
        for path in [format!("system.slice/docker-{id}.scope/init"), format!("own-parent/{id}")] {
            assert_eq!(container_id(&format!("0::/{path}\n")), Some(id.as_str()));
        }
        for path in ["system.slice/docker.service".to_owned(), format!("machine.slice/libpod-{id}.scope")] {
            assert_eq!(container_id(&format!("0::/{path}\n")), None);
        }
    }
}
