//! The stonith resources of Pacemaker as fence devices. Pure.
//!
//! Options are those that the fence agents of ClusterLabs document, with the older names that they still take. No secret is written
//! (SAFE-6): a device names the file that must get it.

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
const IPMI: [&str; 8] = [
    "fence_ipmilan",
    "fence_ipmilanplus",
    "fence_ilo3",
    "fence_ilo4",
    "fence_ilo5",
    "fence_imm",
    "fence_idrac",
    "external/ipmi",
];
/// Those that leave the reset to the host's own watchdog.
const WATCHDOG: [&str; 3] = ["fence_sbd", "fence_watchdog", "external/sbd"];
/// Those that take the host's registration from shared disks.
const SCSI: [&str; 2] = ["fence_scsi", "fence_mpath"];
/// Options of fence agents that Palisade sets itself, or that only Pacemaker reads.
const OWN: [&str; 5] = ["action", "option", "delay", "method", "stonith-timeout"];

const SCSI_RESERVATION: &str = "fence device<|s> {} <was|were> left out, because <it fences|they fence> by SCSI reservations. Write a [[storage]] with its `luns`, and a [[device]] of kind \"scsi\" for every host. A workload with a virtual IP also needs proofs = [\"storage_revoked\"]";
const KDUMP: &str = "fence device<|s> {} <was|were> left out, because <it only waits|they only wait> for a crash dump, and <does|do> not power off a host";
const DISABLED: &str = "fence device<|s> {} <was|were> left out, because <it is|they are> disabled in Pacemaker (target-role=Stopped)";
const RULE: &str = "fence device<|s> {} <was|were> left out, because <its|their> options depend on a rule, and Palisade does not have rules. Write <its|their> [[device]] by hand";
const NO_TARGET: &str = "fence device<|s> {} <was|were> left out, because nothing says which hosts <it fences|they fence> (pcmk_host_list, or the fencing topology). `palisade describe` on each host prints the [[device]] of its BMC";
const SEVERAL_TARGETS: &str = "fence device<|s> {} <was|were> left out, because <it is|each is> one BMC for several hosts. Write a [[device]] for each host with the address of the host's own BMC";
const CLUSTER_GLUE: &str = "fence device<|s> {} <was|were> left out, because <it uses an agent|they use agents> of cluster-glue. Use the fence agent for the same hardware, from the package fence-agents";
const NO_TEMPLATE: &str = "fence device<|s> {} <was|were> left out, because <its template is|their templates are> missing in the CIB";
const NO_LEVEL: &str = "fence device<|s> {} <was|were> left out for the hosts in brackets, because the fencing levels of these hosts do not use <it|them>";
const DELAY: &str = "{} <was|were> left out. Hosts cannot fence each other at the same time, because only hosts with a quorum fence";
/// Also for clusters that say so in an option.
pub(super) const WATCHDOG_USED_MESSAGE: &str = "the Pacemaker cluster uses a watchdog ({}). Palisade uses the hardware watchdog itself. Once Pacemaker is stopped, remove the package sbd, and run `palisade watchdog setup`";
pub(super) const SECRETS_MESSAGE: &str = "secrets were not copied. Create each of these files with `install -m 600 /dev/null FILE`, and write the secret into it with an editor: {}";
pub(super) const NO_ADDRESS_MESSAGE: &str = "the address<|es> of fence device<|s> {} <is|are> not numeric. Write the IP address of the BMC into `address`, because names may fail to resolve in an outage";
pub(super) const CERTIFICATE_MESSAGE: &str = "write the certificate of each BMC, or of the CA that signed it, into the file in brackets: {}. `openssl s_client -connect ADDRESS:443 </dev/null | openssl x509` prints it";
const BMC_KEY: &str = "the BMC key Kg of fence device<|s> {} must be written as text, not in hexadecimal";

/// The secrets of fence agents that the CIB has, by the file that is to get each.
pub(super) type SecretsByPath = BTreeMap<String, Zeroizing<Vec<u8>>>;

/// A fence device.
pub(super) struct ImportedDevice {
    pub(super) name: String,
    /// The ids of the stonith resource, and of its fencing level.
    pub(super) source_ids: [String; 2],
    pub(super) target_host: String,
    pub(super) level: u8,
    pub(super) kind: &'static str,
    /// Written values, each with a remark if it is only an example.
    pub(super) settings: Vec<(&'static str, String, &'static str)>,
    pub(super) bmc: Option<BmcLogin>,
    /// Why it is written as a comment.
    pub(super) disabled_reasons: Vec<String>,
}

/// The fence devices that the stonith resources describe.
pub(super) struct Devices<'m> {
    pub(super) devices: Vec<ImportedDevice>,
    pub(super) secrets: SecretsByPath,
    pub(super) uses_watchdog: bool,
    messages: &'m mut ImportMessages,
}

