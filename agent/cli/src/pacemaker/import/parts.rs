//! A primitive of Pacemaker as a part of a workload. Pure.
//!
//! Options of `IPaddr2` and `VirtualDomain` are those that the agents of ClusterLabs document. Where one of them changes what the agent
//! does, the agent itself becomes the part.

use std::net::IpAddr;

use palisade_config::{is_secret_name, is_secret_option, quote_toml};

use super::cib::Primitive;
use super::messages::Severity;
use super::toml_format::{format_duration, inline_table};
use super::values::is_true;

/// Options that only say which address it is, how it is announced, or how it is labelled.
pub(super) const IP_ADDRESS_OPTIONS: [&str; 11] = [
    "ip",
    "cidr_netmask",
    "nic",
    "iflabel",
    "arp_interval",
    "arp_count",
    "arp_count_refresh",
    "arp_bg",
    "arp_sender",
    "send_arp_opts",
    "run_arping",
];
/// Options that only matter to a migration, or to Pacemaker's own accounts.
pub(super) const MIGRATION_OPTIONS: [&str; 8] = [
    "config",
    "hypervisor",
    "migration_transport",
    "migration_downtime",
    "migration_speed",
    "autoset_utilization_cpu",
    "autoset_utilization_host_memory",
    "autoset_utilization_hv_memory",
];
const RULE: &str = "workload<|s> {} <is|are> commented out, because options of <its|their> parts depend on a rule, and Palisade does not have rules. Write the options that apply on all hosts";
const CIBSECRET: &str = "workload<|s> {} <is|are> commented out, because options of <its|their> parts are secrets of Pacemaker, which `cibsecret get RESOURCE OPTION` prints. Give the resource agents the names of files with the secrets instead";
const SECRET: &str = "workload<|s> {} <is|are> commented out, because options of <its|their> parts may contain secrets, and cluster.toml must not contain secrets. Give the resource agents the names of files with the secrets instead";
const NO_TEMPLATE: &str =
    "workload<|s> {} <is|are> commented out, because the templates of resources are missing in the CIB";
const CLASS: &str = "workload<|s> {} <is|are> commented out, because Palisade cannot run agents of this class. Write a systemd unit for the resource";
const MOUNT: &str = "workload<|s> {} <is|are> commented out, because a mount unit is not a service. For a file system, write { ocf = \"heartbeat:Filesystem\", options = { ... } }";
const NO_SERVICE: &str = "workload<|s> {} <is|are> commented out, because <its unit is|their units are> not a service. Write the name of the service that <this unit starts|these units start>";
const INIT_SCRIPT: &str = "resource<|s> {} <is an init script|are init scripts>, which systemd must know as a unit. Check this on each host with `systemctl cat NAME.service`";
const DOMAIN: &str = "the `domain` of {} must be the <name> in the file that `xml` names. Compare the two, because the CIB does not contain this name";
const DRBD: &str = "Palisade promotes DRBD itself ({}). Right before `palisade start`, write `fencing resource-and-stonith;` and the handler `fence-peer \"/usr/bin/palisade drbd-fence-peer\";` into /etc/drbd.d on both hosts, and remove Pacemaker's handlers";
const UNREADABLE: &str =
    "options of {} were left out, because a resource agent cannot read options with these names";

