//! `palisade init`: generates the configuration and the keys of a new cluster, and installs them on every
//! host.
//!
//! The command logs in to the hosts over ssh and collects their addresses and hardware. From those facts it
//! drafts `cluster.toml`, checks the network ports and the BMC logins, and distributes the files. It starts
//! no agent: `palisade start` does that.

mod arguments;
mod broker;
mod firewall;
mod from_pacemaker;
mod ports;
mod sites;
mod witness;

use std::fs;
use std::net::Ipv4Addr;
use std::process::ExitCode;

use clap::Args;
use from_pacemaker::PacemakerImport;
use palisade_config::Cluster;
use sites::SiteOption;
use witness::PreparedWitness;
use zeroize::Zeroizing;

use crate::bmc_login::{self, BmcOption};
use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{bundle_files, distribute};
use crate::config_files::CONFIG_PATH;
use crate::database_unit::is_postgres_unit;
use crate::draft::{self, DraftCluster, DraftHost, DraftWorkload};
use crate::file_bundle::{self, GeneratedFile};
use crate::host_facts::{HostFacts, gather};
use crate::host_names::{configured_name, parse_host};
use crate::hosts::{ConnectionPurpose, HostConnections, combine_errors, root_keys};
use crate::{keys, remote_tasks, terminal, this_host};

const CLUSTER_KEY_PATH: &str = "/etc/palisade/cluster.key";
const WITNESS_KEY_PATH: &str = "/etc/palisade/witness.key";

/// Set up a new cluster.
///
/// The command writes the configuration, generates the keys, and copies both to every host. It does not start
/// anything: run `palisade start` afterwards.
///
/// Run it as root or with sudo on one of the hosts. It logs in to the other machines with ssh, as root if
/// root has a key, and otherwise as you. It installs missing packages, and reports ports that are blocked by
/// firewalls.
#[derive(Debug, Args)]
#[command(after_help = examples!(
    "init shop a b --witness w --workload web=nginx.service",
    "init shop a b c --bmc a=admin@10.0.0.101 --bmc b=admin@10.0.0.102 --bmc c=admin@10.0.0.103",
    "init shop a b c --no-bmc",
    "init shop a b --witness w --from-pacemaker",
))]
pub(crate) struct Options {
    /// The cluster's name: 1 to 32 lower-case letters, digits and hyphens.
    name: String,
    /// The ssh destinations of all hosts, including this one.
    #[arg(required = true, value_name = "HOST", value_delimiter = ',')]
    hosts: Vec<String>,
    /// A workload's name and its systemd unit, such as db=db.service. The cluster runs the unit on one host at a time. May be repeated.
    #[arg(long, value_name = "NAME=UNIT", value_parser = parse_workload_option)]
    workload: Vec<(String, String)>,
    /// The ssh destination of the witness, which decides which half keeps running if the hosts lose contact
    /// with each other.
    ///
    /// The command installs an MQTT broker there, and the palisade-witness package from this host's
    /// repository or the current directory.
    #[arg(long, value_name = "HOST")]
    witness: Option<String>,
    /// The hosts' user name for the witness's MQTT broker, if it requires a login. You are prompted for the
    /// password.
    ///
    /// Defaults to the user name in the witness's own configuration, or `palisade`. Without a terminal, the
    /// password is read from the first line of standard input.
    #[arg(long, value_name = "USER", requires = "witness")]
    broker_user: Option<String>,
    /// The login for a host's BMC, such as a=admin@10.0.0.101. You are prompted for the password. May be
    /// repeated.
    ///
    /// For a BMC without IPMI over LAN, prefix the address with https:// to use Redfish:
    /// a=admin@https://10.0.0.101. Without this option, the host creates an account in its own BMC. Without a
    /// terminal, the passwords are read from standard input, one per line, in the order of the hosts.
    #[arg(long, value_name = "HOST=USER@ADDRESS")]
    bmc: Vec<BmcOption>,
    /// The hosts have no BMCs. Failover then relies on other fence devices, or on watchdogs after `palisade
    /// watchdog setup`.
    #[arg(long, conflicts_with = "bmc")]
    no_bmc: bool,
    /// Import the fence devices, their passwords and the workloads from Pacemaker on these hosts. Pacemaker
    /// keeps running until `palisade start`.
    #[arg(long, conflicts_with_all = ["workload", "no_bmc"])]
    from_pacemaker: bool,
    /// One of two sites and its hosts, such as north=a,b. If only the link between the sites fails, the first
    /// site keeps running.
    #[arg(long, value_name = "SITE=HOST,...", requires = "witness")]
    site: Vec<SiteOption>,
    /// The BMCs can be reached only from their own site. `palisade start` then checks those of the other site.
    #[arg(long, requires = "site")]
    power_from_site: bool,
    /// The hosts share two networks, and stay connected if any one switch fails. Two VLANs on one switch are
    /// not independent.
    ///
    /// Failover by watchdog is then a minute faster, but if all links fail, the workloads are killed after 3
    /// s. Without this option, the command asks. With --yes or without a terminal, it assumes that the links
    /// are not independent.
    #[arg(long)]
    independent_links: bool,
    /// Install the packages and the broker, and use every shared network, without asking. Firewalls and root's ssh keys stay as they are.
    #[arg(long)]
    yes: bool,
}

