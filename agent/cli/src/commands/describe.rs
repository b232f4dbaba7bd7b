//! `palisade describe`: prints the `[[host]]` and `[[device]]` tables for this host, ready to paste into
//! cluster.toml.
//!
//! The values come from the machine itself and from its BMC (the management controller that switches its
//! power). The command changes nothing, unless `--make-login` asks it to create an account in the BMC.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use palisade_agent::health::bmc::{self, BmcLanConfig};
use palisade_agent::identity;
use palisade_client::order::is_valid_name;
use palisade_config::{IpmiIdentity, quote_toml};
use palisade_ladder::DeviceError;

use crate::command::{CommandError, CommandResult, print};
use crate::staged_files::replace_secret;
use crate::this_host::{
    BMC_PORT, DEFAULT_AGENT_PORT, addresses_with_networks, host_name, source_address_for,
};
use crate::{bmc_login, draft};

/// Print this host's settings, to paste into cluster.toml.
///
/// The output has its `[[host]]` and `[[device]]` tables.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Addresses of other hosts. If given, `links` lists only the local addresses that are used to reach
    /// them.
    peers: Vec<IpAddr>,
    /// The host's id, which must be unique in the cluster.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=31))]
    id: u8,
    /// The host's name in the configuration. By default, the host name of this machine.
    #[arg(long)]
    name: Option<String>,
    /// Also create and test the account `palisade` in this host's BMC, and save its password in
    /// /etc/palisade/bmc-NAME.pass.
    #[arg(long)]
    make_login: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let name = match &options.name {
        Some(name) => name.clone(),
        None => host_name()?,
    };
    let machine_uuid = identity::machine_uuid().map_err(|error| CommandError::failed(error.to_string()))?;
    let links = link_addresses(&options.peers)?;
    let mut lan = bmc::read_lan_config();
    let mut bmc_identity = match bmc::read_guid() {
        Some(guid) => Some(IpmiIdentity::Guid(guid)),
        None => palisade_agent::fences::read_local_bmc_mac().map(IpmiIdentity::Mac),
    };
    let login_comment = if options.make_login {
        create_bmc_account(&name, &machine_uuid, &mut bmc_identity, lan.as_mut())?
    } else {
        String::new()
    };
    print(&format_tables(options.id, &name, &machine_uuid, &links, bmc_identity.as_ref(), lan.as_ref()));
    print(&login_comment);
    Ok(ExitCode::SUCCESS)
}

/// Creates the BMC account that [`format_tables`] refers to, saves its password, and tests it over the
/// network. Returns a TOML comment with the result.
///
/// A BMC may report a different identity or other cipher suites over the network than it does to its own
/// host. Other hosts use the network, so a successful login overwrites `bmc_identity` and the suites in
/// `lan`.
fn create_bmc_account(
    name: &str,
    machine_uuid: &str,
    bmc_identity: &mut Option<IpmiIdentity>,
    lan: Option<&mut BmcLanConfig>,
) -> Result<String, CommandError> {
    if !is_valid_name(name) {
        return Err(CommandError::usage(format!(
            "`{name}` is not a valid host name. Choose another name with --name NAME"
        )));
    }
    let password = bmc::make_account()?;
    let password_file = PathBuf::from(draft::password_file(name));
    replace_secret(&password_file, password.as_bytes())?;
    let Some(lan) = lan else { return Ok(String::new()) };
    let login = bmc_login::try_login(name, machine_uuid, lan, bmc_identity.clone(), password.as_bytes());
    let login = login.map(|(identity, suite)| {
        *bmc_identity = Some(identity);
        lan.cipher_suites = vec![suite];
    });
    describe_login_test(&password_file, login)
}

/// Returns a TOML comment about the test login, or an error if the BMC was reached and the login failed.
fn describe_login_test(
    password_file: &Path,
    login: Result<(), (DeviceError, String)>,
) -> Result<String, CommandError> {
    let outcome = match login {
        Ok(()) => {
            "The new BMC account was tested over the network and works. The address and the GUID belong to this host's BMC."
        }
        // Many BMCs share a network port with their host, and are then reachable from every machine except
        // their own host.
        Err((DeviceError::NoAnswer { .. } | DeviceError::Unreachable { .. }, _)) => {
            "The new BMC account was not tested, because this host cannot reach its own BMC over the network. Run `palisade check fences` on another host."
        }
        Err((_, reason)) => {
            return Err(CommandError::failed(format!(
                "the new BMC account does not work over the network: {reason}"
            )));
        }
    };
    let password_file = password_file.display();
    Ok(format!(
        "# {outcome}\n# Copy the password file to every other host: scp -p {password_file} root@HOST:/etc/palisade/\n"
    ))
}

/// Returns the local addresses from which the `peers` are reached. Without peers, returns all local addresses
/// that other machines could reach.
fn link_addresses(peers: &[IpAddr]) -> Result<Vec<IpAddr>, CommandError> {
    let mut addresses = Vec::new();
    for peer in peers {
        let source = source_address_for(*peer);
        addresses.push(
            source.map_err(|error| CommandError::failed(format!("{peer} cannot be reached: {error}")))?,
        );
    }
    if peers.is_empty() {
        addresses.extend(addresses_with_networks()?.into_iter().map(|(address, _)| IpAddr::from(address)));
    }
    Ok(addresses)
}

