//! Converts Pacemaker's stonith resources into Palisade's fence devices.
//!
//! Option names follow the documentation of the ClusterLabs fence agents, including deprecated aliases. A
//! secret is never written into the configuration (SAFE-6 in `agent/ARCHITECTURE.md`). The device refers to a
//! file instead, which the operator or `palisade init` fills.
//!
//! The message constants are templates. [`ImportMessages::add`] explains their syntax.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use palisade_config::quote_toml;
use zeroize::Zeroizing;

use super::cib::{Cib, Primitive};
use super::for_init::BmcLogin;
use super::messages::{ImportMessages, Severity};
use super::parts::is_secret;
use super::settings::CibSettings;
use super::toml_format::{inline_table, sanitize_name};
use super::topology::FencingTopology;
use super::values::parse_list;
use crate::draft::password_file;

/// `fence_ipmilan` and its other names.
const IPMI_AGENTS: [&str; 8] = [
    "fence_ipmilan",
    "fence_ipmilanplus",
    "fence_ilo3",
    "fence_ilo4",
    "fence_ilo5",
    "fence_imm",
    "fence_idrac",
    "external/ipmi",
];
/// Agents that rely on the target host's own watchdog.
const WATCHDOG_AGENTS: [&str; 3] = ["fence_sbd", "fence_watchdog", "external/sbd"];
/// Agents that revoke a host's SCSI reservation on shared disks.
const SCSI_AGENTS: [&str; 2] = ["fence_scsi", "fence_mpath"];
/// Fence agent options that Palisade sets itself, or that only Pacemaker reads.
const IGNORED_OPTIONS: [&str; 5] = ["action", "option", "delay", "method", "stonith-timeout"];

const SCSI_RESERVATION: &str = "fence device<|s> {} <was|were> left out, because <it fences|they fence> by SCSI reservations. Write a [[storage]] with its `luns`, and a [[device]] of kind \"scsi\" for every host. A workload with a virtual IP also needs proofs = [\"storage_revoked\"]";
const KDUMP: &str = "fence device<|s> {} <was|were> left out, because <it only waits|they only wait> for a crash dump, and <does|do> not power off a host";
const DISABLED: &str = "fence device<|s> {} <was|were> left out, because <it is|they are> disabled in Pacemaker (target-role=Stopped)";
const RULE: &str = "fence device<|s> {} <was|were> left out, because <its|their> options depend on a rule, and Palisade has no rules. Write <its|their> [[device]] by hand";
const NO_TARGET: &str = "fence device<|s> {} <was|were> left out, because nothing says which hosts <it fences|they fence> (pcmk_host_list, or the fencing topology). Run `palisade describe` on each host to print a [[device]] for its BMC";
const SEVERAL_TARGETS: &str = "fence device<|s> {} <was|were> left out, because <it is|each is> one BMC for several hosts. Write a [[device]] for each host with the address of the host's own BMC";
const CLUSTER_GLUE: &str = "fence device<|s> {} <was|were> left out, because <it uses a cluster-glue agent|they use cluster-glue agents>. Use the fence agent for the same hardware, from the package fence-agents";
const NO_TEMPLATE: &str = "fence device<|s> {} <was|were> left out, because <its template is|their templates are> missing from the CIB";
const NO_LEVEL: &str = "fence device<|s> {} <was|were> left out for the hosts in brackets, because the fencing levels of these hosts do not use <it|them>";
const DELAY: &str = "{} <was|were> left out. Hosts cannot fence each other at the same time, because only hosts with quorum may fence";
/// The message about a watchdog fence agent, or about the cluster property `have-watchdog`.
pub(super) const WATCHDOG_USED_MESSAGE: &str = "the Pacemaker cluster uses a watchdog ({}). Palisade uses the hardware watchdog itself. Once Pacemaker is stopped, remove the package sbd, and run `palisade watchdog setup`";
pub(super) const SECRETS_MESSAGE: &str = "secrets were not copied. Create each of these files with `install -m 600 /dev/null FILE`, and write the secret into it with an editor: {}";
pub(super) const NO_ADDRESS_MESSAGE: &str = "the address<|es> of fence device<|s> {} <is|are> not numeric. Set `address` to the IP address of the BMC, because names may fail to resolve in an outage";
pub(super) const CERTIFICATE_MESSAGE: &str = "write the certificate of each BMC, or of the CA that signed it, into the file in brackets: {}. To print it, run `openssl s_client -connect ADDRESS:443 </dev/null | openssl x509`";
const BMC_KEY: &str = "the BMC key Kg of fence device<|s> {} must be written as text, not in hexadecimal";

/// The fence agents' secrets that were found in the CIB, keyed by the file to write them to.
pub(super) type SecretsByPath = BTreeMap<String, Zeroizing<Vec<u8>>>;

