//! `palisade host replace`: brings a host back into the cluster after its hardware was replaced.
//!
//! cluster.toml identifies each host by the UUID of its mainboard, and each BMC (the management controller
//! that fences the host) by an identity of its own. The command updates those values, pushes the file and the
//! keys, revokes the old machine's ssh key, and starts the agent. If the host has lost its replicas of
//! virtual machines' disks, the command then rebuilds them.

use std::process::ExitCode;

use clap::Args;
use palisade_client::Status;
use palisade_config::{
    ConfigWithText, Device, DeviceKind, Host as ConfiguredHost, MachineId, SecretRef, quote_toml,
};

use crate::bmc_login::{BmcOption, BmcTarget, check_host_names};
use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{
    ConfigChange, confirm_changes, edit_or_advise_manual_push, outdated_hosts, push_with_files,
};
use crate::config_files::load_config_with_text;
use crate::draft::{BmcAccess, DraftHost, certificate_file, password_file};
use crate::fence_path_checks::find_fencing_gaps;
use crate::file_bundle::GeneratedFile;
use crate::guests::rebuild::ReplicaRebuild;
use crate::host_facts::{HostFacts, gather, require_agent_units};
use crate::hosts::root_keys::{self, KeyRevocation};
use crate::hosts::{ConnectionPurpose, HostConnections, TargetHost, combine_errors, from_cluster};
use crate::{membership, orders, remote_tasks};

/// Bring a host back after replacing its mainboard, disk or BMC, or the whole machine.
///
/// Run this command as root on another host. A new machine must have the name and addresses of the old one.
/// The command writes the new identities of the machine and its BMC to cluster.toml, copies the configuration
/// and keys to every host, and starts the agent. It recreates any lost volumes of replicated VMs, and waits
/// until they are in sync. It shows all changes and asks for confirmation first. If it is interrupted, run it
/// again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The host's name in the configuration.
    host: String,
    /// The login for the host's BMC, such as admin@10.0.0.104, or admin@https://10.0.0.104 for Redfish. You
    /// are prompted for the password.
    ///
    /// Without this option, the host creates a new account if its BMC rejects the current one. Without a
    /// terminal, the password is read from the first line of standard input.
    #[arg(long, value_name = "USER@ADDRESS")]
    bmc: Option<String>,
    /// An empty disk on that host, such as /dev/sdb, for rebuilding the replicas of VMs. By default, an
    /// existing volume group is used.
    #[arg(long, value_name = "DEVICE")]
    disk: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// A new value for a setting of a fence device.
struct DeviceSetting {
    device: String,
    key: &'static str,
    /// The value as TOML.
    value: String,
}

/// The changes that a replaced BMC requires.
#[derive(Default)]
struct BmcUpdate {
    settings: Vec<DeviceSetting>,
    /// The BMC's new password and certificate, which every host needs.
    generated_files: Vec<GeneratedFile>,
}

/// The machine that takes the place of the configured host.
struct Replacement<'a> {
    connections: &'a HostConnections,
    host: &'a TargetHost,
    facts: &'a HostFacts,
    /// One entry for each connected host.
    all_facts: &'a [HostFacts],
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let name = options.host.as_str();
    let old_config = load_config_with_text()?;
    let targets = from_cluster(old_config.cluster())?;
    let Some(old_host) = old_config.cluster().host_named(name) else {
        let known_hosts: Vec<String> = targets.into_iter().map(|host| host.name).collect();
        return Err(orders::unknown_host_error(name, &known_hosts)
            .with_hint_if(true, "To add a new host, run `palisade host add`"));
    };
    if targets.iter().any(|host| host.name == name && host.ssh_destination.is_none()) {
        return Err(CommandError::usage(format!(
            "{name} is this host. Run the same command on another host of the cluster"
        )));
    }
    if let Some(disk) = &options.disk
        && !disk.starts_with('/')
    {
        return Err(CommandError::usage(format!(
            "--disk {disk}: use the absolute path of the device, such as /dev/sdb"
        )));
    }
    let bmc_option = check_bmc_option(&old_config, old_host, options.bmc.as_deref())?;

    let hosts =
        HostConnections::connect_available_for(targets, ConnectionPurpose::HostSetup { yes: options.yes })?;
    hosts.require_host(name)?;
    let all_facts = gather(&hosts, [])?;
    require_agent_units(&all_facts)?;
    let status = membership::cluster_status(&all_facts)?;
    let Some((host, facts)) = hosts.all().iter().zip(&all_facts).find(|(host, _)| host.name == name) else {
        return Err(membership::missing_facts_error(name));
    };
    let obstacles = find_obstacles(&old_config, old_host, facts, status.as_ref());
    if !obstacles.is_empty() {
        return Err(combine_errors(&obstacles));
    }

    let replica_rebuild = ReplicaRebuild::read(&hosts, old_config.cluster(), host, options.disk.as_deref())?;
    let replacement = Replacement { connections: &hosts, host, facts, all_facts: &all_facts };
    // The BMC is tested with a configuration that already has the new machine UUID.
    let with_new_uuid = replacement.edit_config(&old_config, old_host, &[])?;
    let bmc_update = replacement.plan_bmc_update(&with_new_uuid.config, old_host, bmc_option.as_ref())?;
    let ConfigChange { config: new_config, diff } =
        replacement.edit_config(&old_config, old_host, &bmc_update.settings)?;
    let mut effects = replica_rebuild.describe();
    for problem in replacement.describe_unrunnable_workloads(&new_config)? {
        effects.push(format!("warning: {problem}"));
    }

    let reason = format!("host {name} was replaced");
    push_with_files(
        &hosts,
        new_config.cluster(),
        new_config.text().as_bytes(),
        &bmc_update.generated_files,
        Some(&reason),
        &|reports| confirm_changes(&old_config, &diff, &effects, reports, options.yes),
    )?;
    let public_key = hosts.ask(host, &remote_tasks::root_public_key())?;
    root_keys::revoke(&hosts, &KeyRevocation { host: name.to_owned(), public_key, is_host_replaced: true })?;
    root_keys::offer_root_logins(&hosts, &all_facts, options.yes)?;
    outdated_hosts::report_absent_hosts(&hosts);
    for (absent, _) in hosts.absent_hosts() {
        print(&format!(
            "note: the old machine of {name} may still log in as root on {absent}. When {absent} is back, run the same command again\n"
        ));
    }
    let Some(status) = status else {
        print("the cluster has not been started yet. To start it, run `palisade start`\n");
        return Ok(ExitCode::SUCCESS);
    };

    membership::join_cluster(&hosts, host, name)?;
    replica_rebuild.run()?;
    if status.hosts.iter().any(|host| host.name == name && host.maintenance_remaining_ms.is_some()) {
        print(&format!(
            "{name} is still in maintenance. To end the maintenance, run `palisade maintenance off {name}`\n"
        ));
    }
    let mut problems = replacement.describe_unrunnable_workloads(&new_config)?;
    if problems.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    problems
        .push(format!("{name} is a member, but cannot take over these workloads. Install what is missing"));
    Err(combine_errors(&problems))
}