/// Parses `NAME=UNIT` into the name of a workload and its systemd unit.
fn parse_workload_option(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, unit)) if !name.is_empty() && !unit.is_empty() => Ok((name.to_owned(), unit.to_owned())),
        _ => Err("write NAME=UNIT, such as db=db.service".to_owned()),
    }
}

pub(crate) fn run(options: &Options) -> CommandResult {
    // If the operator types `a, b`, clap splits `a,` at the comma, which yields an empty host name.
    let host_arguments: Vec<&str> =
        options.hosts.iter().map(String::as_str).filter(|host| !host.is_empty()).collect();
    let hosts = check_arguments_and_connect(options, &host_arguments)?;

    let mut facts = gather(&hosts, options.workload.iter().map(|(_, unit)| unit.as_str()))?;
    let names: Vec<String> =
        hosts.all().iter().zip(&facts).map(|(host, facts)| configured_name(host, facts)).collect();
    let import = if options.from_pacemaker { Some(PacemakerImport::read(&names, &mut facts)?) } else { None };
    let named_facts: Vec<(&str, &HostFacts)> = names.iter().map(String::as_str).zip(&facts).collect();

    let mut obstacles = host_obstacles(&hosts, &named_facts);
    obstacles.extend(bmc_login::check_host_names(&options.bmc, &names));
    let spellings: Vec<[&str; 2]> =
        names.iter().zip(host_arguments).map(|(name, argument)| [name.as_str(), argument]).collect();
    let sites = sites::assign_sites(&options.site, &spellings)
        .map_err(|errors| CommandError::usage(combine_errors(&errors).message))?;
    if !obstacles.is_empty() {
        return Err(combine_errors(&obstacles));
    }
    let mut links = find_links(options, &hosts, &facts, &sites).map_err(|error| combine_errors(&[error]))?;

    root_keys::offer_root_logins(&hosts, &facts, options.yes)?;
    offer_additional_links(&names, &mut links, options.yes)?;
    let independent_links = has_redundant_links(&links) && confirm_independent_links(options)?;
    let witness = match &options.witness {
        Some(destination) => Some(witness::prepare(
            &hosts,
            destination,
            &options.name,
            options.broker_user.as_deref(),
            options.yes,
        )?),
        None => None,
    };
    let mut files = key_files(witness.as_ref())?;

    let mut draft = DraftCluster {
        name: options.name.clone(),
        hosts: draft_hosts(&named_facts, links, &sites),
        workloads: options
            .workload
            .iter()
            .map(|(name, unit)| draft_workload(name, unit, &named_facts, &sites))
            .collect(),
        broker_lines: witness.as_ref().map(|witness| witness.broker.config_lines()),
        extra_devices: import.as_ref().map(PacemakerImport::devices).unwrap_or_default(),
        preferred_site: options.site.first().map(|site| site.name.clone()),
        bmcs_only_from_own_site: options.power_from_site,
        independent_links,
    };
    // Reject invalid host names and addresses before the operator has to type any password.
    parse_draft(&DraftCluster { extra_devices: Vec::new(), ..draft.clone() })?;
    for ((host, facts), draft_host) in hosts.all().iter().zip(&facts).zip(&draft.hosts) {
        if !facts.is_agent_running && names.len() > 1 {
            ports::check_links(&hosts, host, &draft_host.links, options.yes)?;
        }
    }

    if let Some(witness) = &witness {
        files.extend(witness.broker.files(&witness.broker_password)?);
    }
    let mut bmc_options = options.bmc.clone();
    if let Some(import) = &import {
        import.add_bmcs(&mut bmc_options)?;
        files.extend(import.secrets());
    }
    if !options.no_bmc {
        let logins = bmc_login::log_in(&hosts, &bmc_options, &named_facts, &draft)?;
        for (host, login) in draft.hosts.iter_mut().zip(logins) {
            files.extend(host.set_bmc_login(login));
        }
    }

    let config_text = draft.to_toml();
    let cluster = parse_draft(&draft)?;
    reject_agents_with_other_config(&named_facts, &config_text)?;
    // The check above ensures that the configuration of a running agent does not change. No workload can
    // therefore lose its protection, so the callback that would ask the operator does nothing.
    distribute(&hosts, &bundle_files(&files, config_text.as_bytes()), None, &[], &|_| Ok(()))?;
    if let Some(witness) = &witness {
        witness.install_cluster_file(&hosts, &cluster)?;
    }

    for warning in cluster.warnings().into_iter().chain(local_data_warnings(&options.workload, &facts)) {
        print(&format!("warning: {warning}\n"));
    }
    print(&format!("{CONFIG_PATH}, the keys and the passwords were copied to {}.\n", names.join(", ")));
    match &import {
        Some(import) => import.save_workloads()?,
        None => print(&(next_steps(&cluster, &facts) + &running_guests_hint(&hosts))),
    }
    Ok(ExitCode::SUCCESS)
}