/// One `[[device]]` table of the new file.
pub(super) struct ImportedDevice {
    pub(super) name: String,
    /// The id of the stonith resource in Pacemaker.
    pub(super) resource_id: String,
    /// The id of the fencing level in Pacemaker. Empty if the host has no levels.
    pub(super) level_id: String,
    pub(super) target_host: String,
    pub(super) level: u8,
    pub(super) kind: &'static str,
    pub(super) settings: Vec<DeviceSetting>,
    pub(super) bmc: Option<BmcLogin>,
    /// Why the device could not be imported faithfully. Unless this is empty, the table is commented out.
    pub(super) disabled_reasons: Vec<String>,
}

/// One line of a `[[device]]` table.
pub(super) struct DeviceSetting {
    pub(super) name: &'static str,
    /// The value in TOML syntax.
    pub(super) value: String,
    /// A trailing comment, which marks a placeholder that the operator must replace. Otherwise empty.
    pub(super) remark: &'static str,
}

impl DeviceSetting {
    fn new(name: &'static str, value: String) -> Self {
        Self { name, value, remark: "" }
    }

    fn user(user: Option<&str>) -> Self {
        let remark = if user.is_some() { "" } else { "EXAMPLE: the account in the BMC" };
        Self { name: "user", value: quote_toml(user.unwrap_or("palisade")), remark }
    }
}

/// The fence devices that have been converted so far.
pub(super) struct DeviceConverter<'m> {
    pub(super) devices: Vec<ImportedDevice>,
    pub(super) secrets: SecretsByPath,
    pub(super) uses_watchdog: bool,
    messages: &'m mut ImportMessages,
}

pub(super) fn convert_devices<'m>(
    cib: &Cib<'_>,
    hosts: &[&str],
    messages: &'m mut ImportMessages,
) -> DeviceConverter<'m> {
    let topology = FencingTopology::read(cib, hosts, messages);
    let mut converter = DeviceConverter {
        devices: Vec::new(),
        secrets: SecretsByPath::new(),
        uses_watchdog: false,
        messages,
    };
    let primitives = cib.resources.iter().flat_map(|resource| &resource.primitives);
    for primitive in primitives.filter(|primitive| primitive.is_fence_device()) {
        if WATCHDOG_AGENTS.contains(&primitive.agent) {
            converter.uses_watchdog = true;
            converter.messages.add(Severity::ManualStep, WATCHDOG_USED_MESSAGE, primitive.id);
            primitive.is_reported_as_omitted.set(true);
        } else if let Err(reason) = converter.add(primitive, &topology, hosts) {
            converter.messages.add(Severity::FencingMissing, reason, primitive.id);
            primitive.is_reported_as_omitted.set(true);
        }
    }
    converter
}

