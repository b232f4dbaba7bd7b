//! Parses and checks the option `--bmc`, with which an operator gives the account and the address of a host's
//! BMC (management controller).

use std::net::{IpAddr, SocketAddr};

use super::{Password, REDFISH_PORT};
use crate::pacemaker::import::BmcLogin;
use crate::this_host::BMC_PORT;

/// A value of `--bmc`: `HOST=USER`, `HOST=USER@ADDRESS`, or `HOST=USER@https://ADDRESS` for Redfish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BmcOption {
    pub(crate) host: String,
    pub(super) user: String,
    pub(super) endpoint: BmcEndpoint,
    pub(super) password: Option<KnownPassword>,
}

/// An imported password, for which there is no need to prompt. `Debug` hides the value.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct KnownPassword(pub(super) Password);

impl std::fmt::Debug for KnownPassword {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("..")
    }
}

impl BmcOption {
    /// Converts a login that was imported from a Pacemaker configuration.
    pub(crate) fn from_import(host: &str, bmc: &BmcLogin, address: SocketAddr) -> Self {
        let endpoint =
            if bmc.is_redfish { BmcEndpoint::Redfish(address) } else { BmcEndpoint::Ipmi(address) };
        Self {
            host: host.to_owned(),
            user: bmc.user.clone(),
            endpoint,
            password: bmc.password.clone().map(KnownPassword),
        }
    }
}

/// The protocol and address of a BMC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BmcEndpoint {
    /// The option gives no address. IPMI is used, at the address that the host reads from its own BMC.
    Told,
    Ipmi(SocketAddr),
    Redfish(SocketAddr),
}

impl BmcEndpoint {
    fn parse(text: &str) -> Option<Self> {
        let (text, port) = match text.strip_prefix("https://") {
            Some(text) => (text.strip_suffix('/').unwrap_or(text), REDFISH_PORT),
            None => (text, BMC_PORT),
        };
        let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
        let address = text.parse::<SocketAddr>().ok();
        let address = address.or_else(|| Some(SocketAddr::new(bare.parse::<IpAddr>().ok()?, port)))?;
        Some(if port == REDFISH_PORT { Self::Redfish(address) } else { Self::Ipmi(address) })
    }

    /// Whether both endpoints are known to be the same BMC. Two equal Redfish addresses are not, because one
    /// Redfish service can manage several systems.
    fn is_same_bmc(self, other: Self) -> bool {
        match (self, other) {
            (Self::Ipmi(one), Self::Ipmi(other)) => one == other,
            // With port forwarding, non-standard ports of one IP address may lead to different BMCs.
            (Self::Ipmi(ipmi), Self::Redfish(redfish)) | (Self::Redfish(redfish), Self::Ipmi(ipmi)) => {
                ipmi.ip() == redfish.ip() && (ipmi.port(), redfish.port()) == (BMC_PORT, REDFISH_PORT)
            }
            (Self::Redfish(_), Self::Redfish(_)) | (Self::Told, _) | (_, Self::Told) => false,
        }
    }
}

impl std::str::FromStr for BmcOption {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let hint = || {
            "write HOST=USER@ADDRESS, such as a=admin@10.0.0.101, or a=admin@https://10.0.0.101 for Redfish"
                .to_owned()
        };
        let (host, login) = text.split_once('=').ok_or_else(hint)?;
        let (user, endpoint) = match login.rsplit_once('@') {
            Some((user, endpoint)) => (user, BmcEndpoint::parse(endpoint).ok_or_else(hint)?),
            None => (login, BmcEndpoint::Told),
        };
        if host.is_empty() || user.is_empty() {
            return Err(hint());
        }
        Ok(Self { host: host.to_owned(), user: user.to_owned(), endpoint, password: None })
    }
}

/// Returns an error message for each unknown host, repeated host and shared BMC in the `--bmc` options.
pub(crate) fn check_host_names(options: &[BmcOption], names: &[String]) -> Vec<String> {
    let mut errors = Vec::new();
    for (index, option) in options.iter().enumerate() {
        if !names.contains(&option.host) {
            errors.push(format!(
                "--bmc names the host {}, but the hosts are {}. Correct the name in --bmc",
                option.host,
                names.join(", ")
            ));
        }
        for earlier in options.iter().take(index) {
            if earlier.host == option.host {
                errors.push(format!("--bmc names {} twice. Use one --bmc for each host", option.host));
            } else if earlier.endpoint.is_same_bmc(option.endpoint) {
                errors.push(format!(
                    "--bmc gives {} and {} the same BMC. Correct the address of one of them",
                    earlier.host, option.host
                ));
            }
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bmc_option_parses_host_user_and_endpoint() {
        let parse = |text: &str| {
            let option = text.parse::<BmcOption>().ok()?;
            Some(format!("{} {} {:?}", option.host, option.user, option.endpoint))
        };
        for (text, expected) in [
            ("a=admin@10.0.0.1", Some("a admin Ipmi(10.0.0.1:623)")),
            ("a=admin@10.0.0.1:1623", Some("a admin Ipmi(10.0.0.1:1623)")),
            ("a=admin@fd00::1", Some("a admin Ipmi([fd00::1]:623)")),
            ("a=admin", Some("a admin Told")),
            ("a=me@site@10.0.0.1", Some("a me@site Ipmi(10.0.0.1:623)")),
            ("a=admin@https://10.0.0.1", Some("a admin Redfish(10.0.0.1:443)")),
            ("a=admin@https://10.0.0.1:8443/", Some("a admin Redfish(10.0.0.1:8443)")),
            ("a=admin@https://[fd00::1]", Some("a admin Redfish([fd00::1]:443)")),
            ("a=admin@http://10.0.0.1", None),
            ("a=admin@https://bmc-a", None),
            ("a", None),
            ("a=", None),
            ("a=@10.0.0.1", None),
            ("a=admin@bmc-a", None),
        ] {
            assert_eq!(parse(text).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn unknown_hosts_repeated_hosts_and_shared_bmcs_are_rejected() {
        let names = ["a".to_owned(), "b".to_owned()];
        let errors_for = |options: &[&str]| {
            check_host_names(
                &options.iter().map(|option| option.parse().unwrap()).collect::<Vec<_>>(),
                &names,
            )
            .join("; ")
        };
        let shared = "--bmc gives a and b the same BMC. Correct the address of one of them";
        for (options, expected) in [
            (["b=u", "a=u"], ""),
            (["a=u", "c=u"], "--bmc names the host c, but the hosts are a, b. Correct the name in --bmc"),
            (["a=u", "a=u@10.0.0.1"], "--bmc names a twice. Use one --bmc for each host"),
            (["a=u@10.0.0.1", "b=u@10.0.0.1"], shared),
            (["a=u@10.0.0.1:1623", "b=u@10.0.0.1"], ""),
            (["a=u@10.0.0.1", "b=u@https://10.0.0.1"], shared),
            (["a=u@https://10.0.0.1", "b=u@https://10.0.0.1"], ""),
        ] {
            assert_eq!(errors_for(&options), expected, "{options:?}");
        }
    }
}
