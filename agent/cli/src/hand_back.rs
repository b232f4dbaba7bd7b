//! Generates the shell commands that start a workload's services without Palisade.
//!
//! The cluster stops and disables the services that it manages. After Palisade or a workload has been
//! removed, the administrator needs these commands to bring them back.

use palisade_config::part::{Address, Command, CustomReplica, Drbd, Libvirt, Ocf, Postgres, Systemd};
use palisade_config::{Cluster, Host, PartKind};

/// Returns the instructions to show after Palisade has been removed from this host, or an empty string if no
/// workload could run here.
pub(crate) fn instructions(cluster: &Cluster, local_host: &Host) -> String {
    let mut commands = String::new();
    for workload in cluster.workloads.iter().filter(|workload| workload.hosts.contains(&local_host.id)) {
        let parts = workload.parts.iter().map(|part| format!("    {}\n", start_command(&part.kind)));
        commands += &format!("  {}:\n{}", workload.name, parts.collect::<String>());
    }
    if commands.is_empty() {
        return commands;
    }
    format!(
        "palisade: the services of these workloads are stopped and disabled on this host, because the cluster ran them. Run these commands here only \
         for workloads that no other host runs:\n{commands}"
    )
}

/// Returns the shell command that starts one part of a workload, or a shell comment if that has to be done by
/// hand.
pub(crate) fn start_command(part: &PartKind) -> String {
    match part {
        PartKind::Systemd(Systemd { unit }) => format!("systemctl enable --now {}", shell_quote(unit)),
        PartKind::Libvirt(Libvirt { domain, xml: None, .. }) => {
            format!(
                "virsh autostart {0} && virsh start {0} # only on the host that ran it last, which has its newest definition",
                shell_quote(domain)
            )
        }
        PartKind::Libvirt(Libvirt { domain, xml: Some(xml), .. }) => {
            let domain = shell_quote(domain);
            let xml = shell_quote(&xml.display().to_string());
            format!("virsh define {xml} && virsh autostart {domain} && virsh start {domain}")
        }
        PartKind::Podman(_) | PartKind::Docker(_) | PartKind::Compose(_) => {
            part.containers().iter().map(crate::containers::hand_back_command).collect()
        }
        PartKind::Postgres(Postgres { version, name, .. }) => format!(
            "rm /etc/postgresql/{version}/{name}/conf.d/palisade.conf /etc/postgresql/{version}/{name}/palisade.pass && pg_ctlcluster {version} {name} start && pg_ctlcluster {version} {name} promote"
        ),
        PartKind::Drbd(Drbd { resource }) => format!("drbdadm up {resource} && drbdadm primary {resource}"),
        PartKind::Command(Command { start, .. })
        | PartKind::CustomReplica(CustomReplica { promote: start, .. }) => {
            start.iter().map(|text| shell_quote(text)).collect::<Vec<_>>().join(" ")
        }
        PartKind::Ocf(Ocf { provider, agent, options, .. }) => {
            let options = options.iter().map(|(key, value)| format!("{key}={value}"));
            format!(
                "# set up by hand what the resource agent {provider}:{agent} did ({})",
                options.collect::<Vec<_>>().join(", ")
            )
        }
        PartKind::Address(Address { ip, prefix_len: prefix, .. }) => {
            format!("# add the address {ip}/{prefix} to the network configuration")
        }
    }
}

/// Quotes `text` for the shell if it contains special characters.
pub(crate) fn shell_quote(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:@%+=,".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_have_a_start_command_for_each_kind_of_part() {
        let host = |id: u8, name: &str| {
            format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"0000000{id}-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.{id}:7411\"]\n"
            )
        };
        let mut text = format!(
            "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{}{}",
            host(1, "a"),
            host(2, "b")
        );
        for (id, part, command) in [
            (1, r#"systemd = { unit = "db.service" }"#, "systemctl enable --now db.service"),
            (
                2,
                r#"libvirt = { domain = "shop", xml = "/etc/a b.xml" }"#,
                "virsh define '/etc/a b.xml' && virsh autostart shop && virsh start shop",
            ),
            (3, r#"podman = { container = "web" }"#, "podman start web"),
            (4, r#"command = { start = ["/x", "a b"], stop = ["/x"], status = ["/x"] }"#, "/x 'a b'"),
            (
                5,
                r#"parts = [ { address = "10.0.0.50/24" }, { systemd = "wiki.service" } ]"#,
                "10.0.0.50/24 to the network configuration\n    systemctl",
            ),
        ] {
            text += &format!("[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [\"a\"]\n{part}\n");
            let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}"));
            let [a, b] = ["a", "b"].map(|name| cluster.host_named(name).unwrap());
            let instructions = super::instructions(&cluster, a);
            assert!(
                instructions.contains(&format!("  w{id}:\n")) && instructions.contains(command),
                "{instructions}"
            );
            assert_eq!(super::instructions(&cluster, b), "");
        }
    }
}
