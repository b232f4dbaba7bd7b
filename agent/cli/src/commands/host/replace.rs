//! `palisade host replace`: takes a host back whose mainboard, disk or BMC was exchanged.

use std::process::ExitCode;

use clap::Args;
use palisade_client::Status;
use palisade_config::{
    ConfigWithText, Device, DeviceKind, Host as ConfiguredHost, MachineId, SecretRef, quote_toml,
};

use crate::bmc_login::{BmcOption, BmcTarget, check_host_names};
use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{confirm_changes, edit_or_advise_manual_push, outdated_hosts, push_with_files};
use crate::config_files::load_config_with_text;
use crate::draft::{BmcAccess, DraftHost, certificate_file, password_file};
use crate::fence_path_checks::find_fencing_gaps;
use crate::file_bundle::GeneratedFile;
use crate::guests::rebuild::ReplicaRebuild;
use crate::host_facts::{HostFacts, gather, require_agent_units};
use crate::hosts::root_keys::{self, KeyRevocation};
use crate::hosts::{ConnectionPurpose, HostConnections, TargetHost, combine_errors, from_cluster};
use crate::{membership, orders, remote_tasks};

/// Take a host back whose mainboard, disk or BMC was exchanged, or a new machine with the name and the addresses of an old one.
///
/// Run this command as root on another host of the cluster. The command writes the new identity of the machine and of its BMC into
/// cluster.toml, copies the file and the keys to every host, and starts the agent. It makes the volumes of replicated guests that the host has
/// lost, and waits until they are filled. You see all changes, and are asked once, before
/// anything changes. If the command is interrupted, run it again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The host's name in the configuration.
    host: String,
    /// The login to the host's BMC, such as admin@10.0.0.104, or admin@https://10.0.0.104 for Redfish. You are asked for the password.
    ///
    /// Without this option, the host makes an account in a BMC that does not accept the present one. Without a terminal, the password is the
    /// first line of standard input.
    #[arg(long, value_name = "USER@ADDRESS")]
    bmc: Option<String>,
    /// An empty disk of that host, such as /dev/sdb, for the lost replicas of guests. By default, a volume group that the host has is used.
    #[arg(long, value_name = "DEVICE")]
    disk: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let (before, name) = (load_config_with_text()?, options.host.as_str());
    let all = from_cluster(before.cluster())?;
    let Some(old) = before.cluster().host_named(name) else {
        let known: Vec<String> = all.into_iter().map(|host| host.name).collect();
        return Err(orders::unknown_host_error(name, &known)
            .with_hint_if(true, "To add a new host, run `palisade host add`"));
    };
    if all.iter().any(|host| host.name == name && host.ssh_destination.is_none()) {
        return Err(CommandError::usage(format!(
            "{name} is this host. Run the same command on another host of the cluster"
        )));
    }
    if let Some(disk) = options.disk.as_ref().filter(|disk| !disk.starts_with('/')) {
        return Err(CommandError::usage(format!(
            "--disk {disk}: write the whole path of the device, such as /dev/sdb"
        )));
    }
    let given = membership::parse_bmc_option(name, options.bmc.as_deref())?;
    let mut wrong = check_host_names(given.as_slice(), &[name.to_owned()]);
    if given.is_some() {
        wrong.extend(membership::remote_site_bmc_error(before.cluster(), name, old.site.as_deref()));
    }
    if !wrong.is_empty() {
        return Err(combine_errors(&wrong));
    }
    let hosts =
        HostConnections::connect_available_for(all, ConnectionPurpose::HostSetup { yes: options.yes })?;
    hosts.require_host(name)?;
    let seen = gather(&hosts, [])?;
    require_agent_units(&seen)?;
    let status = membership::cluster_status(&seen)?;
    let found = hosts.all().iter().zip(&seen).find(|(host, _)| host.name == name);
    let Some((host, facts)) = found else { return Err(membership::missing_facts_error(name)) };
    let obstacles = obstacles(&before, old, facts, status.as_ref());
    if !obstacles.is_empty() {
        return Err(combine_errors(&obstacles));
    }

    let refill = ReplicaRebuild::read(&hosts, before.cluster(), host, options.disk.as_deref())?;
    let machine = (MachineId::parse(&facts.machine_uuid) != Some(old.machine_id))
        .then(|| quote_toml(&facts.machine_uuid));
    let new = edit_or_advise_manual_push(&before, |edit| {
        machine.iter().for_each(|machine| edit.set_value("host", name, "machine", machine));
    })?;
    let exchanged = Exchanged { hosts: &hosts, host, facts, seen: &seen };
    let (settings, made) = exchanged.bmc(&new.config, old, given.as_ref())?;
    let new = edit_or_advise_manual_push(&before, |edit| {
        machine.iter().for_each(|machine| edit.set_value("host", name, "machine", machine));
        settings.iter().for_each(|(device, key, value)| edit.set_value("device", device, key, value));
    })?;
    let text = new.config.text().as_bytes();
    let reason = format!("host {name} was replaced");
    let mut effects = refill.describe();
    effects.extend(unable(&hosts, host, &new.config)?.into_iter().map(|why| format!("warning: {why}")));
    push_with_files(&hosts, new.config.cluster(), text, &made, Some(&reason), &|reports| {
        confirm_changes(&before, &new.diff, &effects, reports, options.yes)
    })?;
    let public_key = hosts.ask(host, &remote_tasks::root_public_key())?;
    root_keys::revoke(&hosts, &KeyRevocation { host: name.to_owned(), public_key, is_host_replaced: true })?;
    root_keys::offer_root_logins(&hosts, &seen, options.yes)?;
    outdated_hosts::report_absent_hosts(&hosts);
    for (absent, _) in hosts.absent_hosts() {
        print(&format!(
            "note: the old machine of {name} may still log in as root on {absent}. When {absent} is back, run the same command again\n"
        ));
    }
    if status.is_none() {
        print("the cluster has not been started yet. To start it, run `palisade start`\n");
        return Ok(ExitCode::SUCCESS);
    }
    membership::join_cluster(&hosts, host, name)?;
    refill.run()?;
    if status.is_some_and(|status| {
        status.hosts.iter().any(|host| host.name == name && host.maintenance_remaining_ms.is_some())
    }) {
        print(&format!(
            "{name} is still in maintenance. To end the maintenance, run `palisade maintenance off {name}`\n"
        ));
    }
    let mut unable = unable(&hosts, host, &new.config)?;
    if unable.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    unable.push(format!("{name} is a member, but cannot take these workloads over. Install what it lacks"));
    Err(combine_errors(&unable))
}

