//! `palisade host add`: makes a new machine a member of the cluster.
//!
//! The command logs in to the machine, and finds its addresses and its BMC (the management controller that
//! fences it). It adds the host to cluster.toml, pushes that file and the keys to all hosts, and starts the
//! new agent. If an earlier run was interrupted after the push, the command continues from there.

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

/// The cluster sizes for which the witness (the cluster's tie-breaker) reserves memory. The witness has to be
/// set up again when a cluster grows beyond one of these sizes.
const WITNESS_CAPACITIES: [usize; 2] = [4, 8];

/// Add a host to the cluster.
///
/// Run this command as root on an existing host. It adds the new host to cluster.toml, copies the
/// configuration and keys to every host, and starts the new host's agent. It shows all changes and asks for
/// confirmation before it changes the cluster. If it is interrupted, run it again.
///
/// The new host needs the units, VMs or containers of the workloads. If the palisade package is missing
/// there, it is installed from this host's repository, or copied from this host.
#[derive(Debug, Args)]
#[command(after_help = examples!("host add c --bmc admin@10.0.0.103"))]
pub(crate) struct Options {
    /// The ssh destination of the new host.
    host: String,
    /// The login for the new host's BMC, such as admin@10.0.0.104, or admin@https://10.0.0.104 for Redfish.
    /// You are prompted for the password.
    ///
    /// Without this option, the host creates an account in its own BMC. Without a terminal, the password is
    /// read from the first line of standard input.
    #[arg(long, value_name = "USER@ADDRESS")]
    bmc: Option<String>,
    /// The site of the new host, if the cluster has sites. By default, it is the site of this host.
    #[arg(long, value_name = "SITE")]
    site: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// The changes that adding the host requires.
struct AddHostPlan {
    change: ConfigChange,
    /// New files for all hosts, such as the password of the new host's BMC.
    generated_files: Vec<GeneratedFile>,
    /// The consequences that the operator sees before confirming.
    effects: Vec<String>,
}

/// The machine that is being added.
struct NewHost<'a> {
    connections: &'a HostConnections,
    host: &'a TargetHost,
    facts: &'a HostFacts,
    /// The name that the host gets in cluster.toml.
    name: &'a str,
    site: Option<String>,
    /// The argument of `--bmc`.
    bmc: Option<&'a str>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let old_config = load_config_with_text()?;
    let cluster = old_config.cluster();
    let requested = host_names::parse_host(&options.host)?;
    let mut targets = from_cluster(cluster)?;
    if requested.ssh_destination.is_none() {
        return Err(CommandError::usage(format!(
            "{} is this host, which is already in the cluster. Specify the new host",
            requested.name
        )));
    }
    let site =
        options.site.clone().or_else(|| palisade_agent::identity::find_local_host(cluster)?.site.clone());
    check_arguments(&old_config, &requested, site.as_deref(), options.bmc.as_deref())?;

    // The new host goes last, even if an interrupted run has already put it into cluster.toml.
    targets.retain(|host| host.name != requested.name);
    targets.push(requested.clone());
    let hosts =
        HostConnections::connect_available_for(targets, ConnectionPurpose::HostSetup { yes: options.yes })?;
    hosts.require_host(&requested.name)?;
    let all_facts = gather(&hosts, [])?;
    require_agent_units(&all_facts)?;
    let status = membership::cluster_status(&all_facts)?;
    let (Some(host), Some(facts)) = (hosts.all().last(), all_facts.last()) else {
        return Err(membership::missing_facts_error(&options.host));
    };

    let name = host_names::configured_name(host, facts);
    let plan = if is_already_configured(cluster, &name, &facts.machine_uuid)? {
        // An earlier run was interrupted, so the file is pushed again without a change.
        let change = edit_or_advise_manual_push(&old_config, |_| {})?;
        AddHostPlan { change, generated_files: Vec::new(), effects: Vec::new() }
    } else {
        let new_host =
            NewHost { connections: &hosts, host, facts, name: &name, site, bmc: options.bmc.as_deref() };
        new_host.plan(&old_config, &all_facts)?
    };

    let new_config = &plan.change.config;
    let reason = format!("host {name} was added");
    push_with_files(
        &hosts,
        new_config.cluster(),
        new_config.text().as_bytes(),
        &plan.generated_files,
        Some(&reason),
        &|reports| confirm_changes(&old_config, &plan.change.diff, &plan.effects, reports, options.yes),
    )?;
    root_keys::offer_root_logins(&hosts, &all_facts, options.yes)?;
    outdated_hosts::report_absent_hosts(&hosts);
    if status.is_none() {
        print("the cluster has not been started yet. To start it, run `palisade start`\n");
        return Ok(ExitCode::SUCCESS);
    }

