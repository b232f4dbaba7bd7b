//! `palisade init`: from the names of the hosts to a configuration that every host has and has checked. Starts nothing.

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

const KEY: &str = "/etc/palisade/cluster.key";
const WITNESS_KEY: &str = "/etc/palisade/witness.key";

/// Set up a cluster: write its configuration, make its keys, and copy both to every host. Starts nothing.
///
/// Run this command with sudo, or as root, on one of the hosts. It logs in to the other machines with ssh: as root if root has a key, and
/// otherwise as you. It installs the packages that they lack, and names the ports that their firewalls block.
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
    /// All hosts of the cluster, including this one, by the names that ssh uses.
    #[arg(required = true, value_name = "HOST", value_delimiter = ',')]
    hosts: Vec<String>,
    /// A workload's name and its systemd unit, such as db=db.service. The cluster runs the unit on one host at a time. May be repeated.
    #[arg(long, value_name = "NAME=UNIT", value_parser = named_unit)]
    workload: Vec<(String, String)>,
    /// The witness host, by the name that ssh uses. The witness decides which half continues if the hosts can no longer reach each
    /// other. It gets an MQTT broker, and the package palisade-witness from this host's repository or from the current directory.
    #[arg(long, value_name = "HOST")]
    witness: Option<String>,
    /// The user name with which the hosts log in to the witness's MQTT broker, if the broker requires a login. You are asked for the
    /// password.
    ///
    /// The default is the user name in the witness's own configuration, or `palisade`. Without a terminal, the password is the first line of
    /// standard input.
    #[arg(long, value_name = "USER", requires = "witness")]
    broker_user: Option<String>,
    /// The login to a host's BMC, such as a=admin@10.0.0.101. You are asked for the password. May be repeated.
    ///
    /// For a BMC without IPMI over LAN, write https:// before the address: a=admin@https://10.0.0.101 uses Redfish. Without this option, the
    /// host makes an account in its own BMC. Without a terminal, the passwords are read from standard input, one per line, in the order of
    /// the hosts.
    #[arg(long, value_name = "HOST=USER@ADDRESS")]
    bmc: Vec<BmcOption>,
    /// The hosts have no BMCs. They fail over by their watchdogs, after `palisade watchdog setup`, or by other fence devices.
    #[arg(long, conflicts_with = "bmc")]
    no_bmc: bool,
    /// Take the fence devices, their passwords and the workloads from the Pacemaker on these hosts. It runs on until `palisade start`.
    #[arg(long, conflicts_with_all = ["workload", "no_bmc"])]
    from_pacemaker: bool,
    /// One of two sites and its hosts, such as north=a,b. The site that is named first goes on if only the link between the sites breaks.
    #[arg(long, value_name = "SITE=HOST,...", requires = "witness")]
    site: Vec<SiteOption>,
    /// The BMCs can be reached only from their own site. `palisade start` then checks those of the other site.
    #[arg(long, requires = "site")]
    power_from_site: bool,
    /// The hosts share two networks, and stay connected when any one switch fails. Two VLANs of one switch are not independent.
    ///
    /// A failover by the watchdog is then a minute faster, but an outage of all links kills the workloads after 3 s. Without this option,
    /// you are asked. With --yes or without a terminal, the links do not count as independent.
    #[arg(long)]
    independent_links: bool,
    /// Install the packages and the broker, and use every shared network, without asking. Firewalls and root's ssh keys stay as they are.
    #[arg(long)]
    yes: bool,
}

/// `NAME=UNIT`.
fn named_unit(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').filter(|(name, unit)| !name.is_empty() && !unit.is_empty());
    let (name, unit) = parts.ok_or_else(|| "write NAME=UNIT, such as db=db.service".to_owned())?;
    Ok((name.to_owned(), unit.to_owned()))
}