fn check_arguments_and_connect(
    options: &Options,
    host_arguments: &[&str],
) -> Result<HostConnections, CommandError> {
    let hosts = host_arguments.iter().map(|argument| parse_host(argument)).collect::<Result<Vec<_>, _>>()?;
    let includes_this_host = hosts.iter().any(|host| host.ssh_destination.is_none());
    if !includes_this_host {
        let local_name = this_host::host_name()?;
        return Err(CommandError::usage(format!(
            "this host, {local_name}, is missing from the list of hosts: {}. Run `palisade init NAME HOST...` with the cluster's name first, then all hosts",
            options.hosts.join(", ")
        )));
    }
    arguments::check(options, &hosts, host_arguments)?;
    HostConnections::connect_allowing_absent(hosts, ConnectionPurpose::HostSetup { yes: options.yes }, |_| {
        false
    })
}

/// Returns the reasons why the hosts cannot form the cluster, such as a missing systemd unit.
fn host_obstacles(hosts: &HostConnections, named_facts: &[(&str, &HostFacts)]) -> Vec<String> {
    let local_host = hosts.all().iter().zip(named_facts).find(|(host, _)| host.ssh_destination.is_none());
    let local_config = local_host.and_then(|(_, (_, facts))| facts.configuration.as_deref());
    let mut obstacles = draft::obstacles(named_facts, local_config);
    for (name, facts) in named_facts {
        for unit in &facts.missing_units {
            obstacles.push(format!(
                "{name}: the systemd unit {unit} does not exist on {name}. Install the unit on every host"
            ));
        }
    }
    obstacles
}

/// Returns the addresses at which each host could receive heartbeats, one for each network.
fn find_links(
    options: &Options,
    hosts: &HostConnections,
    facts: &[HostFacts],
    sites: &[Option<String>],
) -> Result<Vec<Vec<Ipv4Addr>>, String> {
    let mut links = draft::addresses_in_shared_networks(&facts.iter().collect::<Vec<_>>());
    if links.is_empty() && !options.site.is_empty() {
        links = sites::routed_links(hosts.all(), facts, sites);
    }
    if links.is_empty() {
        return Err(
            "the hosts have no network in common. Run `palisade describe` on each host, put its output into one cluster.toml, then run `palisade push`"
                .to_owned(),
        );
    }
    if options.independent_links && !has_redundant_links(&links) {
        return Err("--independent-links needs two networks that all hosts share, but they have only one. Omit the option".to_owned());
    }
    Ok(links)
}

/// Returns the cluster key, and the witness key if the cluster has a witness.
fn key_files(witness: Option<&PreparedWitness>) -> Result<Vec<GeneratedFile>, CommandError> {
    let mut files =
        vec![(CLUSTER_KEY_PATH.into(), file_bundle::SECRET_MODE, read_or_generate_key(CLUSTER_KEY_PATH)?)];
    if let Some(witness) = witness {
        let key = read_or_generate_key(WITNESS_KEY_PATH)?;
        if let Some(conflict) = witness.name_conflict(&key) {
            return Err(CommandError::failed(conflict));
        }
        files.push((WITNESS_KEY_PATH.into(), file_bundle::SECRET_MODE, key));
    }
    Ok(files)
}