/// The workloads that the new machine cannot run, a sentence each.
fn unable(
    hosts: &HostConnections,
    host: &TargetHost,
    written: &ConfigWithText,
) -> Result<Vec<String>, CommandError> {
    let unable = hosts.ask(host, &remote_tasks::unrunnable_workloads(written.text()))?;
    Ok(unable
        .iter()
        .map(|(workload, why)| format!("{workload} cannot run on {}: {why}", host.name))
        .collect())
}

/// Why this machine cannot take the place of the host.
fn obstacles(
    before: &ConfigWithText,
    old: &ConfiguredHost,
    facts: &HostFacts,
    status: Option<&Status>,
) -> Vec<String> {
    let (cluster, name) = (before.cluster(), &old.name);
    let mut obstacles: Vec<String> =
        membership::foreign_cluster_error(cluster, name, facts).into_iter().collect();
    let machine = MachineId::parse(&facts.machine_uuid);
    if let Some(other) =
        machine.and_then(|machine| cluster.host_of_machine(machine)).filter(|other| other.id != old.id)
    {
        obstacles.push(format!("{name}: this machine is host {} of the cluster. Check that ssh reaches the right machine under this name", other.name));
    }
    let known = status.and_then(|status| status.hosts.iter().find(|host| host.name == *name));
    if machine != Some(old.machine_id) && known.is_some_and(|host| !host.is_out_of_cluster()) {
        obstacles.push(format!(
            "the other hosts do not know yet that the old machine of {name} is off. Check that it has no power, and run `palisade confirm`. Then run the same command again"
        ));
    }
    let has = |link: &std::net::SocketAddr| {
        link.is_ipv6() || facts.addresses.iter().any(|(own, _)| link.ip() == *own)
    };
    let missing = old.link_addresses.iter().filter(|link| !has(link)).map(|link| link.ip().to_string());
    let missing: Vec<String> = missing.collect();
    if !missing.is_empty() {
        obstacles.push(format!(
            "{name} has no network interface with the address {}, which the cluster knows. Give {name} this address, or correct `links` in cluster.toml",
            missing.join(" and ")
        ));
    }
    obstacles
}