pub(crate) fn run(options: &Options) -> CommandResult {
    // `a, b` has an empty name between the comma and the space.
    let typed = options.hosts.iter().filter(|typed| !typed.is_empty());
    let hosts = typed.clone().map(|typed| parse_host(typed)).collect::<Result<Vec<_>, _>>()?;
    if hosts.iter().all(|host| host.ssh_destination.is_some()) {
        let own = this_host::host_name()?;
        return Err(CommandError::usage(format!(
            "this host, {own}, is missing in the list of hosts: {}. Run `palisade init NAME HOST...` with the cluster's name first, then all hosts",
            options.hosts.join(", ")
        )));
    }
    arguments::check(options, &hosts, &typed.clone().map(String::as_str).collect::<Vec<_>>())?;
    let hosts = HostConnections::connect_allowing_absent(
        hosts,
        ConnectionPurpose::HostSetup { yes: options.yes },
        |_| false,
    )?;
    let mut seen = gather(&hosts, options.workload.iter().map(|(_, unit)| unit.as_str()))?;
    let names: Vec<String> =
        hosts.all().iter().zip(&seen).map(|(host, seen)| configured_name(host, seen)).collect();
    let import = if options.from_pacemaker { Some(PacemakerImport::read(&names, &mut seen)?) } else { None };
    let known: Vec<(&str, &HostFacts)> = names.iter().map(String::as_str).zip(&seen).collect();
    let own = hosts.all().iter().zip(&seen).find(|(host, _)| host.ssh_destination.is_none());
    let own = own.and_then(|(_, seen)| seen.configuration.as_deref());
    let mut obstacles = draft::obstacles(&known, own);
    obstacles.extend(known.iter().flat_map(|(name, seen)| {
        let missing = seen.missing_units.iter();
        missing.map(move |unit| {
            format!(
                "{name}: the systemd unit {unit} does not exist on {name}. Install the unit on every host"
            )
        })
    }));
    obstacles.extend(bmc_login::check_host_names(&options.bmc, &names));
    let spellings: Vec<[&str; 2]> =
        names.iter().zip(typed).map(|(name, typed)| [name.as_str(), typed]).collect();
    let sites = sites::assign_sites(&options.site, &spellings)
        .map_err(|wrong| CommandError::usage(combine_errors(&wrong).message))?;
    let mut links = draft::addresses_in_shared_networks(&seen.iter().collect::<Vec<_>>());
    if links.is_empty() && !options.site.is_empty() {
        links = sites::routed_links(hosts.all(), &seen, &sites);
    }
    if links.is_empty() && obstacles.is_empty() {
        obstacles.push(
            "the hosts have no network in common. Run `palisade describe` on each host, put its output into one cluster.toml, then run `palisade push`"
                .to_owned(),
        );
    }
    if options.independent_links && !has_second_links(&links) && obstacles.is_empty() {
        obstacles.push("--independent-links needs two networks that all hosts share, but they have only one. Leave the option out".to_owned());
    }
    if !obstacles.is_empty() {
        return Err(combine_errors(&obstacles));
    }
    root_keys::offer_root_logins(&hosts, &seen, options.yes)?;
    offer_links(&names, &mut links, options.yes)?;
    let independent_links = has_second_links(&links) && confirm_independent_links(options)?;
    let user = options.broker_user.as_deref();
    let board = options
        .witness
        .as_deref()
        .map(|at| witness::prepare(&hosts, at, &options.name, user, options.yes))
        .transpose()?;

    let mut made: Vec<GeneratedFile> = vec![(KEY.into(), file_bundle::SECRET_MODE, key(KEY)?)];
    if let Some(board) = &board {
        let key = key(WITNESS_KEY)?;
        if let Some(obstacle) = board.name_conflict(&key) {
            return Err(CommandError::failed(obstacle));
        }
        made.push((WITNESS_KEY.into(), file_bundle::SECRET_MODE, key));
    }
    let mut draft = DraftCluster {
        name: options.name.clone(),
        hosts: Vec::new(),
        workloads: options.workload.iter().map(|(name, unit)| workload(name, unit, &known, &sites)).collect(),
        broker_lines: board.as_ref().map(|board| board.broker.config_lines()),
        extra_devices: import.as_ref().map(PacemakerImport::devices).unwrap_or_default(),
        preferred_site: options.site.first().map(|site| site.name.clone()),
        bmcs_only_from_own_site: options.power_from_site,
        independent_links,
    };
    for (((name, seen), links), site) in known.iter().zip(links).zip(sites) {
        let links = links.into_iter().map(|link| (link, this_host::DEFAULT_AGENT_PORT).into()).collect();
        let host = DraftHost {
            name: (*name).to_owned(),
            site,
            machine_uuid: seen.machine_uuid.clone(),
            links,
            bmc: None,
        };
        draft.hosts.push(host);
    }
    // The names and addresses that the hosts have reported are checked before the command asks for a password.
    let sound = |draft: &DraftCluster| {
        Cluster::parse(&draft.to_toml(), CONFIG_PATH).map_err(|error| CommandError::usage(error.to_string()))
    };
    sound(&DraftCluster { extra_devices: Vec::new(), ..draft.clone() })?;
    for ((host, seen), drafted) in hosts.all().iter().zip(&seen).zip(&draft.hosts) {
        if !seen.is_agent_running && names.len() > 1 {
            ports::check_links(&hosts, host, &drafted.links, options.yes)?;
        }
    }
    if let Some(board) = &board {
        made.extend(board.broker.files(&board.broker_password)?);
    }
    let mut given = options.bmc.clone();
    if let Some(import) = &import {
        import.add_bmcs(&mut given)?;
        made.extend(import.secrets());
    }
    if !options.no_bmc {
        let logins = bmc_login::log_in(&hosts, &given, &known, &draft)?;
        for (host, login) in draft.hosts.iter_mut().zip(logins) {
            made.extend(host.set_bmc_login(login));
        }
    }

    let text = draft.to_toml();
    let cluster = sound(&draft)?;
    let in_use =
        known.iter().filter(|(_, seen)| seen.is_agent_running && seen.configuration.as_ref() != Some(&text));
    let in_use: Vec<String> = in_use.map(|(name, _)| draft::agent_running_message(name)).collect();
    if !in_use.is_empty() {
        return Err(combine_errors(&in_use));
    }
    // No agent runs yet, so there is nothing to lose.
    distribute(&hosts, &bundle_files(&made, text.as_bytes()), None, &[], &|_| Ok(()))?;
    if let Some(board) = &board {
        board.set_up(&hosts, &cluster)?;
    }
    for warning in cluster.warnings().into_iter().chain(own_data(&options.workload, &seen)) {
        print(&format!("warning: {warning}\n"));
    }
    print(&format!("{CONFIG_PATH}, the keys and the passwords were copied to {}.\n", names.join(", ")));
    match &import {
        Some(import) => import.save_workloads()?,
        None => print(&(next_steps(&cluster, &seen) + &offer_guests(&hosts))),
    }
    Ok(ExitCode::SUCCESS)
}