    membership::join_cluster(&hosts, host, &name)?;
    let host_count = new_config.cluster().hosts.len();
    if new_config.cluster().witness.is_some() && WITNESS_CAPACITIES.contains(&(host_count - 1)) {
        print(&format!(
            "note: the witness has not reserved memory for {host_count} hosts yet. Run `palisade keygen witness`, and the command that it prints\n"
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Finds mistakes in the arguments before the command logs in, asks a question or installs the package.
fn check_arguments(
    config: &ConfigWithText,
    requested: &TargetHost,
    site: Option<&str>,
    bmc: Option<&str>,
) -> Result<(), CommandError> {
    let cluster = config.cluster();
    // If the host was given as an address, its name is only known after the login.
    let has_name = requested.name.parse::<IpAddr>().is_err();
    let name = if has_name { requested.name.as_str() } else { "unnamed" };
    let bmc_option = membership::parse_bmc_option(name, bmc)?;
    let errors = check_host_names(bmc_option.as_slice(), &[name.to_owned()]);
    if has_name && !errors.is_empty() {
        return Err(combine_errors(&errors));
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

    // Check that the configuration has room for another host, using a placeholder UUID and address. The
    // address must have the same family as the other hosts' links.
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
    config_with_host(config, &draft, &[]).map(drop)
}

/// Whether the configuration already has this machine under this name. Fails if the name or the machine
/// belongs to another host.
fn is_already_configured(cluster: &Cluster, name: &str, machine: &str) -> Result<bool, CommandError> {
    let host_by_machine = MachineId::parse(machine).and_then(|machine| cluster.host_of_machine(machine));
    match (cluster.host_named(name), host_by_machine) {
        (None, None) => Ok(false),
        (Some(host_by_name), Some(host_by_machine)) if host_by_name.id == host_by_machine.id => Ok(true),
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

impl NewHost<'_> {
    /// Makes the plan. `all_facts` has one entry for each connected host, with the new host last.
    fn plan(
        &self,
        old_config: &ConfigWithText,
        all_facts: &[HostFacts],
    ) -> Result<AddHostPlan, CommandError> {
        let name = self.name;
        let cluster = old_config.cluster();
        let bmc_option = membership::parse_bmc_option(name, self.bmc)?;
        let mut obstacles = Vec::from_iter(membership::foreign_cluster_error(cluster, name, self.facts));
        obstacles.extend(check_host_names(bmc_option.as_slice(), &[name.to_owned()]));
        obstacles.extend(membership::remote_site_bmc_error(cluster, name, self.site.as_deref()));
        if !obstacles.is_empty() {
            return Err(combine_errors(&obstacles));
        }

        let mut effects = Vec::new();
        let mut draft = DraftHost {
            name: name.to_owned(),
            site: self.site.clone(),
            machine_uuid: self.facts.machine_uuid.clone(),
            links: self.find_links(cluster, &mut effects)?,
            bmc: None,
        };
        // This step also validates the draft, so that a mistake is found before the operator has to type the
        // BMC's password.
        let workloads = self.choose_workloads(old_config, &draft, &mut effects)?;

        // The new host may have been given as an address, so its name cannot be taken from its connection.
        let other_names =
            self.connections.all().iter().filter(|host| *host != self.host).map(|host| host.name.as_str());
        let facts_by_name: Vec<(&str, &HostFacts)> = other_names.chain([name]).zip(all_facts).collect();
        let bmc = BmcTarget {
            hosts: self.connections,
            host: self.host,
            draft: &draft,
            host_facts: self.facts,
            all_hosts: &facts_by_name,
            is_at_other_site: false,
        };
        let login = bmc
            .log_in(bmc_option.as_ref())
            .map_err(|error| CommandError::failed(format!("{name}: {error}")))?;
        let generated_files = draft.set_bmc_login(login);

        let change = config_with_host(old_config, &draft, &workloads)?;
        let old_warnings = cluster.warnings();
        for warning in change.config.cluster().warnings() {
            if !old_warnings.contains(&warning) {
                effects.push(format!("warning: {warning}"));
            }
        }
        Ok(AddHostPlan { change, generated_files, effects })
    }

    /// Returns the workloads that will be allowed on the new host, and describes the choice in `effects`.
    /// These are the workloads that are allowed on all existing hosts, and whose prerequisites the new host
    /// meets.
    fn choose_workloads<'c>(
        &self,
        old_config: &'c ConfigWithText,
        draft: &DraftHost,
        effects: &mut Vec<String>,
    ) -> Result<Vec<&'c str>, CommandError> {
        let name = self.name;
        let cluster = old_config.cluster();
        let mut workloads: Vec<&str> = cluster
            .workloads
            .iter()
            .filter(|workload| workload.hosts.len() == cluster.hosts.len())
            .map(|workload| workload.name.as_str())
            .collect();
        let trial = config_with_host(old_config, draft, &workloads)?;
        let unrunnable =
            self.connections.ask(self.host, &remote_tasks::unrunnable_workloads(trial.config.text()))?;
        for (workload, reason) in &unrunnable {
            workloads.retain(|allowed| allowed != workload);
            effects.push(format!(
                "{workload} cannot run on {name}: {reason}. To change this later, add {name} to the workload's `hosts`, then run `palisade push`"
            ));
        }
        if !workloads.is_empty() {
            effects.push(format!(
                "These workloads will also be allowed to run on {name}: {}",
                workloads.join(", ")
            ));
        }
        Ok(workloads)
    }

    /// Returns the new host's heartbeat links, and adds a note to `effects` if the new host has fewer links
    /// than this host.
    ///
    /// Hosts pair their links by position. The new host's first link must therefore be the address from which
    /// it reaches this host's first link, and so on.
    fn find_links(
        &self,
        cluster: &Cluster,
        effects: &mut Vec<String>,
    ) -> Result<Vec<SocketAddr>, CommandError> {
        let local_links = palisade_agent::identity::find_local_host(cluster)
            .map(|host| host.link_addresses.as_slice())
            .unwrap_or_default();
        let local_ips: Vec<_> = local_links.iter().map(SocketAddr::ip).collect();
        let source_ips = self.connections.ask(self.host, &remote_tasks::links(&local_ips))?;

        let mut links = Vec::new();
        for (local_link, source_ip) in local_links.iter().zip(source_ips) {
            let Some(source_ip) = source_ip else { break };
            let link = SocketAddr::new(source_ip, local_link.port());
            // A repeated address means that the new host only reaches this network through a gateway.
            if links.contains(&link) {
                break;
            }
            links.push(link);
        }

        let name = self.name;
        let count = links.len();
        if let Some(unmatched) = local_links.get(count) {
            if links.is_empty() {
                return Err(CommandError::failed(format!(
                    "{name} has no route to {}, the address of this host's agent. Give {name} an address in the same network",
                    unmatched.ip()
                )));
            }
            effects.push(format!(
                "{name} has no address of its own in the network of {}, so it has only {count} of {} links",
                unmatched.ip(),
                local_links.len()
            ));
        }
        Ok(links)
    }
}

/// Returns `config` with `host` added, and with `workloads` allowed to run on it.
fn config_with_host(
    config: &ConfigWithText,
    host: &DraftHost,
    workloads: &[&str],
) -> Result<ConfigChange, CommandError> {
    edit_or_advise_manual_push(config, |edit| {
        let id = edit.free_host_id().unwrap_or_default();
        edit.add_host(&host.host_table(id.into()), &host.device_table());
        for workload in workloads {
            edit.allow_on_host(workload, &host.name);
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An interrupted command can be repeated, but a new host must not take the place of another one by
    /// mistake.
    #[test]
    fn a_name_or_machine_of_another_host_is_rejected() {
        let text = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.1:7411\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.2:7411\"]\n";
        let cluster = Cluster::parse(text, "x").unwrap_or_else(|error| panic!("{error}"));
        for (name, machine, expected) in [
            ("d", 4, "false"),
            ("a", 1, "true"),
            ("a", 4, "`palisade host replace a`"),
            // The name of one host, and the machine of another.
            ("a", 2, "`palisade host replace a`"),
            ("d", 1, "same machine UUID as host a"),
        ] {
            let result = is_already_configured(
                &cluster,
                name,
                &format!("0000000{machine}-0000-0000-0000-000000000001"),
            );
            let actual = result.map_or_else(|error| error.message, |is_configured| is_configured.to_string());
            assert!(actual.contains(expected), "{name} {machine}: {actual}");
        }
    }
}