/// Builds the host entries of the draft. The BMC logins are added later.
fn draft_hosts(
    named_facts: &[(&str, &HostFacts)],
    links: Vec<Vec<Ipv4Addr>>,
    sites: &[Option<String>],
) -> Vec<DraftHost> {
    let mut hosts = Vec::new();
    for (((name, facts), addresses), site) in named_facts.iter().zip(links).zip(sites) {
        hosts.push(DraftHost {
            name: (*name).to_owned(),
            site: site.clone(),
            machine_uuid: facts.machine_uuid.clone(),
            links: addresses
                .into_iter()
                .map(|address| (address, this_host::DEFAULT_AGENT_PORT).into())
                .collect(),
            bmc: None,
        });
    }
    hosts
}

fn parse_draft(draft: &DraftCluster) -> Result<Cluster, CommandError> {
    Cluster::parse(&draft.to_toml(), CONFIG_PATH).map_err(|error| CommandError::usage(error.to_string()))
}

/// Fails if the command would change the configuration of a host whose agent is running.
fn reject_agents_with_other_config(
    named_facts: &[(&str, &HostFacts)],
    config_text: &str,
) -> Result<(), CommandError> {
    let errors: Vec<String> = named_facts
        .iter()
        .filter(|(_, facts)| facts.is_agent_running && facts.configuration.as_deref() != Some(config_text))
        .map(|(name, _)| draft::agent_running_message(name))
        .collect();
    if errors.is_empty() { Ok(()) } else { Err(combine_errors(&errors)) }
}

/// Lets the operator decline each shared network after the first one. `links` has the addresses of each host.
fn offer_additional_links(
    names: &[String],
    links: &mut [Vec<Ipv4Addr>],
    yes: bool,
) -> Result<(), CommandError> {
    let network_count = links.iter().map(Vec::len).min().unwrap_or(0);
    // Go backwards, so that removing a network does not shift the indices that are still to come.
    for network in (1..network_count).rev() {
        let addresses = names
            .iter()
            .zip(&*links)
            .filter_map(|(name, host_links)| Some(format!("{name} {}", host_links.get(network)?)));
        print(&format!(
            "The hosts share another network: {}. It can be used as an additional link.\n",
            addresses.collect::<Vec<_>>().join(", ")
        ));
        if !yes && terminal::is_interactive() && !terminal::ask_for_yes("Type yes to use it: ")? {
            for host_links in links.iter_mut() {
                host_links.remove(network);
            }
        }
    }
    Ok(())
}

fn has_redundant_links(links: &[Vec<Ipv4Addr>]) -> bool {
    links.iter().all(|addresses| addresses.len() > 1)
}

/// Asks the operator whether the hosts stay connected when any one switch fails. The hosts cannot detect
/// this, because two VLANs on one switch look like two separate networks.
fn confirm_independent_links(options: &Options) -> Result<bool, CommandError> {
    if options.independent_links {
        return Ok(true);
    }
    if options.yes || !terminal::is_interactive() {
        return Ok(false);
    }
    print(
        "Do the hosts stay connected if any one switch fails? With two VLANs on one switch, they do not.\n\
         If they do, failover by watchdog can be a minute faster, but the workloads are killed after 3 s if all links fail.\n",
    );
    terminal::ask_for_yes("Type yes if they do, or press Enter: ")
}

/// Tells the operator which commands to run next, depending on the fence devices and watchdogs of the hosts.
fn next_steps(cluster: &Cluster, facts: &[HostFacts]) -> String {
    let power_loss_phrase =
        "If a host and its BMC both lose power, for example because a cord is pulled, its workloads";
    if cluster.devices.is_empty() {
        "Without a fence device, a failover waits until the failed host's watchdog has reset it, and Palisade cannot power hosts off or on.\n\
         Run `palisade watchdog setup`, then `palisade start`\n".to_owned()
    } else if facts.iter().all(|host| host.watchdog.is_some()) {
        format!(
            "Run `palisade start` next\n{power_loss_phrase} recover automatically only after `palisade watchdog setup`\n"
        )
    } else {
        format!(
            "Run `palisade start` next\nNot every host has a hardware watchdog. {power_loss_phrase} wait for `palisade confirm`. To see what a host is missing, run `palisade check hardware`\n"
        )
    }
}

/// Returns a hint on how to protect the virtual machines that are running on the hosts, or an empty string if
/// there are none. `init` does not add them, because only a running cluster can take them over without a
/// restart.
fn running_guests_hint(hosts: &HostConnections) -> String {
    let guests =
        hosts.all().iter().filter_map(|host| hosts.ask(host, &remote_tasks::survey_guests()).ok()).flatten();
    let names: Vec<String> = guests.filter(|guest| guest.is_active).map(|guest| guest.name).collect();
    match names.as_slice() {
        [] => String::new(),
        names => format!(
            "These VMs are running on the hosts: {}. Once the cluster is started, run `palisade guest add --all` to protect them without a restart\n",
            names.join(", ")
        ),
    }
}

