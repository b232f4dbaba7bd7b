//! Converts a Pacemaker primitive into a *part* of a workload, such as a systemd unit, a virtual IP or a VM.
//!
//! `IPaddr2` and `VirtualDomain` become Palisade's built-in `address` and `libvirt` parts. If they use an
//! option that the built-in part cannot reproduce, Palisade runs the original OCF resource agent instead.
//!
//! The message constants are templates. `ImportMessages::add` explains their syntax.

use std::net::IpAddr;

use palisade_config::{is_secret_name, is_secret_option, quote_toml};

use super::cib::Primitive;
use super::messages::Severity;
use super::toml_format::{format_duration, inline_table};
use super::values::is_true;

/// The options of `IPaddr2` that are compatible with the built-in `address` part.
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
/// The options of `VirtualDomain` that are compatible with the built-in `libvirt` part.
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
const RULE_DEPENDENT: &str = "workload<|s> {} <is|are> commented out, because options of <its|their> parts depend on a rule, and Palisade has no rules. Write the options that apply on all hosts";
const CIBSECRET: &str = "workload<|s> {} <is|are> commented out, because options of <its|their> parts are Pacemaker secrets, which `cibsecret get RESOURCE OPTION` prints. Put the secrets in files, and pass the file names to the resource agents instead";
const SECRET: &str = "workload<|s> {} <is|are> commented out, because options of <its|their> parts may contain secrets, and cluster.toml must not contain secrets. Put the secrets in files, and pass the file names to the resource agents instead";
const NO_TEMPLATE: &str =
    "workload<|s> {} <is|are> commented out, because resource templates are missing from the CIB";
const UNSUPPORTED_CLASS: &str = "workload<|s> {} <is|are> commented out, because Palisade cannot run agents of this class. Write a systemd unit for the resource";
const MOUNT: &str = "workload<|s> {} <is|are> commented out, because a mount unit is not a service. For a file system, write { ocf = \"heartbeat:Filesystem\", options = { ... } }";
const NO_SERVICE: &str = "workload<|s> {} <is|are> commented out, because <its unit is|their units are> not a service. Write the name of the service that <this unit starts|these units start>";
const INIT_SCRIPT: &str = "resource<|s> {} <is an init script|are init scripts>, which systemd must know as a unit. Check this on each host with `systemctl cat NAME.service`";
const DOMAIN: &str = "the `domain` of {} must be the <name> in the file that `xml` names. Compare the two, because the CIB does not contain this name";
const DRBD: &str = "Palisade promotes DRBD itself ({}). Right before `palisade start`, write `fencing resource-and-stonith;` and the handler `fence-peer \"/usr/bin/palisade drbd-fence-peer\";` into /etc/drbd.d on both hosts, and remove Pacemaker's handlers";
const INVALID_OPTION_NAME: &str =
    "options of {} were left out, because a resource agent cannot read options with these names";