/// Lets the operator decline each shared network after the first one. `links` has the addresses of each host.
fn offer_links(names: &[String], links: &mut [Vec<Ipv4Addr>], yes: bool) -> Result<(), CommandError> {
    for network in (1..links.iter().map(Vec::len).min().unwrap_or(0)).rev() {
        let addresses = names
            .iter()
            .zip(&*links)
            .filter_map(|(name, links)| Some(format!("{name} {}", links.get(network)?)));
        print(&format!(
            "The hosts share another network: {}. It can be a further link between them.\n",
            addresses.collect::<Vec<_>>().join(", ")
        ));
        if !yes && terminal::is_interactive() && !terminal::ask_for_yes("Type yes to use it: ")? {
            for links in links.iter_mut() {
                links.remove(network);
            }
        }
    }
    Ok(())
}

fn has_second_links(links: &[Vec<Ipv4Addr>]) -> bool {
    links.iter().all(|addresses| addresses.len() > 1)
}

/// Whether the operator says that no switch carries all links. The hosts cannot find that out, because two VLANs look like two networks.
fn confirm_independent_links(options: &Options) -> Result<bool, CommandError> {
    if options.independent_links {
        return Ok(true);
    }
    if options.yes || !terminal::is_interactive() {
        return Ok(false);
    }
    print(
        "Do the hosts stay connected when any one switch fails? With two VLANs of one switch, they do not.\n\
         If they do, a failover by the watchdog can be a minute faster, but an outage of all links then kills the workloads after 3 s.\n",
    );
    terminal::ask_for_yes("Type yes if they do, or press Enter: ")
}

fn next_steps(cluster: &Cluster, seen: &[HostFacts]) -> String {
    let cord = "If a host loses its power together with its BMC, as by a pulled cord, its workloads";
    if cluster.devices.is_empty() {
        "Without a fence device, a failover waits until the lost host's watchdog has reset it, and no host can be switched off or on.\n\
         Run `palisade watchdog setup`, then `palisade start`\n".to_owned()
    } else if seen.iter().all(|host| host.watchdog.is_some()) {
        format!(
            "Run `palisade start` next\n{cord} recover by themselves only after `palisade watchdog setup`\n"
        )
    } else {
        format!(
            "Run `palisade start` next\nNot every host has a hardware watchdog. {cord} wait for `palisade confirm`. `palisade check hardware` shows what a host lacks\n"
        )
    }
}