pub(super) fn convert_devices<'m>(
    cib: &Cib<'_>,
    hosts: &[&str],
    messages: &'m mut ImportMessages,
) -> Devices<'m> {
    let topology = FencingTopology::read(cib, hosts, messages);
    let mut found =
        Devices { devices: Vec::new(), secrets: SecretsByPath::new(), uses_watchdog: false, messages };
    let all = cib.resources.iter().flat_map(|resource| &resource.primitives);
    for primitive in all.filter(|primitive| primitive.is_fence_device()) {
        if WATCHDOG.contains(&primitive.agent) {
            found.uses_watchdog = true;
            found.messages.add(Severity::ManualStep, WATCHDOG_USED_MESSAGE, primitive.id);
            primitive.is_reported_as_omitted.set(true);
        } else if let Err(why) = found.add(primitive, &topology, hosts) {
            found.messages.add(Severity::FencingMissing, why, primitive.id);
            primitive.is_reported_as_omitted.set(true);
        }
    }
    found
}

impl Devices<'_> {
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
        if SCSI.contains(agent) {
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
        let (is_bmc, is_redfish) = (IPMI.contains(agent), *agent == "fence_redfish");
        if agent.contains('/') && !is_bmc {
            return Err(CLUSTER_GLUE);
        }
        if targets.is_empty() {
            return Err(NO_TARGET);
        }
        if (is_bmc || is_redfish) && targets.len() > 1 {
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
            let number = hosts.iter().position(|other| other == host).unwrap_or(0);
            let Some((level, constraint)) = self.level(topology, id, host) else {
                self.messages.add_with_detail(Severity::FencingMissing, NO_LEVEL, id, host);
                continue;
            };
            let (kind, settings) = if is_bmc {
                ("ipmi", self.ipmi(&name, host, number, options))
            } else if is_redfish {
                ("redfish", self.redfish(&name, host, number, options))
            } else {
                ("agent", self.agent(&sanitize_name(id), agent, plug, options))
            };
            let sources = [(*id).to_owned(), constraint.to_owned()];
            let (fences, held) = (sanitize_name(host), Vec::new());
            let bmc = if is_bmc || is_redfish { Some(login(options, is_redfish)) } else { None };
            self.devices.push(ImportedDevice {
                name,
                source_ids: sources,
                target_host: fences,
                level,
                kind,
                settings,
                bmc,
                disabled_reasons: held,
            });
        }
        Ok(())
    }

    /// Without levels, Pacemaker tries the devices of a host one after the other. Here those of one level would all have to succeed.
    fn level<'t>(&self, topology: &FencingTopology<'t>, id: &str, host: &str) -> Option<(u8, &'t str)> {
        if topology.has_levels(host) {
            return topology.level(host, id);
        }
        let earlier = self.devices.iter().filter(|device| device.target_host == sanitize_name(host)).count();
        Some((u8::try_from(earlier + 1).ok().filter(|level| *level <= 9)?, ""))
    }

    fn secret(&mut self, device: &str, what: &str, file: &str) -> String {
        self.messages.add_with_detail(
            Severity::ManualStep,
            SECRETS_MESSAGE,
            file,
            &format!("{what} of {device}"),
        );
        format!("{{ file = {} }}", quote_toml(file))
    }

    fn address(
        &mut self,
        device: &str,
        number: usize,
        options: &CibSettings<'_>,
        port: u16,
    ) -> (&'static str, String, &'static str) {
        let written = options.first_of(&["ip", "ipaddr"]).unwrap_or_default().trim();
        let port = options.first_of(&["ipport"]).and_then(|port| port.trim().parse().ok()).unwrap_or(port);
        let address =
            written.parse::<SocketAddr>().ok().or_else(|| Some(SocketAddr::new(written.parse().ok()?, port)));
        if let Some(address) = address {
            return ("address", quote_toml(&address.to_string()), "");
        }
        self.messages.add_with_detail(Severity::ManualStep, NO_ADDRESS_MESSAGE, device, written);
        let last = u8::try_from(number + 101).unwrap_or(u8::MAX);
        (
            "address",
            quote_toml(&SocketAddr::new(IpAddr::from([192, 0, 2, last]), port).to_string()),
            "EXAMPLE: the address of the BMC",
        )
    }

    fn ipmi(
        &mut self,
        device: &str,
        host: &str,
        number: usize,
        options: &CibSettings<'_>,
    ) -> Vec<(&'static str, String, &'static str)> {
        let user = options.first_of(&["username", "login", "userid"]);
        options.first_of(&["password", "passwd"]);
        let mut settings = vec![
            self.address(device, number, options, 623),
            (
                "user",
                quote_toml(user.unwrap_or("palisade")),
                if user.is_some() { "" } else { "EXAMPLE: the account in the BMC" },
            ),
            ("password", self.secret(device, "the password", &password_file(&sanitize_name(host))), ""),
        ];
        if options.get_and_mark_used("hexadecimal_kg").is_some() {
            self.messages.add(Severity::ManualStep, BMC_KEY, device);
            let kg = self.secret(
                device,
                "the BMC key Kg",
                &format!("/etc/palisade/bmc-{}.kg", sanitize_name(host)),
            );
            settings.push(("kg", kg, ""));
        }
        if options.first_of(&["cipher"]) == Some("3") {
            settings.push(("cipher_suite", "3".to_owned(), ""));
        }
        // The agent logs in as an administrator, unless told otherwise.
        if options.first_of(&["privlvl"]).unwrap_or("administrator") == "administrator" {
            settings.push(("privilege", quote_toml("administrator"), ""));
        }
        settings.push((
            "guid",
            quote_toml(&format!("{:032x}", number + 10)),
            "EXAMPLE: `palisade check fences` shows the real one",
        ));
        settings
    }

    fn redfish(
        &mut self,
        device: &str,
        host: &str,
        number: usize,
        options: &CibSettings<'_>,
    ) -> Vec<(&'static str, String, &'static str)> {
        let is_plain =
            options.first_of(&["ssl"]).is_some_and(|ssl| ["0", "no", "off", "false"].contains(&ssl));
        let user = options.first_of(&["username", "login"]);
        options.first_of(&["password", "passwd"]);
        let mut settings = vec![
            self.address(device, number, options, if is_plain { 80 } else { 443 }),
            (
                "user",
                quote_toml(user.unwrap_or("palisade")),
                if user.is_some() { "" } else { "EXAMPLE: the account in the BMC" },
            ),
            ("password", self.secret(device, "the password", &password_file(&sanitize_name(host))), ""),
        ];
        if is_plain {
            settings.push(("insecure_http", "true".to_owned(), ""));
        } else {
            let file = format!("/etc/palisade/bmc-{}.pem", sanitize_name(host));
            self.messages.add_with_detail(Severity::ManualStep, CERTIFICATE_MESSAGE, device, &file);
            settings.push(("ca", quote_toml(&file), ""));
        }
        if let Some(system) = options.first_of(&["systems_uri", "systems-uri"]) {
            settings.push(("system", quote_toml(system), ""));
        }
        settings
    }

    fn agent(
        &mut self,
        id: &str,
        agent: &str,
        plug: &str,
        options: &CibSettings<'_>,
    ) -> Vec<(&'static str, String, &'static str)> {
        let argument = options.first_of(&["pcmk_host_argument"]).unwrap_or("plug");
        let (mut told, mut secrets) = (BTreeMap::new(), Vec::new());
        for name in options.names().filter(|name| !name.starts_with("pcmk_") && !OWN.contains(name)) {
            let value = options.get_and_mark_used(name).unwrap_or_default();
            if value == "lrm://" || is_secret(name, value) {
                let file = format!("/etc/palisade/{id}.{}", sanitize_name(name));
                secrets.push((name, self.secret(id, &format!("option {name}"), &file)));
                self.secrets.extend(known_secret(value).map(|secret| (file, secret)));
            } else {
                told.insert(name, quote_toml(value));
            }
        }
        let selects = ["plug", "port", argument].iter().any(|name| told.contains_key(*name));
        if argument != "none" && !selects {
            told.insert(argument, quote_toml(plug));
        }
        let mut settings = vec![("agent", quote_toml(agent), "")];
        if !told.is_empty() {
            settings.push(("options", inline_table(&told.into_iter().collect::<Vec<_>>()), ""));
        }
        if !secrets.is_empty() {
            settings.push(("secrets", inline_table(&secrets), ""));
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

/// `None`: `cibsecret` keeps it outside the CIB.
fn known_secret(value: &str) -> Option<Zeroizing<Vec<u8>>> {
    if value == "lrm://" { None } else { Some(Zeroizing::new(value.into())) }
}

/// The hosts that a device switches, each with the plug that is the host's. Those that only the fencing topology names count too.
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
    let says_nothing = listed.is_empty() && plugs.is_empty();
    let fences_all = says_nothing && options.get_and_mark_used("pcmk_host_check") == Some("none");
    let is_target = |host: &&&str| {
        fences_all
            || listed.iter().any(|listed| listed == *host)
            || plugs.contains_key(**host)
            || (says_nothing && topology.level(host, id).is_some())
    };
    let plug = |host: &str| plugs.get(host).copied().unwrap_or(host).to_owned();
    hosts.iter().filter(is_target).map(|host| ((*host).to_owned(), plug(host))).collect()
}