fn format_tables(
    id: u8,
    name: &str,
    machine_uuid: &str,
    links: &[IpAddr],
    bmc_identity: Option<&IpmiIdentity>,
    lan: Option<&BmcLanConfig>,
) -> String {
    // Several peers may be reached from the same address. Remove the duplicates, and keep the order.
    let mut seen = BTreeSet::new();
    let links = links.iter().filter(|link| seen.insert(**link));
    let links: Vec<String> =
        links.map(|link| format!("\"{}\"", SocketAddr::new(*link, DEFAULT_AGENT_PORT))).collect();
    // The name is quoted, so that special characters in it cannot break the TOML. `palisade check config`
    // validates the name later.
    let mut text = format!(
        "[[host]]\nid = {id}                               # a different number for each host. Never change it\nname = {}\n\
         machine = \"{machine_uuid}\"\nlinks = [{}]\n",
        quote_toml(name),
        links.join(", ")
    );
    let Some(lan) = lan else {
        text.push_str(
            "\n# No BMC with an IPv4 address was found. If /dev/ipmi0 is missing, run `modprobe -a ipmi_si ipmi_devintf` and try again.\n\
             # For the settings of a [[device]], see `man 5 palisade.toml`.\n",
        );
        return text;
    };
    let _ = write!(
        text,
        "\n[[device]]\nname = {}\nkind = \"ipmi\"\nfences = {}\naddress = \"{}:{BMC_PORT}\"\n\
         user = \"palisade\"                    # a BMC account with operator privilege\n\
         password = {{ file = {} }}\n",
        quote_toml(&format!("bmc-{name}")),
        quote_toml(name),
        lan.address,
        quote_toml(&draft::password_file(name))
    );
    match bmc_identity {
        Some(identity) => drop(writeln!(text, "{}", identity.to_toml())),
        None => text.push_str(
            "guid = \"0000000000000000000000000000000a\"   # an example: `palisade check fences` prints the right one\n",
        ),
    }
    if bmc_login::best_cipher_suite(&lan.cipher_suites) == 3 {
        text.push_str("cipher_suite = 3                     # the BMC offers no suite with SHA-256\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use palisade_config::Cluster;
    use palisade_ladder::DeviceIdentity;

    use super::*;

    /// The printed tables can be copied into `cluster.toml` without a change.
    #[test]
    fn the_printed_tables_form_a_valid_configuration() {
        let links = ["10.0.0.1", "fd00::1", "10.0.0.1"].map(|link| link.parse().unwrap());
        let guid = "a123456789abcdefa123456789abcde1";
        let machine = "4c4c4544-0051-3510-8052-b4c04f4d3130";
        let lan = |suites: &[u8]| BmcLanConfig {
            channel: 1,
            address: Ipv4Addr::new(10, 0, 0, 11),
            cipher_suites: suites.to_vec(),
        };
        for (guid, lan, suite, devices) in [
            (Some(IpmiIdentity::Guid(DeviceIdentity(guid.to_owned()))), Some(lan(&[3, 17])), 17, 1),
            (Some(IpmiIdentity::Mac(DeviceIdentity("3cecef123456".to_owned()))), Some(lan(&[17])), 17, 1),
            (None, Some(lan(&[3])), 3, 1),
            (None, None, 0, 0),
        ] {
            let text = format_tables(2, "a", machine, &links, guid.as_ref(), lan.as_ref());
            let config = format!("[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{text}");
            let cluster = Cluster::parse(&config, "x").unwrap_or_else(|error| panic!("{error}"));
            assert_eq!((cluster.hosts.len(), cluster.devices.len()), (1, devices));
            assert_eq!(cluster.hosts[0].link_addresses.len(), 2);
            if let Some(device) = cluster.devices.first() {
                assert_eq!(device.kind.address().unwrap().to_string(), "10.0.0.11:623");
                assert_eq!(text.contains("cipher_suite = 3"), suite == 3);
            }
        }
    }

    /// The other hosts cannot fence this host until they have the new password.
    #[test]
    fn the_operator_is_reminded_to_copy_a_new_password() {
        for login in [Ok(()), Err((DeviceError::NoAnswer { waited_ms: 1 }, String::new()))] {
            let comment = describe_login_test(Path::new("/etc/palisade/bmc-a.pass"), login).unwrap();
            assert!(
                comment.ends_with("scp -p /etc/palisade/bmc-a.pass root@HOST:/etc/palisade/\n")
                    && comment.lines().all(|line| line.starts_with("# ")),
                "{comment}"
            );
        }
    }

    #[test]
    fn a_host_name_cannot_inject_toml() {
        let text = format_tables(0, "a\"\nid = 9 #", "x", &[], None, None);
        assert!(text.contains("\nname = \"a\\\"\\nid = 9 #\"\n"), "{text}");
    }

    #[test]
    fn links_are_the_addresses_that_reach_the_peers() {
        let loopback: IpAddr = "127.0.0.1".parse().unwrap();
        assert_eq!(link_addresses(&[loopback]).unwrap(), [loopback]);
        assert!(link_addresses(&[]).unwrap().iter().all(|link| !link.is_loopback()));
    }
}