/// How to protect the virtual machines that run on the hosts. Only a running cluster takes them over without a restart.
fn offer_guests(hosts: &HostConnections) -> String {
    let found =
        hosts.all().iter().filter_map(|host| hosts.ask(host, &remote_tasks::survey_guests()).ok()).flatten();
    let names: Vec<String> = found.filter(|guest| guest.is_active).map(|guest| guest.name).collect();
    match names.as_slice() {
        [] => String::new(),
        names => format!(
            "These guests run on the hosts: {}. To protect them without a restart, then run `palisade guest add --all`\n",
            names.join(", ")
        ),
    }
}

/// The services that would have other data after a move.
fn own_data(workloads: &[(String, String)], hosts: &[HostFacts]) -> Vec<String> {
    let told = |(name, unit): &(String, String)| {
        let (_, folder) =
            hosts.iter().flat_map(|host| &host.units_with_local_data).find(|(other, _)| other == unit)?;
        if is_postgres_unit(unit) {
            return Some(format!(
                "{unit} keeps its data in {} on the disks of each host. Before `palisade start`, run `palisade replica setup {name}` on the host \
                 that has the data. Then another host keeps a replica of it",
                folder.display()
            ));
        }
        Some(format!(
            "{unit} keeps its data in {} on the disks of each host. When workload `{name}` moves to another host, it has the data of that host. To \
             let the data move too, put them on shared storage before `palisade start`: /usr/share/doc/palisade/manual/reference/workloads.md#where-the-data-lives",
            folder.display()
        ))
    };
    if hosts.len() > 1 { workloads.iter().filter_map(told).collect() } else { Vec::new() }
}

/// An existing key of this host, or a new one.
fn key(path: &str) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    match fs::read(path) {
        Ok(key) => Ok(Zeroizing::new(key)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let key = keys::generate_key().map_err(|error| CommandError::failed(error.to_string()))?;
            Ok(Zeroizing::new(key.as_bytes().to_vec()))
        }
        Err(error) => Err(CommandError::failed(format!("{path}: {error}"))),
    }
}

/// A workload may run on all hosts. It stays where it runs now, if it can, or else at that site.
fn workload(name: &str, unit: &str, hosts: &[(&str, &HostFacts)], sites: &[Option<String>]) -> DraftWorkload {
    let runs = |seen: &HostFacts| seen.running_units.iter().any(|running| running == unit);
    let mut hosts: Vec<_> = hosts.iter().zip(sites).collect();
    hosts.sort_by_key(|((_, seen), _)| !runs(seen));
    let home = hosts.first().map(|(_, site)| *site);
    hosts.sort_by_key(|(_, site)| Some(*site) != home);
    let hosts = hosts.iter().map(|((host, _), _)| (*host).to_owned()).collect();
    DraftWorkload { name: name.to_owned(), unit: unit.to_owned(), hosts }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_that_stay_behind_are_told_before_the_start() {
        let workloads = [("db", "mariadb.service"), ("web", "nginx.service"), ("pg", "postgresql.service")]
            .map(|(name, unit)| (name.to_owned(), unit.to_owned()));
        let has = HostFacts {
            units_with_local_data: vec![
                (workloads[0].1.clone(), "/var/lib/mysql".into()),
                (workloads[2].1.clone(), "/var/lib/postgresql".into()),
            ],
            ..HostFacts::default()
        };
        let told = own_data(&workloads, &[HostFacts::default(), has.clone()]);
        assert!(
            told.len() == 2 && told[0].contains("/var/lib/mysql") && told[0].contains("shared storage"),
            "{told:?}"
        );
        assert!(told[1].contains("`palisade replica setup pg`"), "{told:?}");
        assert_eq!(own_data(&workloads, &[has]), [""; 0]);
    }

    #[test]
    fn a_workload_prefers_the_host_where_it_runs() {
        let (idle, busy) = (
            HostFacts::default(),
            HostFacts { running_units: vec!["db.service".to_owned()], ..HostFacts::default() },
        );
        let hosts = [("a", &idle), ("b", &busy), ("c", &idle)];
        let sites = ["north", "south", "south"].map(|site| Some(site.to_owned()));
        assert_eq!(workload("db", "db.service", &hosts, &sites).hosts, ["b", "c", "a"]);
        assert_eq!(workload("db", "db.service", &hosts, &[None, None, None]).hosts, ["b", "a", "c"]);
        assert_eq!(workload("web", "web.service", &hosts, &sites).hosts, ["a", "b", "c"]);
    }
}
