//! Generates the cluster configuration, keys and passwords of a lab, and installs them on a host as an
//! operator would.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::Read;
use std::path::Path;

use super::bmc;
use super::error::{Context, Result};
use super::hardware::{self, LabHardware};
use super::network::BROKER_ADDRESS;
use super::packets::PEER_PORT;
use super::shell;
use super::snmp;
use super::switch_ports;
use super::third_site;
use super::watchdog;

/// The cluster name. All labs can share it, because they are isolated from each other.
pub const NAME: &str = "lab";

/// The secrets of one lab's cluster.
#[derive(Debug)]
pub struct LabKeys {
    /// The key that protects heartbeats between hosts.
    pub cluster_key: String,
    /// The key that protects messages to and from the witness.
    pub witness_key: String,
    /// The private and public SSH key of each operator, by operator name.
    operators: BTreeMap<String, (String, String)>,
    /// The names and contents of the credential files for the broker and DNS server. Empty unless the lab has
    /// two sites.
    pub(super) third_site_files: Vec<(&'static str, String)>,
}

impl LabKeys {
    /// Generates a random cluster key and witness key.
    ///
    /// # Errors
    /// `/dev/urandom` cannot be read.
    pub fn generate() -> Result<Self> {
        Ok(Self {
            cluster_key: random_hex()?,
            witness_key: random_hex()?,
            operators: BTreeMap::new(),
            third_site_files: Vec::new(),
        })
    }

    /// Generates an SSH key pair in `dir` for each operator.
    ///
    /// # Errors
    /// `ssh-keygen` (package openssh-client) failed.
    pub fn with_operators(mut self, names: &[String], dir: &Path) -> Result<Self> {
        for name in names {
            let file = dir.join(format!("key-of-{name}"));
            let path = file.display().to_string();
            shell::run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-C", name, "-f", &path])?;
            let keys = (shell::read(&file)?, shell::read(&file.with_extension("pub"))?.trim().to_owned());
            self.operators.insert(name.clone(), keys);
        }
        Ok(self)
    }
}

/// Returns 32 random bytes as 64 hex digits.
fn random_hex() -> Result<String> {
    let mut bytes = [0_u8; 32];
    fs::File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(&mut bytes))
        .context("/dev/urandom")?;
    Ok(hex::encode(bytes))
}

/// Writes a host's `/etc/palisade`: the cluster configuration, the keys and the BMC passwords.
///
/// # Errors
/// A file cannot be written.
pub fn install(etc: &Path, config: &str, hardware: &LabHardware, keys: &LabKeys) -> Result<()> {
    shell::make_dir(etc)?;
    shell::write(&etc.join("cluster.toml"), config, 0o644)?;
    shell::write(&etc.join("cluster.key"), &format!("{}\n", keys.cluster_key), 0o600)?;
    if hardware.witness {
        shell::write(&etc.join("witness.key"), &format!("{}\n", keys.witness_key), 0o600)?;
    }
    if hardware.snmp.is_some() {
        for (name, secret) in snmp::SECRETS {
            shell::write(&etc.join(name), &format!("{secret}\n"), 0o600)?;
        }
    }
    for (name, content) in &keys.third_site_files {
        shell::write(&etc.join(name), content, 0o600)?;
    }
    for (name, (private, _)) in &keys.operators {
        shell::write(&etc.join(name), private, 0o600)?;
    }
    for host in &hardware.hosts {
        let configured_password = hardware.bmc.get(host).and_then(|bmc| bmc.believed_password.clone());
        let password = configured_password.unwrap_or_else(|| bmc::password(host));
        shell::write(&etc.join(format!("bmc-{host}.pass")), &format!("{password}\n"), 0o600)?;
    }
    Ok(())
}