impl DeviceConverter<'_> {
    /// Adds one device for each host that `primitive` fences. The error is the message that says why it is
    /// left out.
    fn add(
        &mut self,
        primitive: &Primitive<'_>,
        topology: &FencingTopology<'_>,
        hosts: &[&str],
    ) -> Result<(), &'static str> {
        let Primitive { id, agent, options, .. } = primitive;
        if agent.is_empty() {
            return Err(NO_TEMPLATE);
        }
        if SCSI_AGENTS.contains(agent) {
            return Err(SCSI_RESERVATION);
        }
        if *agent == "fence_kdump" {
            return Err(KDUMP);
        }
        let is_stopped = |role: Option<&str>| role.is_some_and(|role| role.eq_ignore_ascii_case("stopped"));
        if primitive.meta.mark_used_if("target-role", is_stopped) {
            return Err(DISABLED);
        }
        if !options.rule_dependent.is_empty() {
            return Err(RULE);
        }
        let targets = targets(id, options, topology, hosts);
        let is_ipmi = IPMI_AGENTS.contains(agent);
        let is_redfish = *agent == "fence_redfish";
        if agent.contains('/') && !is_ipmi {
            return Err(CLUSTER_GLUE);
        }
        if targets.is_empty() {
            return Err(NO_TARGET);
        }
        if (is_ipmi || is_redfish) && targets.len() > 1 {
            return Err(SEVERAL_TARGETS);
        }
        for name in ["delay", "pcmk_delay_base", "pcmk_delay_max"] {
            if options.get_and_mark_used(name).is_some() {
                self.messages.add_with_detail(Severity::UnneededSetting, DELAY, name, id);
            }
        }
        for (host, plug) in &targets {
            let name =
                if targets.len() == 1 { sanitize_name(id) } else { sanitize_name(&format!("{id}-{host}")) };
            let host_index = hosts.iter().position(|other| other == host).unwrap_or(0);
            let Some((level, level_id)) = self.level(topology, id, host) else {
                self.messages.add_with_detail(Severity::FencingMissing, NO_LEVEL, id, host);
                continue;
            };
            let (kind, settings) = if is_ipmi {
                ("ipmi", self.ipmi(&name, host, host_index, options))
            } else if is_redfish {
                ("redfish", self.redfish(&name, host, host_index, options))
            } else {
                ("agent", self.agent(&sanitize_name(id), agent, plug, options))
            };
            let bmc = if is_ipmi || is_redfish { Some(login(options, is_redfish)) } else { None };
            self.devices.push(ImportedDevice {
                name,
                resource_id: (*id).to_owned(),
                level_id: level_id.to_owned(),
                target_host: sanitize_name(host),
                level,
                kind,
                settings,
                bmc,
                disabled_reasons: Vec::new(),
            });
        }
        Ok(())
    }

    /// Returns the fencing level of device `id` for `host`, and the level's id in Pacemaker.
    ///
    /// If the host has no levels, Pacemaker tries its devices one after another. Palisade requires all
    /// devices of one level to succeed, so each device then gets a level of its own.
    fn level<'t>(&self, topology: &FencingTopology<'t>, id: &str, host: &str) -> Option<(u8, &'t str)> {
        if topology.has_levels(host) {
            return topology.level(host, id);
        }
        let earlier_device_count =
            self.devices.iter().filter(|device| device.target_host == sanitize_name(host)).count();
        Some((u8::try_from(earlier_device_count + 1).ok().filter(|level| *level <= 9)?, ""))
    }

    /// Returns the TOML value that refers to the secret in `file`, and tells the operator to create that
    /// file.
    fn secret(&mut self, device: &str, description: &str, file: &str) -> String {
        self.messages.add_with_detail(
            Severity::ManualStep,
            SECRETS_MESSAGE,
            file,
            &format!("{description} of {device}"),
        );
        format!("{{ file = {} }}", quote_toml(file))
    }

    /// Returns the BMC's address, or a placeholder if Pacemaker has a host name instead of an IP address.
    fn address(
        &mut self,
        device: &str,
        host_index: usize,
        options: &CibSettings<'_>,
        default_port: u16,
    ) -> DeviceSetting {
        let configured = options.first_of(&["ip", "ipaddr"]).unwrap_or_default().trim();
        let port =
            options.first_of(&["ipport"]).and_then(|port| port.trim().parse().ok()).unwrap_or(default_port);
        let address = configured
            .parse::<SocketAddr>()
            .ok()
            .or_else(|| Some(SocketAddr::new(configured.parse().ok()?, port)));
        if let Some(address) = address {
            return DeviceSetting::new("address", quote_toml(&address.to_string()));
        }
        self.messages.add_with_detail(Severity::ManualStep, NO_ADDRESS_MESSAGE, device, configured);
        let last_octet = u8::try_from(host_index + 101).unwrap_or(u8::MAX);
        DeviceSetting {
            name: "address",
            value: quote_toml(&SocketAddr::new(IpAddr::from([192, 0, 2, last_octet]), port).to_string()),
            remark: "EXAMPLE: the address of the BMC",
        }
    }

    fn password(&mut self, device: &str, host: &str, options: &CibSettings<'_>) -> DeviceSetting {
        // Read the option only to mark it as used, so that it is not reported as ignored.
        options.first_of(&["password", "passwd"]);
        DeviceSetting::new(
            "password",
            self.secret(device, "the password", &password_file(&sanitize_name(host))),
        )
    }

    fn ipmi(
        &mut self,
        device: &str,
        host: &str,
        host_index: usize,
        options: &CibSettings<'_>,
    ) -> Vec<DeviceSetting> {
        let mut settings = vec![
            self.address(device, host_index, options, 623),
            DeviceSetting::user(options.first_of(&["username", "login", "userid"])),
            self.password(device, host, options),
        ];
        if options.get_and_mark_used("hexadecimal_kg").is_some() {
            self.messages.add(Severity::ManualStep, BMC_KEY, device);
            let file = format!("/etc/palisade/bmc-{}.kg", sanitize_name(host));
            settings.push(DeviceSetting::new("kg", self.secret(device, "the BMC key Kg", &file)));
        }
        if options.first_of(&["cipher"]) == Some("3") {
            settings.push(DeviceSetting::new("cipher_suite", "3".to_owned()));
        }
        // `fence_ipmilan` logs in with administrator privilege by default.
        if options.first_of(&["privlvl"]).unwrap_or("administrator") == "administrator" {
            settings.push(DeviceSetting::new("privilege", quote_toml("administrator")));
        }
        settings.push(DeviceSetting {
            name: "guid",
            value: quote_toml(&format!("{:032x}", host_index + 10)),
            remark: "EXAMPLE: `palisade check fences` shows the real one",
        });
        settings
    }

    fn redfish(
        &mut self,
        device: &str,
        host: &str,
        host_index: usize,
        options: &CibSettings<'_>,
    ) -> Vec<DeviceSetting> {
        let is_plain_http =
            options.first_of(&["ssl"]).is_some_and(|ssl| ["0", "no", "off", "false"].contains(&ssl));
        let mut settings = vec![
            self.address(device, host_index, options, if is_plain_http { 80 } else { 443 }),
            DeviceSetting::user(options.first_of(&["username", "login"])),
            self.password(device, host, options),
        ];
        if is_plain_http {
            settings.push(DeviceSetting::new("insecure_http", "true".to_owned()));
        } else {
            let file = format!("/etc/palisade/bmc-{}.pem", sanitize_name(host));
            self.messages.add_with_detail(Severity::ManualStep, CERTIFICATE_MESSAGE, device, &file);
            settings.push(DeviceSetting::new("ca", quote_toml(&file)));
        }
        if let Some(system) = options.first_of(&["systems_uri", "systems-uri"]) {
            settings.push(DeviceSetting::new("system", quote_toml(system)));
        }
        settings
    }

    /// Returns the settings of a device that keeps using the external fence agent. `plug` selects the target
    /// host.
    fn agent(&mut self, id: &str, agent: &str, plug: &str, options: &CibSettings<'_>) -> Vec<DeviceSetting> {
        let host_argument = options.first_of(&["pcmk_host_argument"]).unwrap_or("plug");
        let mut plain_options = BTreeMap::new();
        let mut secrets = Vec::new();
        for name in
            options.names().filter(|name| !name.starts_with("pcmk_") && !IGNORED_OPTIONS.contains(name))
        {
            let value = options.get_and_mark_used(name).unwrap_or_default();
            if value == "lrm://" || is_secret(name, value) {
                let file = format!("/etc/palisade/{id}.{}", sanitize_name(name));
                secrets.push((name, self.secret(id, &format!("option {name}"), &file)));
                self.secrets.extend(known_secret(value).map(|secret| (file, secret)));
            } else {
                plain_options.insert(name, quote_toml(value));
            }
        }
        let has_plug_option =
            ["plug", "port", host_argument].iter().any(|name| plain_options.contains_key(*name));
        if host_argument != "none" && !has_plug_option {
            plain_options.insert(host_argument, quote_toml(plug));
        }
        let mut settings = vec![DeviceSetting::new("agent", quote_toml(agent))];
        if !plain_options.is_empty() {
            settings.push(DeviceSetting::new(
                "options",
                inline_table(&plain_options.into_iter().collect::<Vec<_>>()),
            ));
        }
        if !secrets.is_empty() {
            settings.push(DeviceSetting::new("secrets", inline_table(&secrets)));
        }
        settings
    }
}