/// Parses and checks the argument of `--bmc`.
fn check_bmc_option(
    config: &ConfigWithText,
    host: &ConfiguredHost,
    argument: Option<&str>,
) -> Result<Option<BmcOption>, CommandError> {
    let bmc_option = membership::parse_bmc_option(&host.name, argument)?;
    let mut errors = check_host_names(bmc_option.as_slice(), std::slice::from_ref(&host.name));
    if bmc_option.is_some() {
        errors.extend(membership::remote_site_bmc_error(config.cluster(), &host.name, host.site.as_deref()));
        if find_bmc(config, host).is_none() {
            errors.push(format!(
                "--bmc: {} has no BMC in cluster.toml. Run the command without --bmc, and then add the BMC as a [[device]]",
                host.name
            ));
        }
    }
    if errors.is_empty() { Ok(bmc_option) } else { Err(combine_errors(&errors)) }
}

fn find_bmc<'a>(config: &'a ConfigWithText, host: &ConfiguredHost) -> Option<&'a Device> {
    let mut devices = config.cluster().devices_of(host.id);
    devices.find(|device| matches!(device.kind, DeviceKind::Ipmi(_) | DeviceKind::Redfish(_)))
}

/// Returns the reasons why the machine with these `facts` cannot take the place of `old_host`.
fn find_obstacles(
    config: &ConfigWithText,
    old_host: &ConfiguredHost,
    facts: &HostFacts,
    status: Option<&Status>,
) -> Vec<String> {
    let cluster = config.cluster();
    let name = &old_host.name;
    let mut obstacles = Vec::from_iter(membership::foreign_cluster_error(cluster, name, facts));

    let machine = MachineId::parse(&facts.machine_uuid);
    if let Some(other) = machine.and_then(|machine| cluster.host_of_machine(machine))
        && other.id != old_host.id
    {
        obstacles.push(format!(
            "{name}: this machine is host {} of the cluster. Check that ssh reaches the right machine under this name",
            other.name
        ));
    }

    // The old machine could still be running workloads, unless the cluster knows that it is off.
    let host_status = status.and_then(|status| status.hosts.iter().find(|host| host.name == *name));
    if machine != Some(old_host.machine_id) && host_status.is_some_and(|host| !host.is_out_of_cluster()) {
        obstacles.push(format!(
            "the other hosts do not know yet that the old machine of {name} is off. Check that it has no power, and run `palisade confirm`. Then run the same command again"
        ));
    }

    // `facts` only lists IPv4 addresses, so IPv6 links cannot be checked.
    let missing_ips: Vec<String> = old_host
        .link_addresses
        .iter()
        .filter(|link| link.is_ipv4() && !facts.addresses.iter().any(|(address, _)| link.ip() == *address))
        .map(|link| link.ip().to_string())
        .collect();
    if !missing_ips.is_empty() {
        obstacles.push(format!(
            "{name} has no network interface with the address {}, which is configured for it. Give {name} this address, or correct `links` in cluster.toml",
            missing_ips.join(" and ")
        ));
    }
    obstacles
}