/// A setting of a fence device: the device, the key, and the value as it is written in the file.
type Setting = (String, &'static str, String);

struct Exchanged<'a> {
    hosts: &'a HostConnections,
    host: &'a TargetHost,
    facts: &'a HostFacts,
    seen: &'a [HostFacts],
}

impl Exchanged<'_> {
    /// The new settings of the BMC, and the files that go with them. Nothing, if the BMC is the same as before.
    fn bmc(
        &self,
        new: &ConfigWithText,
        old: &ConfiguredHost,
        given: Option<&BmcOption>,
    ) -> Result<(Vec<Setting>, Vec<GeneratedFile>), CommandError> {
        let is_bmc = |device: &&Device| matches!(device.kind, DeviceKind::Ipmi(_) | DeviceKind::Redfish(_));
        let bmc = new.cluster().devices_of(old.id).find(is_bmc);
        let Some(bmc) = bmc.filter(|bmc| {
            given.is_some()
                || find_fencing_gaps(new.cluster(), &[(*bmc).clone()]).is_ok_and(|gaps| !gaps.is_empty())
        }) else {
            return Ok((Vec::new(), Vec::new()));
        };
        let name = &old.name;
        let known: Vec<(&str, &HostFacts)> =
            self.hosts.all().iter().map(|host| host.name.as_str()).zip(self.seen).collect();
        let mut draft = DraftHost {
            name: name.clone(),
            site: old.site.clone(),
            machine_uuid: self.facts.machine_uuid.clone(),
            links: old.link_addresses.clone(),
            bmc: None,
        };
        let target = BmcTarget {
            hosts: self.hosts,
            host: self.host,
            draft: &draft,
            host_facts: self.facts,
            all_hosts: &known,
            is_at_other_site: false,
        };
        let login = target.log_in(given).map_err(|why| CommandError::failed(format!("{name}: {why}")))?;
        let mut made = draft.set_bmc_login(login);
        let settings = match (&draft.bmc, &bmc.kind) {
            (None, _) => Vec::new(),
            (Some(BmcAccess::Ipmi(login)), DeviceKind::Ipmi(ipmi)) => {
                let setting = login.identity.setting_name();
                if setting != ipmi.identity.setting_name() {
                    return Err(CommandError::failed(format!(
                        "the new BMC is identified by `{setting}`. In device `{}` of cluster.toml, replace the line of `{}` with `{}`, then run the same command again",
                        bmc.name,
                        ipmi.identity.setting_name(),
                        login.identity.to_toml()
                    )));
                }
                let suite = Some(login.cipher_suite).filter(|suite| *suite != ipmi.cipher_suite.number());
                [
                    ("address", quote_toml(&login.address.to_string())),
                    ("user", quote_toml(&login.user)),
                    (setting, quote_toml(&login.identity.digits().0)),
                ]
                .into_iter()
                .chain(suite.map(|suite| ("cipher_suite", suite.to_string())))
                .collect()
            }
            (Some(BmcAccess::Redfish(service)), DeviceKind::Redfish(_)) => vec![
                ("address", quote_toml(&service.address.to_string())),
                ("user", quote_toml(&service.user)),
                ("ca", quote_toml(&certificate_file(name))),
            ],
            (Some(_), _) => {
                return Err(CommandError::failed(format!(
                    "device `{}` in cluster.toml has another kind than the new BMC. Write its new settings by hand (`man 5 palisade.toml`), then run the same command again",
                    bmc.name
                )));
            }
        };
        // The file may have another name than `palisade init` gives it.
        if let Some((_, SecretRef::File(path))) = bmc.kind.secrets().into_iter().next() {
            let ours = made.iter_mut().filter(|(made, ..)| made.as_os_str() == password_file(name).as_str());
            ours.for_each(|(made, ..)| made.clone_from(path));
        }
        Ok((settings.into_iter().map(|(key, value)| (bmc.name.clone(), key, value)).collect(), made))
    }
}
