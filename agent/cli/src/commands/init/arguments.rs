//! Checks the arguments of `palisade init` before the command logs in anywhere, asks a question or installs a
//! package.
//!
//! To avoid duplicating the validation rules of `cluster.toml`, the arguments are put into a draft
//! configuration with placeholder machine UUIDs and addresses, and that draft is parsed.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs as _};

use palisade_config::Cluster;

use super::{Options, broker, sites};
use crate::bmc_login;
use crate::command::CommandError;
use crate::config_files::CONFIG_PATH;
use crate::draft::{DraftCluster, DraftHost, DraftWorkload};
use crate::hosts::{TargetHost, combine_errors, ssh_host_name};
use crate::this_host::DEFAULT_AGENT_PORT;

/// Fails on an invalid argument. `host_arguments` has each of the `hosts` as the operator typed it.
pub(super) fn check(
    options: &Options,
    hosts: &[TargetHost],
    host_arguments: &[&str],
) -> Result<(), CommandError> {
    // The name of a host that was given by its IP address is unknown until we log in. In that case, the host
    // names in `--site` and `--bmc` can only be checked later.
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
        names.iter().zip(host_arguments).map(|(name, argument)| [name.as_str(), argument]).collect();
    let sites = match sites::assign_sites(&options.site, &spellings) {
        Ok(sites) => sites,
        Err(errors) if has_all_names => return Err(CommandError::usage(combine_errors(&errors).message)),
        Err(_) => vec![None; hosts.len()],
    };

    let mut accepted_names = names.clone();
    if !has_all_names {
        accepted_names.extend(options.bmc.iter().map(|bmc| bmc.host.clone()));
    }
    let errors = bmc_login::check_host_names(&options.bmc, &accepted_names);
    if !errors.is_empty() {
        return Err(combine_errors(&errors));
    }

    Cluster::parse(&placeholder_draft(options, &names, sites).to_toml(), CONFIG_PATH)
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

fn placeholder_draft(options: &Options, names: &[String], sites: Vec<Option<String>>) -> DraftCluster {
    let has_sites = sites.iter().all(Option::is_some);
    let draft_host = |(number, (name, site)): (u8, (&String, Option<String>))| DraftHost {
        name: name.clone(),
        site,
        machine_uuid: format!("{number:08x}-0000-0000-0000-000000000001"),
        links: vec![(Ipv4Addr::new(192, 0, 2, number), DEFAULT_AGENT_PORT).into()],
        bmc: None,
    };
    let draft_workload = |(name, unit): &(String, String)| DraftWorkload {
        name: name.clone(),
        unit: unit.clone(),
        hosts: names.to_vec(),
    };
    let user = options.broker_user.as_deref();
    DraftCluster {
        name: options.name.clone(),
        hosts: (1..=u8::MAX).zip(names.iter().zip(sites)).map(draft_host).collect(),
        workloads: options.workload.iter().map(draft_workload).collect(),
        broker_lines: options
            .witness
            .as_ref()
            .map(|_| broker::config_lines("mqtt://192.0.2.254:1883", false, user)),
        preferred_site: if has_sites { options.site.first().map(|site| site.name.clone()) } else { None },
        bmcs_only_from_own_site: options.power_from_site && has_sites,
        ..DraftCluster::default()
    }
}