/// A part as it is written, and what is to be said of it.
#[derive(Debug, Default)]
pub(super) struct ImportedPart {
    /// A table, or `None` if the part is to be written by hand.
    pub(super) table: Option<String>,
    /// What the part was in Pacemaker.
    pub(super) comment: String,
    /// Why it cannot run as it stands, each with the detail that is at fault.
    pub(super) blocking_faults: Vec<(&'static str, String)>,
    /// What needs a look.
    pub(super) remarks: Vec<(Severity, &'static str, String)>,
}

type Settings = Vec<(&'static str, String)>;

/// Whether an option must not stand in a file that users can read (SAFE-6).
pub(super) fn is_secret(name: &str, value: &str) -> bool {
    is_secret_name(name) || is_secret_option(name, value)
}

/// The primitive as a part.
pub(super) fn convert_primitive(primitive: &Primitive<'_>) -> ImportedPart {
    let Primitive { id, agent, .. } = primitive;
    let mut part = ImportedPart { comment: (*id).to_owned(), ..ImportedPart::default() };
    if let Some(description) = primitive.description {
        part.comment = format!("{id}: {description}");
    }
    let rules = primitive.options.rule_dependent.iter().map(|(name, _)| (RULE, (*name).to_owned()));
    part.blocking_faults.extend(rules);
    let kind = match (primitive.class, primitive.provider, *agent) {
        ("systemd" | "service", _, name) if !name.starts_with('/') => part.unit(name),
        ("lsb" | "service", _, path) if path.starts_with('/') => {
            let command = |action: &str| format!("[{}, {}]", quote_toml(path), quote_toml(action));
            let actions = ["start", "stop", "status"].map(|action| (action, command(action)));
            Some(vec![("command", inline_table(&actions))])
        }
        ("lsb", _, name) => {
            part.remarks.push((Severity::ManualStep, INIT_SCRIPT, String::new()));
            part.unit(name)
        }
        ("ocf", "heartbeat", "IPaddr2") => address(primitive).or_else(|| Some(part.ocf(primitive))),
        ("ocf", "heartbeat", "VirtualDomain") => match domain(primitive) {
            Some(kind) => {
                part.remarks.push((Severity::ManualStep, DOMAIN, String::new()));
                Some(kind)
            }
            None => Some(part.ocf(primitive)),
        },
        _ if primitive.is_drbd() => {
            part.remarks.push((Severity::ManualStep, DRBD, String::new()));
            // A part of this kind is promoted on one host, whatever these say.
            for name in
                ["promotable", "promoted-max", "promoted-node-max", "master-max", "master-node-max", "notify"]
            {
                primitive.meta.get_and_mark_used(name);
            }
            primitive
                .options
                .get_and_mark_used("drbd_resource")
                .map(|resource| vec![("drbd", quote_toml(resource))])
        }
        ("ocf", _, _) => Some(part.ocf(primitive)),
        ("", _, _) => {
            part.blocking_faults.push((NO_TEMPLATE, primitive.template.unwrap_or_default().to_owned()));
            None
        }
        (class, _, _) => {
            part.blocking_faults.push((CLASS, class.to_owned()));
            None
        }
    };
    let Some(mut kind) = kind else {
        let options = part.options(&primitive.options);
        let options = if options.is_empty() {
            String::new()
        } else {
            format!(", options = {}", inline_table(&options))
        };
        part.comment =
            format!("{}: write this part by hand ({}{options})", part.comment, primitive.agent_name());
        return part;
    };
    let limits = ["start", "stop"].map(|action| primitive.timeout_ms(action).and_then(format_duration));
    let limits = ["start_timeout", "stop_timeout"].into_iter().zip(limits);
    kind.extend(limits.filter_map(|(name, limit)| Some((name, limit?))));
    part.table = Some(inline_table(&kind));
    part
}

impl ImportedPart {
    fn unit(&mut self, agent: &str) -> Option<Settings> {
        // Any other end belongs to the name, as in php8.2-fpm.
        let other = [".socket", ".mount", ".timer", ".path"].into_iter().find(|end| agent.ends_with(end));
        if let Some(end) = other {
            self.blocking_faults.push((if end == ".mount" { MOUNT } else { NO_SERVICE }, agent.to_owned()));
            return None;
        }
        let end = if agent.ends_with(".service") { "" } else { ".service" };
        Some(vec![("systemd", quote_toml(&format!("{agent}{end}")))])
    }

    /// The resource agent with all options that it may have.
    fn ocf(&mut self, primitive: &Primitive<'_>) -> Settings {
        let Primitive { provider, agent, options, .. } = primitive;
        let mut settings = vec![("ocf", quote_toml(&format!("{provider}:{agent}")))];
        let options = self.options(options);
        if !options.is_empty() {
            settings.push(("options", inline_table(&options)));
        }
        settings
    }

    fn options<'a>(&mut self, options: &super::settings::CibSettings<'a>) -> Vec<(&'a str, String)> {
        let mut written = Vec::new();
        for name in options.names() {
            let value = options.get_and_mark_used(name).unwrap_or_default();
            if !is_readable(name) {
                self.remarks.push((Severity::UnsupportedSetting, UNREADABLE, name.to_owned()));
            } else if value == "lrm://" {
                self.blocking_faults.push((CIBSECRET, name.to_owned()));
            } else if is_secret(name, value) {
                self.blocking_faults.push((SECRET, name.to_owned()));
            } else {
                written.push((name, quote_toml(value)));
            }
        }
        written
    }
}

/// `None`: the agent does more than to add an address, or finds the network by itself.
fn address(primitive: &Primitive<'_>) -> Option<Settings> {
    let options = &primitive.options;
    if options.names().any(|name| !IP_ADDRESS_OPTIONS.contains(&name)) {
        return None;
    }
    let option =
        |name: &str| options.get_and_mark_used(name).map(str::trim).filter(|value| !value.is_empty());
    let ip: IpAddr = option("ip")?.parse().ok()?;
    let prefix: u8 = option("cidr_netmask")?.parse().ok()?;
    let (bits, nic) = (if ip.is_ipv4() { 32 } else { 128 }, option("nic"));
    // Without a network, only the routes tell the interface.
    if prefix == 0 || prefix > bits || (prefix == bits && nic.is_none()) {
        return None;
    }
    let mut settings = vec![("address", quote_toml(&format!("{ip}/{prefix}")))];
    settings.extend(nic.map(|nic| ("interface", quote_toml(nic))));
    Some(settings)
}

/// `None`: the agent does more than to start a guest of QEMU from its file.
fn domain(primitive: &Primitive<'_>) -> Option<Settings> {
    let options = &primitive.options;
    let here =
        options.get_and_mark_used("hypervisor").is_none_or(|uri| uri.is_empty() || uri == "qemu:///system");
    if !here || options.names().any(|name| !MIGRATION_OPTIONS.contains(&name)) {
        return None;
    }
    let file = options.get_and_mark_used("config").filter(|file| file.starts_with('/'))?;
    let name = std::path::Path::new(file).file_stem()?.to_str()?;
    let mut settings = vec![("domain", quote_toml(name)), ("xml", quote_toml(file))];
    if is_true(primitive.meta.get_and_mark_used("allow-migrate")) {
        settings.push(("migrate", "true".to_owned()));
    }
    Some(vec![("libvirt", inline_table(&settings))])
}

/// Agents are shell scripts, and get their options as variables.
fn is_readable(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}