impl Replacement<'_> {
    /// Returns `config` with the machine's UUID, if that has changed, and with the given device settings.
    fn edit_config(
        &self,
        config: &ConfigWithText,
        old_host: &ConfiguredHost,
        device_settings: &[DeviceSetting],
    ) -> Result<ConfigChange, CommandError> {
        let uuid = &self.facts.machine_uuid;
        edit_or_advise_manual_push(config, |edit| {
            if MachineId::parse(uuid) != Some(old_host.machine_id) {
                edit.set_value("host", &old_host.name, "machine", &quote_toml(uuid));
            }
            for DeviceSetting { device, key, value } in device_settings {
                edit.set_value("device", device, key, value);
            }
        })
    }

    /// Returns a sentence for each workload that the machine is configured for, but cannot run.
    fn describe_unrunnable_workloads(&self, config: &ConfigWithText) -> Result<Vec<String>, CommandError> {
        let unrunnable =
            self.connections.ask(self.host, &remote_tasks::unrunnable_workloads(config.text()))?;
        Ok(unrunnable
            .iter()
            .map(|(workload, reason)| format!("{workload} cannot run on {}: {reason}", self.host.name))
            .collect())
    }

    /// Logs in to the machine's BMC, and returns its new settings. The result is empty if the host has no
    /// BMC, or if the configured login still works and the operator has not given another one.
    fn plan_bmc_update(
        &self,
        config: &ConfigWithText,
        old_host: &ConfiguredHost,
        bmc_option: Option<&BmcOption>,
    ) -> Result<BmcUpdate, CommandError> {
        let Some(device) = find_bmc(config, old_host) else {
            return Ok(BmcUpdate::default());
        };
        let needs_new_login = bmc_option.is_some()
            || find_fencing_gaps(config.cluster(), std::slice::from_ref(device))
                .is_ok_and(|gaps| !gaps.is_empty());
        if !needs_new_login {
            return Ok(BmcUpdate::default());
        }

        let name = &old_host.name;
        let facts_by_name: Vec<(&str, &HostFacts)> =
            self.connections.all().iter().map(|host| host.name.as_str()).zip(self.all_facts).collect();
        let mut draft = DraftHost {
            name: name.clone(),
            site: old_host.site.clone(),
            machine_uuid: self.facts.machine_uuid.clone(),
            links: old_host.link_addresses.clone(),
            bmc: None,
        };
        let bmc = BmcTarget {
            hosts: self.connections,
            host: self.host,
            draft: &draft,
            host_facts: self.facts,
            all_hosts: &facts_by_name,
            is_at_other_site: false,
        };
        let login =
            bmc.log_in(bmc_option).map_err(|error| CommandError::failed(format!("{name}: {error}")))?;
        let mut generated_files = draft.set_bmc_login(login);
        let settings = match &draft.bmc {
            Some(access) => device_settings(device, access, name)?,
            None => Vec::new(),
        };

        // The password is generated for the default path, but the device's settings may specify a different
        // file.
        if let Some((_, SecretRef::File(configured_path))) = device.kind.secrets().into_iter().next() {
            for (path, ..) in &mut generated_files {
                if path.as_os_str() == password_file(name).as_str() {
                    path.clone_from(configured_path);
                }
            }
        }
        Ok(BmcUpdate { settings, generated_files })
    }
}

/// Returns the settings that make `device` use the new BMC of `host_name`. Fails if changing values is not
/// enough, because the BMC uses another protocol or another kind of identity.
fn device_settings(
    device: &Device,
    access: &BmcAccess,
    host_name: &str,
) -> Result<Vec<DeviceSetting>, CommandError> {
    let setting = |key, value| DeviceSetting { device: device.name.clone(), key, value };
    match (access, &device.kind) {
        (BmcAccess::Ipmi(login), DeviceKind::Ipmi(configured)) => {
            let identity_key = login.identity.setting_name();
            if identity_key != configured.identity.setting_name() {
                return Err(CommandError::failed(format!(
                    "the new BMC is identified by `{identity_key}`. In device `{}` of cluster.toml, replace the line of `{}` with `{}`, then run the same command again",
                    device.name,
                    configured.identity.setting_name(),
                    login.identity.to_toml()
                )));
            }
            let mut settings = vec![
                setting("address", quote_toml(&login.address.to_string())),
                setting("user", quote_toml(&login.user)),
                setting(identity_key, quote_toml(&login.identity.digits().0)),
            ];
            if login.cipher_suite != configured.cipher_suite.number() {
                settings.push(setting("cipher_suite", login.cipher_suite.to_string()));
            }
            Ok(settings)
        }
        (BmcAccess::Redfish(service), DeviceKind::Redfish(_)) => Ok(vec![
            setting("address", quote_toml(&service.address.to_string())),
            setting("user", quote_toml(&service.user)),
            setting("ca", quote_toml(&certificate_file(host_name))),
        ]),
        _ => Err(CommandError::failed(format!(
            "device `{}` in cluster.toml is of a different kind than the new BMC. Update its settings by hand (`man 5 palisade.toml`), then run the same command again",
            device.name
        ))),
    }
}