fn login(options: &CibSettings<'_>, is_redfish: bool) -> BmcLogin {
    let port = options.first_of(&["ipport"]).and_then(|port| port.trim().parse().ok());
    BmcLogin {
        is_redfish,
        address: options.first_of(&["ip", "ipaddr"]).unwrap_or_default().trim().to_owned(),
        port: port.unwrap_or(if is_redfish { 443 } else { 623 }),
        user: options.first_of(&["username", "login", "userid"]).unwrap_or_default().to_owned(),
        password: options.first_of(&["password", "passwd"]).and_then(known_secret),
    }
}

/// Returns the secret in `value`, or `None` for the placeholder of a secret that `cibsecret` stores outside
/// the CIB.
fn known_secret(value: &str) -> Option<Zeroizing<Vec<u8>>> {
    if value == "lrm://" { None } else { Some(Zeroizing::new(value.into())) }
}

/// Returns the hosts that a device can fence, each with its plug (the host's name or port on the device). A
/// device without a host list gets its hosts from the fencing topology.
fn targets(
    id: &str,
    options: &CibSettings<'_>,
    topology: &FencingTopology<'_>,
    hosts: &[&str],
) -> Vec<(String, String)> {
    let map = options.first_of(&["pcmk_host_map"]).unwrap_or_default();
    let pairs = map.split([';', ' ', '\t']).filter_map(|pair| pair.split_once([':', '=']));
    let plugs: BTreeMap<&str, &str> = pairs.collect();
    let listed =
        parse_list(options.first_of(&["pcmk_host_list", "hostname", "hostlist"]).unwrap_or_default());
    let has_no_host_list = listed.is_empty() && plugs.is_empty();
    let fences_all = has_no_host_list && options.get_and_mark_used("pcmk_host_check") == Some("none");
    let is_target = |host: &&&str| {
        fences_all
            || listed.iter().any(|listed| listed == *host)
            || plugs.contains_key(**host)
            || (has_no_host_list && topology.level(host, id).is_some())
    };
    let plug = |host: &str| plugs.get(host).copied().unwrap_or(host).to_owned();
    hosts.iter().filter(is_target).map(|host| ((*host).to_owned(), plug(host))).collect()
}
