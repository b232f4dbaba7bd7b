//! `palisade host add`: from the name of a new machine to a member of the cluster.

use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;

use clap::Args;
use palisade_config::{Cluster, ConfigWithText, MachineId};

use crate::bmc_login::{BmcTarget, check_host_names};
use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{
    ConfigChange, confirm_changes, edit_or_advise_manual_push, outdated_hosts, push_with_files,
};
use crate::config_files::load_config_with_text;
use crate::draft::DraftHost;
use crate::file_bundle::GeneratedFile;
use crate::host_facts::{HostFacts, gather, require_agent_units};
use crate::hosts::{ConnectionPurpose, HostConnections, TargetHost, combine_errors, from_cluster, root_keys};
use crate::{host_names, membership, orders, remote_tasks, this_host};

/// The witness has memory for so many hosts, and for more once it gets the new number.
const WITNESS_SIZES: [usize; 2] = [4, 8];

/// Add a host to the cluster: write it into cluster.toml, copy the file and the keys to every host, and start the new host's agent.
///
/// Run this command as root on a host of the cluster. The new host needs the units, guests or containers of the workloads. If it lacks the
/// package palisade, it gets it from this host's repository, or as a copy of this host's package. You see all changes, and are asked once,
/// before the cluster changes. If the command is interrupted, run it again.
#[derive(Debug, Args)]
#[command(after_help = examples!("host add c --bmc admin@10.0.0.103"))]
pub(crate) struct Options {
    /// The new host, by the name that ssh uses.
    host: String,
    /// The login to the new host's BMC, such as admin@10.0.0.104, or admin@https://10.0.0.104 for Redfish. You are asked for the password.
    ///
    /// Without this option, the host makes an account in its own BMC. Without a terminal, the password is the first line of standard input.
    #[arg(long, value_name = "USER@ADDRESS")]
    bmc: Option<String>,
    /// The site of the new host, if the cluster has sites. By default, it is the site of this host.
    #[arg(long, value_name = "SITE")]
    site: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let before = load_config_with_text()?;
    let cluster = before.cluster();
    let typed = host_names::parse_host(&options.host)?;
    let mut all = from_cluster(cluster)?;
    if typed.ssh_destination.is_none() {
        return Err(CommandError::usage(format!(
            "{} is this host, which is in the cluster already. Name the new host",
            typed.name
        )));
    }
    let site =
        options.site.clone().or_else(|| palisade_agent::identity::find_local_host(cluster)?.site.clone());
    check_arguments(&before, &typed, site.as_deref(), options.bmc.as_deref())?;
    all.retain(|host| host.name != typed.name);
    all.push(typed.clone());
    let hosts =
        HostConnections::connect_available_for(all, ConnectionPurpose::HostSetup { yes: options.yes })?;
    hosts.require_host(&typed.name)?;
    let seen = gather(&hosts, [])?;
    require_agent_units(&seen)?;
    let status = membership::cluster_status(&seen)?;
    let (Some(host), Some(facts)) = (hosts.all().last(), seen.last()) else {
        return Err(membership::missing_facts_error(&options.host));
    };
    let name = host_names::configured_name(host, facts);
    let new = New { hosts: &hosts, host, facts, name: &name, site, bmc: options.bmc.as_deref() };
    let plan = match is_known(cluster, &name, &facts.machine_uuid)? {
        // An earlier run was interrupted.
        true => Plan {
            changed: edit_or_advise_manual_push(&before, |_| {})?,
            made: Vec::new(),
            effects: Vec::new(),
        },
        false => new.plan(&before, &seen)?,
    };
    let Plan { changed: ConfigChange { config: written, diff: lines }, made, effects } = plan;
    let reason = format!("host {name} was added");
    push_with_files(
        &hosts,
        written.cluster(),
        written.text().as_bytes(),
        &made,
        Some(&reason),
        &|reports| confirm_changes(&before, &lines, &effects, reports, options.yes),
    )?;
    root_keys::offer_root_logins(&hosts, &seen, options.yes)?;
    outdated_hosts::report_absent_hosts(&hosts);
    if status.is_none() {
        print("the cluster has not been started yet. To start it, run `palisade start`\n");
        return Ok(ExitCode::SUCCESS);
    }
    membership::join_cluster(&hosts, host, &name)?;
    let count = written.cluster().hosts.len();
    if written.cluster().witness.is_some() && WITNESS_SIZES.contains(&(count - 1)) {
        print(&format!(
            "note: the witness has no memory yet for {count} hosts. Run `palisade keygen witness`, and the command that it prints\n"
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Finds mistakes in the arguments before the command logs in, asks a question or installs the package.
fn check_arguments(
    before: &ConfigWithText,
    typed: &TargetHost,
    site: Option<&str>,
    bmc: Option<&str>,
) -> Result<(), CommandError> {
    let cluster = before.cluster();
    // A host that is typed as an address reports its name later.
    let is_named = typed.name.parse::<IpAddr>().is_err();
    let name = if is_named { typed.name.as_str() } else { "unnamed" };
    let given = membership::parse_bmc_option(name, bmc)?;
    let wrong = check_host_names(given.as_slice(), &[name.to_owned()]);
    if is_named && !wrong.is_empty() {
        return Err(combine_errors(&wrong));
    }
    if let Some(site) = site.filter(|site| cluster.site_named(site).is_none()) {
        let sites: Vec<String> = cluster.sites.iter().map(|site| site.name.clone()).collect();
        return Err(if sites.is_empty() {
            orders::no_sites_error()
        } else {
            orders::unknown_name_error("site", site, &sites)
        });
    }
    if cluster.host_named(name).is_some() {
        return Ok(());
    }
    // The machine and the address are placeholders. The address has the family of the other links.
    let has_ipv6 =
        cluster.hosts.iter().filter_map(|host| host.link_addresses.first()).any(SocketAddr::is_ipv6);
    let address: IpAddr =
        if has_ipv6 { [0x2001, 0xdb8, 0, 0, 0, 0, 0, 0xfe].into() } else { [192, 0, 2, 254].into() };
    let draft = DraftHost {
        name: name.to_owned(),
        site: site.map(str::to_owned),
        machine_uuid: "000000fe-0000-0000-0000-0000000000fe".to_owned(),
        links: vec![SocketAddr::new(address, this_host::DEFAULT_AGENT_PORT)],
        bmc: None,
    };
    with(before, &draft, &[]).map(drop)
}

/// Whether this machine is in the configuration already, under this name.
fn is_known(cluster: &Cluster, name: &str, machine: &str) -> Result<bool, CommandError> {
    let its = MachineId::parse(machine).and_then(|machine| cluster.host_of_machine(machine));
    match (cluster.host_named(name), its) {
        (None, None) => Ok(false),
        (Some(same), Some(its)) if same.id == its.id => Ok(true),
        (Some(_), _) => Err(CommandError::usage(format!(
            "the cluster already has another machine with the name {name}. If the new machine takes its place, run `palisade host replace {name}`. \
             Otherwise give the new machine another name"
        ))),
        (None, Some(other)) => Err(CommandError::usage(format!(
            "{name} has the same machine UUID as host {} of the cluster, {machine}. If these are two machines, change the UUID in the firmware of {name}",
            other.name
        ))),
    }
}

/// The changes, and the files that come with them.
struct Plan {
    changed: ConfigChange,
    made: Vec<GeneratedFile>,
    effects: Vec<String>,
}

struct New<'a> {
    hosts: &'a HostConnections,
    host: &'a TargetHost,
    facts: &'a HostFacts,
    name: &'a str,
    site: Option<String>,
    bmc: Option<&'a str>,
}

impl New<'_> {
    fn plan(&self, before: &ConfigWithText, seen: &[HostFacts]) -> Result<Plan, CommandError> {
        let (name, cluster) = (self.name, before.cluster());
        let given = membership::parse_bmc_option(name, self.bmc)?;
        let mut obstacles: Vec<String> =
            membership::foreign_cluster_error(cluster, name, self.facts).into_iter().collect();
        obstacles.extend(check_host_names(given.as_slice(), &[name.to_owned()]));
        obstacles.extend(membership::remote_site_bmc_error(cluster, name, self.site.as_deref()));
        if !obstacles.is_empty() {
            return Err(combine_errors(&obstacles));
        }
        let (links, mut effects) = self.links(cluster)?;
        let mut draft = DraftHost {
            name: name.to_owned(),
            site: self.site.clone(),
            machine_uuid: self.facts.machine_uuid.clone(),
            links,
            bmc: None,
        };
        // A workload that may run on every host may run on the new one too.
        let on_all = cluster.workloads.iter().filter(|workload| workload.hosts.len() == cluster.hosts.len());
        let mut workloads: Vec<&str> = on_all.map(|workload| workload.name.as_str()).collect();
        // Mistakes in the arguments show before the command asks for a password.
        let first = with(before, &draft, &workloads)?;
        let unable = self.hosts.ask(self.host, &remote_tasks::unrunnable_workloads(first.config.text()))?;
        workloads.retain(|workload| unable.iter().all(|(other, _)| other != workload));
        effects.extend(unable.iter().map(|(workload, why)| {
            format!(
                "{workload} cannot run on {name}: {why}. To change this later, add {name} to the workload's `hosts`, then run `palisade push`"
            )
        }));
        if !workloads.is_empty() {
            effects.push(format!("These workloads may then run on {name} too: {}", workloads.join(", ")));
        }
        // The last one is the new host, which may have been typed as an address.
        let others = self.hosts.all().iter().filter(|host| *host != self.host).map(|host| host.name.as_str());
        let known: Vec<(&str, &HostFacts)> = others.chain([name]).zip(seen).collect();
        let target = BmcTarget {
            hosts: self.hosts,
            host: self.host,
            draft: &draft,
            host_facts: self.facts,
            all_hosts: &known,
            is_at_other_site: false,
        };
        let login =
            target.log_in(given.as_ref()).map_err(|why| CommandError::failed(format!("{name}: {why}")))?;
        let made = draft.set_bmc_login(login);
        let changed = with(before, &draft, &workloads)?;
        let warnings = changed.config.cluster().warnings().into_iter();
        let old = cluster.warnings();
        effects.extend(
            warnings.filter(|warning| !old.contains(warning)).map(|warning| format!("warning: {warning}")),
        );
        Ok(Plan { changed, made, effects })
    }

    /// Its addresses, one for each link of this host: hosts send from the first link to the first, from the second to the second. And what it
    /// lacks.
    fn links(&self, cluster: &Cluster) -> Result<(Vec<SocketAddr>, Vec<String>), CommandError> {
        let me = palisade_agent::identity::find_local_host(cluster)
            .map(|host| host.link_addresses.as_slice())
            .unwrap_or_default();
        let peers: Vec<_> = me.iter().map(SocketAddr::ip).collect();
        let own = self.hosts.ask(self.host, &remote_tasks::links(&peers))?;
        let mut links: Vec<SocketAddr> = Vec::new();
        for (peer, own) in me.iter().zip(own) {
            let link = own.map(|own| SocketAddr::new(own, peer.port()));
            // A host without an address in the second network would use that of the first, by its gateway.
            let Some(link) = link.filter(|link| !links.contains(link)) else { break };
            links.push(link);
        }
        let (name, count) = (self.name, links.len());
        match me.get(count) {
            Some(peer) if links.is_empty() => Err(CommandError::failed(format!(
                "{name} has no route to {}, the address of this host's agent. Give {name} an address in the same network",
                peer.ip()
            ))),
            Some(peer) => Ok((
                links,
                vec![format!(
                    "{name} has no address of its own in the network of {}, so it has only {count} of {} links",
                    peer.ip(),
                    me.len()
                )],
            )),
            None => Ok((links, Vec::new())),
        }
    }
}

/// The configuration with the new host, on which these workloads may run.
fn with(before: &ConfigWithText, host: &DraftHost, workloads: &[&str]) -> Result<ConfigChange, CommandError> {
    edit_or_advise_manual_push(before, |edit| {
        let id = edit.free_host_id().unwrap_or_default();
        edit.add_host(&host.host_table(id.into()), &host.device_table());
        workloads.iter().for_each(|workload| edit.allow_on_host(workload, &host.name));
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An interrupted command goes on, and no host takes the place of another by mistake.
    #[test]
    fn a_machine_is_added_once() {
        let text = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.1:7411\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.2:7411\"]\n";
        let cluster = Cluster::parse(text, "x").unwrap_or_else(|error| panic!("{error}"));
        for (name, machine, answer) in [
            ("d", 4, "false"),
            ("a", 1, "true"),
            ("a", 4, "`palisade host replace a`"),
            // The name of one host, and the machine of another.
            ("a", 2, "`palisade host replace a`"),
            ("d", 1, "same machine UUID as host a"),
        ] {
            let known = is_known(&cluster, name, &format!("0000000{machine}-0000-0000-0000-000000000001"));
            let told = known.map_or_else(|failure| failure.message, |known| known.to_string());
            assert!(told.contains(answer), "{name} {machine}: {told}");
        }
    }
}