/// Returns a warning for each service that keeps its data on local disks, and would leave it behind in a
/// failover.
fn local_data_warnings(workloads: &[(String, String)], hosts: &[HostFacts]) -> Vec<String> {
    if hosts.len() < 2 {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    for (name, unit) in workloads {
        let mut data_folders = hosts.iter().flat_map(|host| &host.units_with_local_data);
        let Some((_, folder)) = data_folders.find(|(owner, _)| owner == unit) else { continue };
        warnings.push(if is_postgres_unit(unit) {
            format!(
                "{unit} keeps its data in {} on each host's local disks. Before `palisade start`, run `palisade replica setup {name}` on the host \
                 that has the data. Another host will then keep a replica",
                folder.display()
            )
        } else {
            format!(
                "{unit} keeps its data in {} on each host's local disks. If workload `{name}` moves to another host, its data stays behind. To avoid that, put the data on shared storage before `palisade start`: /usr/share/doc/palisade/manual/reference/workloads.md#where-the-data-lives",
                folder.display()
            )
        });
    }
    warnings
}

/// Returns the key at `path` if this host already has one, so that running `init` again keeps the keys.
/// Otherwise generates a new key in memory.
fn read_or_generate_key(path: &str) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    match fs::read(path) {
        Ok(key) => Ok(Zeroizing::new(key)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let key = keys::generate_key().map_err(|error| CommandError::failed(error.to_string()))?;
            Ok(Zeroizing::new(key.as_bytes().to_vec()))
        }
        Err(error) => Err(CommandError::failed(format!("{path}: {error}"))),
    }
}

/// Builds a workload that may run on all hosts. The most preferred host is one that runs the unit now,
/// followed by the other hosts of its site.
fn draft_workload(
    name: &str,
    unit: &str,
    hosts: &[(&str, &HostFacts)],
    sites: &[Option<String>],
) -> DraftWorkload {
    let runs_unit = |facts: &HostFacts| facts.running_units.iter().any(|running_unit| running_unit == unit);
    let mut hosts: Vec<_> = hosts.iter().zip(sites).collect();
    hosts.sort_by_key(|((_, facts), _)| !runs_unit(facts));
    let preferred_site = hosts.first().map(|(_, site)| *site);
    hosts.sort_by_key(|(_, site)| Some(*site) != preferred_site);
    let hosts = hosts.iter().map(|((host, _), _)| (*host).to_owned()).collect();
    DraftWorkload { name: name.to_owned(), unit: unit.to_owned(), hosts }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_with_local_data_get_a_warning() {
        let workloads = [("db", "mariadb.service"), ("web", "nginx.service"), ("pg", "postgresql.service")]
            .map(|(name, unit)| (name.to_owned(), unit.to_owned()));
        let host_with_data = HostFacts {
            units_with_local_data: vec![
                (workloads[0].1.clone(), "/var/lib/mysql".into()),
                (workloads[2].1.clone(), "/var/lib/postgresql".into()),
            ],
            ..HostFacts::default()
        };
        let warnings = local_data_warnings(&workloads, &[HostFacts::default(), host_with_data.clone()]);
        assert!(
            warnings.len() == 2
                && warnings[0].contains("/var/lib/mysql")
                && warnings[0].contains("shared storage"),
            "{warnings:?}"
        );
        assert!(warnings[1].contains("`palisade replica setup pg`"), "{warnings:?}");
        assert_eq!(local_data_warnings(&workloads, &[host_with_data]), [""; 0]);
    }

    #[test]
    fn a_workload_prefers_the_host_where_it_runs() {
        let idle = HostFacts::default();
        let busy = HostFacts { running_units: vec!["db.service".to_owned()], ..HostFacts::default() };
        let hosts = [("a", &idle), ("b", &busy), ("c", &idle)];
        let sites = ["north", "south", "south"].map(|site| Some(site.to_owned()));
        assert_eq!(draft_workload("db", "db.service", &hosts, &sites).hosts, ["b", "c", "a"]);
        assert_eq!(draft_workload("db", "db.service", &hosts, &[None, None, None]).hosts, ["b", "a", "c"]);
        assert_eq!(draft_workload("web", "web.service", &hosts, &sites).hosts, ["a", "b", "c"]);
    }
}
