//! Checks the arguments of `palisade init` before the command logs in anywhere, asks a question or installs a package.
//!
//! The rules are those of `cluster.toml`: the arguments go into a draft whose machines and addresses are placeholders.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs as _};

use palisade_config::Cluster;

use super::{Options, broker, sites};
use crate::bmc_login;
use crate::command::CommandError;
use crate::config_files::CONFIG_PATH;
use crate::draft::{DraftCluster, DraftHost, DraftWorkload};
use crate::hosts::{TargetHost, combine_errors, ssh_host_name};
use crate::this_host::DEFAULT_AGENT_PORT;

/// `typed` has each host as the operator has written it.
pub(super) fn check(options: &Options, hosts: &[TargetHost], typed: &[&str]) -> Result<(), CommandError> {
    // A host that is typed as an address reports its name later, so options that name it can be checked only then.
    let is_address = |host: &TargetHost| host.name.parse::<IpAddr>().is_ok();
    let has_all_names = !hosts.iter().any(is_address);
    let mut names = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        if hosts.iter().take(index).any(|earlier| earlier.name.eq_ignore_ascii_case(&host.name)) {
            return Err(CommandError::usage(format!(
                "the host {} is listed twice. List each host once",
                host.name
            )));
        }
        names.push(if is_address(host) { format!("unnamed-{index}") } else { host.name.clone() });
    }
    let spellings: Vec<[&str; 2]> =
        names.iter().zip(typed).map(|(name, typed)| [name.as_str(), typed]).collect();
    let sites = match sites::assign_sites(&options.site, &spellings) {
        Ok(sites) => sites,
        Err(wrong) if has_all_names => return Err(CommandError::usage(combine_errors(&wrong).message)),
        Err(_) => vec![None; hosts.len()],
    };
    let mut known = names.clone();
    if !has_all_names {
        known.extend(options.bmc.iter().map(|given| given.host.clone()));
    }
    let wrong = bmc_login::check_host_names(&options.bmc, &known);
    if !wrong.is_empty() {
        return Err(combine_errors(&wrong));
    }
    Cluster::parse(&draft(options, &names, sites).to_toml(), CONFIG_PATH)
        .map_err(|error| CommandError::usage(format!("{}\n  fix: {}", error.message(), error.help())))?;
    if let Some(witness) = &options.witness
        && (ssh_host_name(witness).as_str(), 0).to_socket_addrs().is_err()
    {
        return Err(CommandError::failed(format!(
            "witness {witness}: the host name of the witness's machine cannot be resolved. Check DNS or /etc/hosts"
        )));
    }
    Ok(())
}

fn draft(options: &Options, names: &[String], sites: Vec<Option<String>>) -> DraftCluster {
    let has_sites = sites.iter().all(Option::is_some);
    let host = |(number, (name, site)): (u8, (&String, Option<String>))| DraftHost {
        name: name.clone(),
        site,
        machine_uuid: format!("{number:08x}-0000-0000-0000-000000000001"),
        links: vec![(Ipv4Addr::new(192, 0, 2, number), DEFAULT_AGENT_PORT).into()],
        bmc: None,
    };
    let workload = |(name, unit): &(String, String)| DraftWorkload {
        name: name.clone(),
        unit: unit.clone(),
        hosts: names.to_vec(),
    };
    let user = options.broker_user.as_deref();
    DraftCluster {
        name: options.name.clone(),
        hosts: (1..=u8::MAX).zip(names.iter().zip(sites)).map(host).collect(),
        workloads: options.workload.iter().map(workload).collect(),
        broker_lines: options
            .witness
            .as_ref()
            .map(|_| broker::config_lines("mqtt://192.0.2.254:1883", false, user)),
        preferred_site: options.site.first().filter(|_| has_sites).map(|site| site.name.clone()),
        bmcs_only_from_own_site: options.power_from_site && has_sites,
        ..DraftCluster::default()
    }
}