/// A converted part, and the messages about it.
#[derive(Debug, Default)]
pub(super) struct ImportedPart {
    /// The part as an inline TOML table, or `None` if the operator has to write it by hand.
    pub(super) table: Option<String>,
    /// A comment that identifies the original primitive.
    pub(super) comment: String,
    /// Problems that disable the whole workload, each as a message template and a detail.
    pub(super) blocking_faults: Vec<(&'static str, String)>,
    /// Points for the operator to review, each as a severity, a message template and a detail.
    pub(super) remarks: Vec<(Severity, &'static str, String)>,
}

/// The keys and TOML values of a part's table.
type Settings = Vec<(&'static str, String)>;

/// Whether an option may contain a secret, and so must not be written to the world-readable configuration
/// (SAFE-6 in `agent/ARCHITECTURE.md`).
pub(super) fn is_secret(name: &str, value: &str) -> bool {
    is_secret_name(name) || is_secret_option(name, value)
}

pub(super) fn convert_primitive(primitive: &Primitive<'_>) -> ImportedPart {
    let id = primitive.id;
    let comment = match primitive.description {
        Some(description) => format!("{id}: {description}"),
        None => id.to_owned(),
    };
    let mut part = ImportedPart { comment, ..ImportedPart::default() };
    let rules = primitive.options.rule_dependent.iter().map(|(name, _)| (RULE_DEPENDENT, (*name).to_owned()));
    part.blocking_faults.extend(rules);

    let Some(mut settings) = part.main_settings(primitive) else {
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
    for (action, setting) in [("start", "start_timeout"), ("stop", "stop_timeout")] {
        if let Some(timeout) = primitive.timeout_ms(action).and_then(format_duration) {
            settings.push((setting, timeout));
        }
    }
    part.table = Some(inline_table(&settings));
    part
}

impl ImportedPart {
    /// Returns the settings that say what the part runs, or `None` if the primitive cannot be converted.
    fn main_settings(&mut self, primitive: &Primitive<'_>) -> Option<Settings> {
        match (primitive.class, primitive.provider, primitive.agent) {
            ("systemd" | "service", _, name) if !name.starts_with('/') => self.unit(name),
            ("lsb" | "service", _, path) if path.starts_with('/') => {
                let command = |action: &str| format!("[{}, {}]", quote_toml(path), quote_toml(action));
                let actions = ["start", "stop", "status"].map(|action| (action, command(action)));
                Some(vec![("command", inline_table(&actions))])
            }
            ("lsb", _, name) => {
                self.remarks.push((Severity::ManualStep, INIT_SCRIPT, String::new()));
                self.unit(name)
            }
            ("ocf", "heartbeat", "IPaddr2") => address(primitive).or_else(|| Some(self.ocf(primitive))),
            ("ocf", "heartbeat", "VirtualDomain") => match domain(primitive) {
                Some(settings) => {
                    self.remarks.push((Severity::ManualStep, DOMAIN, String::new()));
                    Some(settings)
                }
                None => Some(self.ocf(primitive)),
            },
            _ if primitive.is_drbd() => self.drbd(primitive),
            ("ocf", _, _) => Some(self.ocf(primitive)),
            ("", _, _) => {
                self.blocking_faults.push((NO_TEMPLATE, primitive.template.unwrap_or_default().to_owned()));
                None
            }
            (class, _, _) => {
                self.blocking_faults.push((UNSUPPORTED_CLASS, class.to_owned()));
                None
            }
        }
    }

    fn drbd(&mut self, primitive: &Primitive<'_>) -> Option<Settings> {
        self.remarks.push((Severity::ManualStep, DRBD, String::new()));
        // A `drbd` part is always promoted on exactly one host, so mark these attributes as used, which keeps
        // them from being reported as ignored.
        for name in
            ["promotable", "promoted-max", "promoted-node-max", "master-max", "master-node-max", "notify"]
        {
            primitive.meta.get_and_mark_used(name);
        }
        let resource = primitive.options.get_and_mark_used("drbd_resource")?;
        Some(vec![("drbd", quote_toml(resource))])
    }

    fn unit(&mut self, agent: &str) -> Option<Settings> {
        // Only these suffixes denote other unit types. Any other suffix is part of a service's name, as in
        // `php8.2-fpm`.
        let non_service_suffix =
            [".socket", ".mount", ".timer", ".path"].into_iter().find(|suffix| agent.ends_with(suffix));
        if let Some(suffix) = non_service_suffix {
            self.blocking_faults
                .push((if suffix == ".mount" { MOUNT } else { NO_SERVICE }, agent.to_owned()));
            return None;
        }
        let suffix = if agent.ends_with(".service") { "" } else { ".service" };
        Some(vec![("systemd", quote_toml(&format!("{agent}{suffix}")))])
    }

    /// Returns the settings that run the original resource agent with its options.
    fn ocf(&mut self, primitive: &Primitive<'_>) -> Settings {
        let Primitive { provider, agent, options, .. } = primitive;
        let mut settings = vec![("ocf", quote_toml(&format!("{provider}:{agent}")))];
        let options = self.options(options);
        if !options.is_empty() {
            settings.push(("options", inline_table(&options)));
        }
        settings
    }

    /// Returns the options that can be written to the configuration, and records a message for each of the
    /// others.
    fn options<'a>(&mut self, options: &super::settings::CibSettings<'a>) -> Vec<(&'a str, String)> {
        let mut converted = Vec::new();
        for name in options.names() {
            let value = options.get_and_mark_used(name).unwrap_or_default();
            if !is_valid_option_name(name) {
                self.remarks.push((Severity::UnsupportedSetting, INVALID_OPTION_NAME, name.to_owned()));
            } else if value == "lrm://" {
                self.blocking_faults.push((CIBSECRET, name.to_owned()));
            } else if is_secret(name, value) {
                self.blocking_faults.push((SECRET, name.to_owned()));
            } else {
                converted.push((name, quote_toml(value)));
            }
        }
        converted
    }
}

/// Converts `IPaddr2` into an `address` part. Returns `None` if the agent does more than add an address, or
/// has to detect the prefix length or the interface.
fn address(primitive: &Primitive<'_>) -> Option<Settings> {
    let options = &primitive.options;
    if options.names().any(|name| !IP_ADDRESS_OPTIONS.contains(&name)) {
        return None;
    }
    let option =
        |name: &str| options.get_and_mark_used(name).map(str::trim).filter(|value| !value.is_empty());
    let ip: IpAddr = option("ip")?.parse().ok()?;
    let prefix: u8 = option("cidr_netmask")?.parse().ok()?;
    let address_bits = if ip.is_ipv4() { 32 } else { 128 };
    let nic = option("nic");
    // With a /32 or /128 prefix, the interface cannot be derived from the address's network.
    if prefix == 0 || prefix > address_bits || (prefix == address_bits && nic.is_none()) {
        return None;
    }
    let mut settings = vec![("address", quote_toml(&format!("{ip}/{prefix}")))];
    settings.extend(nic.map(|nic| ("interface", quote_toml(nic))));
    Some(settings)
}

/// Converts `VirtualDomain` into a `libvirt` part. Returns `None` if the agent does more than start a local
/// QEMU guest from its XML file.
fn domain(primitive: &Primitive<'_>) -> Option<Settings> {
    let options = &primitive.options;
    let is_local_qemu =
        options.get_and_mark_used("hypervisor").is_none_or(|uri| uri.is_empty() || uri == "qemu:///system");
    if !is_local_qemu || options.names().any(|name| !MIGRATION_OPTIONS.contains(&name)) {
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

/// Whether a resource agent can receive an option with this name. Agents get their options as shell
/// variables.
fn is_valid_option_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}