/// Returns the text of `cluster.toml` for `configured_hosts`. `machine_swaps` counts, by host id, how often
/// each host's disk has been moved to another machine.
///
/// # Errors
/// A configured host is not part of the hardware, or the lab's own path is unknown.
pub fn render(
    hardware: &LabHardware,
    configured_hosts: &[String],
    machine_swaps: &[u8],
    keys: &LabKeys,
) -> Result<String> {
    let mut config = format!(
        "[cluster]\nname = \"{NAME}\"\nprofile = \"{}\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n{}\n",
        hardware.profile, hardware.cluster
    );
    let tables = [
        ("timing", &hardware.timing),
        ("fencing", &hardware.fencing),
        ("health", &hardware.health),
        ("orders", &hardware.orders),
    ];
    for (name, table) in tables {
        if !table.is_empty() {
            let _ = writeln!(config, "[{name}]\n{table}");
        }
    }
    for probe in &hardware.probe {
        let _ = writeln!(config, "[[probe]]\n{probe}");
    }
    if let Some(settings) = &hardware.watchdog {
        // On a systemd host, `tests/machines/boot` makes the fake watchdog available as `/dev/watchdog0`.
        let device = if hardware.systemd.is_some() { "/dev/watchdog0" } else { watchdog::DEVICE_PATH };
        let _ = writeln!(
            config,
            "[watchdog]\ndevice = \"{device}\"\nruns_while_frozen = true\nnever_paused = true\n{settings}"
        );
    }
    if hardware.witness {
        let (scheme, port, login) = if hardware.sites.is_some() {
            ("mqtts", 8883, third_site::LOGIN_CONFIG)
        } else {
            ("mqtt", 1883, "")
        };
        let _ = writeln!(
            config,
            "[witness]\nbroker = \"{scheme}://{BROKER_ADDRESS}:{port}\"\n{login}\
             keys = [ {{ id = 1, file = \"/etc/palisade/witness.key\" }} ]\n"
        );
    }
    if hardware.telemetry {
        let _ = writeln!(config, "[telemetry]\nbroker = \"mqtt://{BROKER_ADDRESS}:1883\"\n");
    }
    for host in configured_hosts {
        let id = hardware.host_id(host)?;
        let links =
            (1..=hardware.links).map(|link| format!("\"{}:{PEER_PORT}\"", hardware::host_address(link, id)));
        let machine = hardware::machine_uuid(id, machine_swaps.get(id).copied().unwrap_or(0));
        let links = links.collect::<Vec<_>>().join(", ");
        let site = hardware.site_of(host).map(|site| format!("site = \"{site}\"\n")).unwrap_or_default();
        let _ = writeln!(
            config,
            "[[host]]\nid = {id}\nname = \"{host}\"\nmachine = \"{machine}\"\nlinks = [{links}]\n{site}"
        );
    }
    for host in configured_hosts {
        let id = hardware.host_id(host)?;
        let address = hardware::bmc_address(id);
        let password = format!("{{ file = \"/etc/palisade/bmc-{host}.pass\" }}");
        let bmc = hardware.bmc.get(host);
        let access_settings = match bmc.and_then(|bmc| bmc.fence_agent.as_ref()) {
            None => format!(
                "kind = \"ipmi\"\naddress = \"{address}:623\"\nuser = \"{}\"\npassword = {password}\n\
                 cipher_suite = 3\nguid = \"{}\"",
                bmc::USER,
                hardware::bmc_guid(id),
            ),
            Some(agent) => format!(
                "kind = \"agent\"\nagent = \"{agent}\"\n\
                 options = {{ ip = \"{address}\", username = \"{}\", lanplus = true, cipher = 3 }}\n\
                 secrets = {{ password = {password} }}",
                bmc::USER,
            ),
        };
        let settings = bmc.map(|bmc| bmc.settings.to_string()).unwrap_or_default();
        let _ = writeln!(
            config,
            "[[device]]\nname = \"bmc-{host}\"\nfences = \"{host}\"\n{access_settings}\n{settings}"
        );
        if let Some(settings) = &hardware.switch {
            let _ = writeln!(
                config,
                "[[device]]\nname = \"port-{host}\"\nkind = \"agent\"\nfences = \"{host}\"\nagent = \"{}\"\n\
                 options = {{ plug = \"{host}\" }}\n{settings}",
                switch_ports::FENCE_AGENT_PATH
            );
        }
        if let Some(settings) = &hardware.firewall {
            let addresses =
                (1..=hardware.links).map(|link| format!("\"{}\"", hardware::host_address(link, id)));
            let _ = writeln!(
                config,
                "[[device]]\nname = \"wall-{host}\"\nkind = \"nft\"\non = \"survivors\"\nfences = \"{host}\"\n\
                 addresses = [{}]\n{settings}",
                addresses.collect::<Vec<_>>().join(", ")
            );
        }
        if let Some(snmp) = &hardware.snmp {
            config.push_str(&snmp::device_config(snmp, host, hardware.links));
        }
    }
    for (name, (_, public)) in &keys.operators {
        let _ = writeln!(config, "[[operator]]\nname = \"{name}\"\nkey = \"{public}\"\n");
    }
    let lab = if hardware.systemd.is_some() {
        crate::machines::LAB_PROGRAM_PATH.into()
    } else {
        shell::own_program()?
    };
    for (id, workload) in hardware.workload.iter().enumerate() {
        let hosts = workload
            .hosts
            .iter()
            .filter(|host| configured_hosts.contains(host))
            .map(|host| format!("\"{host}\""));
        let part = match (&workload.packaged_unit, workload.is_systemd_unit) {
            (Some(service), _) => format!("systemd = {{ unit = \"{service}\" }}"),
            (None, true) => format!("systemd = {{ unit = \"{}.service\" }}", workload.name),
            (None, false) => {
                let commands = ["start", "stop", "status"].map(|action| {
                    format!(
                        "{action} = [\"{}\", \"workload\", \"{}\", \"{action}\"]",
                        lab.display(),
                        workload.name
                    )
                });
                format!("command = {{ {} }}", commands.join(", "))
            }
        };
        // Write each setting inline, because a TOML table header would capture the keys that follow it.
        let settings: String =
            workload.settings.iter().map(|(name, value)| format!("{name} = {value}\n")).collect();
        let inline = |part: &toml::Table| toml::Value::Table(part.clone()).to_string();
        let (before, after) =
            (workload.parts_before.iter().map(inline), workload.parts_after.iter().map(inline));
        let address = workload.address.iter().map(|address| format!("{{ address = \"{address}\" }}"));
        let parts = if workload.parts_before.is_empty()
            && workload.parts_after.is_empty()
            && workload.address.is_none()
        {
            part
        } else {
            let all_parts = before.chain([format!("{{ {part} }}")]).chain(address).chain(after);
            format!("parts = [ {} ]", all_parts.collect::<Vec<_>>().join(", "))
        };
        let _ = writeln!(
            config,
            "[[workload]]\nid = {}\nname = \"{}\"\nhosts = [{}]\n{parts}\n{}",
            id + 1,
            workload.name,
            hosts.collect::<Vec<_>>().join(", "),
            settings
        );
    }
    Ok(config + &hardware.extra_config)
}
