//! Finds and verifies the login for each host's BMC (management controller) while a cluster is being set up.
//!
//! The login goes over the network and through the drivers that the agents use for fencing, but never powers
//! a host on or off. The BMC's *identity* (its GUID or MAC address) is recorded with the login, so that a
//! fence cannot hit the wrong machine if addresses are mixed up later.

pub(crate) mod ipmi;
mod option;
pub(crate) mod redfish;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_agent::health::bmc::{self, BmcLanConfig};
use palisade_config::{Cluster, IpmiIdentity, SecretRef};
use palisade_devices::{DeviceAccess, DriverContext, Secret};
use palisade_ladder::{DeviceError, DeviceIdentity, DeviceResponse};
use palisade_os::secret;
use zeroize::Zeroizing;

use self::option::BmcEndpoint;
pub(crate) use self::option::{BmcOption, check_host_names};
use crate::command::{CommandError, print};
use crate::draft::{self, BmcAccess, DraftCluster, DraftHost, IpmiLogin};
use crate::fence_path_checks::failure_hint;
use crate::host_facts::HostFacts;
use crate::hosts::{HostConnections, TargetHost, combine_errors};
use crate::this_host::{BMC_PORT, DEFAULT_AGENT_PORT};
use crate::{remote_tasks, terminal};

/// The default port of a Redfish service (DSP0266, section 6.1).
const REDFISH_PORT: u16 = 443;
/// How many times the operator may enter a password.
const PASSWORD_ATTEMPTS: usize = 3;

/// A password that is wiped when dropped.
pub(crate) type Password = Zeroizing<Vec<u8>>;
/// A function that supplies a password without prompting. The password is either imported from Pacemaker, or
/// belongs to a newly created BMC account.
type PasswordProvider<'a> = &'a dyn Fn() -> Result<Password, String>;
/// The login and password of a host's BMC, or `None` if the host has no BMC.
pub(crate) type BmcCredentials = Option<(BmcAccess, Password)>;

/// A host whose BMC login is being set up.
pub(crate) struct BmcTarget<'a> {
    pub(crate) hosts: &'a HostConnections,
    pub(crate) host: &'a TargetHost,
    pub(crate) draft: &'a DraftHost,
    /// The facts that the host reported about itself.
    pub(crate) host_facts: &'a HostFacts,
    /// The name and facts of every host.
    pub(crate) all_hosts: &'a [(&'a str, &'a HostFacts)],
    /// Whether the BMC is unreachable from here, because it can only be reached from its own site.
    pub(crate) is_at_other_site: bool,
}

/// Returns the BMC credentials of every host, in the order of `hosts`. `options` are the values of `--bmc`.
pub(crate) fn log_in(
    hosts: &HostConnections,
    options: &[BmcOption],
    all_hosts: &[(&str, &HostFacts)],
    draft: &DraftCluster,
) -> Result<Vec<BmcCredentials>, CommandError> {
    let local_host = hosts.all().iter().zip(&draft.hosts).find(|(host, _)| host.ssh_destination.is_none());
    let local_site = local_host.map(|(_, draft_host)| &draft_host.site);

    let mut credentials = Vec::new();
    let mut errors = Vec::new();
    for ((host, (name, host_facts)), draft_host) in hosts.all().iter().zip(all_hosts).zip(&draft.hosts) {
        let is_at_other_site =
            draft.bmcs_only_from_own_site && local_site.is_some_and(|site| *site != draft_host.site);
        let target = BmcTarget { hosts, host, draft: draft_host, host_facts, all_hosts, is_at_other_site };
        match target.log_in(options.iter().find(|option| option.host == *name)) {
            Ok(login) => credentials.push(login),
            Err(reason) => {
                errors.push(format!("{name}: {reason}"));
                credentials.push(None);
            }
        }
    }
    errors.extend(replace_shared_guids(&draft.hosts, all_hosts, &mut credentials));
    if errors.is_empty() { Ok(credentials) } else { Err(combine_errors(&errors)) }
}

/// Switches BMCs that share a GUID to identification by MAC address. Returns an error message for each BMC
/// whose MAC address cannot be read.
fn replace_shared_guids(
    hosts: &[DraftHost],
    all_hosts: &[(&str, &HostFacts)],
    logins: &mut [BmcCredentials],
) -> Vec<String> {
    let mut guids: Vec<_> = all_hosts.iter().map(|(_, facts)| facts.bmc.as_ref()?.guid.clone()).collect();
    for (guid, login) in guids.iter_mut().zip(logins.iter()) {
        if let Some((BmcAccess::Ipmi(IpmiLogin { identity: IpmiIdentity::Guid(found), .. }), _)) = login {
            *guid = Some(found.0.clone());
        }
    }
    let mut errors = Vec::new();
    for ((host, (_, facts)), login) in hosts.iter().zip(all_hosts).zip(logins) {
        let Some((BmcAccess::Ipmi(login), password)) = login else { continue };
        let IpmiIdentity::Guid(guid) = &login.identity else { continue };
        let bmcs_with_this_guid =
            guids.iter().flatten().filter(|other| guid.is_same_uuid(&DeviceIdentity((*other).clone())));
        if bmcs_with_this_guid.count() < 2 {
            continue;
        }
        if let Some(mac) = facts.bmc.as_ref().and_then(|bmc| bmc.mac.clone()) {
            login.identity = IpmiIdentity::Mac(DeviceIdentity(mac));
            continue;
        }
        let mac_login = IpmiLogin { identity: ipmi::placeholder_mac(), ..login.clone() };
        match (IpmiProbe { host, is_identity_reported: false, is_local_bmc: false })
            .complete_login(mac_login, password)
        {
            Ok(mac_login) => {
                print(&unconfirmed_identity_note(&host.name, &mac_login));
                *login = mac_login;
            }
            Err((_, reason)) => errors.push(format!(
                "{}: another BMC has the same GUID, and the MAC address cannot be used instead: {reason}",
                host.name
            )),
        }
    }
    errors
}

fn unconfirmed_identity_note(host: &str, login: &IpmiLogin) -> String {
    let kind = ipmi::identity_name(&login.identity);
    format!(
        "note: {host}: the BMC at {} reports the {kind} {}. {host} could not confirm this {kind}, so compare it with the one in the web interface of {host}'s BMC\n",
        login.address,
        login.identity.digits()
    )
}

impl BmcTarget<'_> {
    /// Returns the credentials with which the other hosts can log in to this host's BMC.
    pub(crate) fn log_in(&self, option: Option<&BmcOption>) -> Result<BmcCredentials, String> {
        let imported = option.and_then(|option| option.password.as_ref());
        let clone_password = imported.map(|password| || Ok(password.0.clone()));
        let imported_password = clone_password.as_ref().map(|provider| -> PasswordProvider<'_> { provider });
        match option {
            Some(BmcOption { user, endpoint: BmcEndpoint::Redfish(address), .. }) => {
                redfish::log_in(self, user, *address, imported_password).map(Some)
            }
            Some(_) | None => log_in_over_ipmi(self, option, imported_password),
        }
    }

    /// Creates Palisade's own account in the BMC through the host's `/dev/ipmi0`, and returns its password.
    fn create_account(&self) -> Result<Password, String> {
        let name = &self.draft.name;
        let task = remote_tasks::create_bmc_account();
        task.run_with(|arguments, input| self.hosts.run(self.host, arguments, input)).map_err(|reason| {
            format!(
                "{reason}. To use an existing account of the BMC instead, run the same command again with --bmc {name}=USER"
            )
        })
    }

    /// Returns the identity that the host has read from its own BMC, if there is one.
    fn reported_identity(&self) -> Option<IpmiIdentity> {
        let other_hosts = self.all_hosts.iter().filter(|(name, _)| *name != self.draft.name);
        let other_bmcs: Vec<_> = other_hosts.filter_map(|(_, facts)| facts.bmc.as_ref()).collect();
        ipmi::reported_identity(self.host_facts.bmc.as_ref()?, &other_bmcs)
    }
}

/// Logs in to the host's BMC over IPMI, with the account from the `--bmc` option. Without that option, a new
/// account is created in the BMC.
fn log_in_over_ipmi(
    target: &BmcTarget<'_>,
    option: Option<&BmcOption>,
    imported_password: Option<PasswordProvider<'_>>,
) -> Result<BmcCredentials, String> {
    let name = &target.draft.name;
    let bmc_facts = target.host_facts.bmc.as_ref();
    let explicit_address = option.and_then(|option| match option.endpoint {
        BmcEndpoint::Ipmi(address) => Some(address),
        BmcEndpoint::Told | BmcEndpoint::Redfish(_) => None,
    });
    let reported_address = bmc_facts.map(|bmc| SocketAddr::new(bmc.address.into(), BMC_PORT));
    let Some(address) = explicit_address.or(reported_address) else {
        return report_unknown_address(name, option);
    };

    let reported_identity = target.reported_identity();
    let is_identity_reported = reported_identity.is_some();
    let login = IpmiLogin {
        address,
        user: option.map_or(bmc::USER, |option| option.user.as_str()).to_owned(),
        identity: reported_identity.unwrap_or_else(ipmi::placeholder_guid),
        cipher_suite: best_cipher_suite(bmc_facts.map_or(&[], |bmc| &bmc.cipher_suites)),
    };
    let create_account: PasswordProvider<'_> = &|| target.create_account();
    let provider = if option.is_some() { imported_password } else { Some(create_account) };

    if target.is_at_other_site && is_identity_reported {
        // The BMC cannot be reached from here. `palisade start` later verifies the login from the BMC's site.
        let ((), password) =
            log_in_with_any_password(name, &login.user, address, None, provider, &|_| Ok(()))?;
        return Ok(Some((BmcAccess::Ipmi(login), password)));
    }

    let is_local_bmc = target.host.ssh_destination.is_none();
    let probe = IpmiProbe { host: target.draft, is_identity_reported, is_local_bmc };
    let log_in = |password: &[u8]| {
        probe.complete_login(login.clone(), password).map_err(|(failure, mut reason)| {
            if explicit_address.is_none() && suggests_ipmi_is_disabled(&failure, option.is_none()) {
                reason += &redfish_hint(name, address.ip());
            }
            (failure, reason)
        })
    };
    let password_file = Some(draft::password_file(name));
    let (login, password) =
        log_in_with_any_password(name, &login.user, address, password_file, provider, &log_in)
            .map_err(|reason| format!("BMC {address}: {reason}"))?;

    match draft::host_with_guid(&login.identity.digits().0, target.all_hosts) {
        Some(other) if other != *name => {
            return Err(format!("{address} is the BMC of {other}. Correct the address in --bmc"));
        }
        // Ask the operator to verify the identity, unless this command has created the account. Such an
        // account exists only in the host's own BMC, so the successful login shows that this is the right
        // BMC.
        None if !is_identity_reported && option.is_some() => print(&unconfirmed_identity_note(name, &login)),
        Some(_) | None => {}
    }
    Ok(Some((BmcAccess::Ipmi(login), password)))
}

/// Handles a host whose BMC address is unknown. That is an error if `--bmc` says that the host has a BMC.
fn report_unknown_address(name: &str, option: Option<&BmcOption>) -> Result<BmcCredentials, String> {
    let hint = format!(
        "run the same command again with --bmc {name}=USER@ADDRESS, or with --bmc {name}=USER@https://ADDRESS for Redfish"
    );
    if option.is_some() {
        return Err(format!("the host does not report the address of its BMC. To give the address, {hint}"));
    }
    print(&format!("note: {name}: no BMC was found through /dev/ipmi0. If {name} has a BMC, {hint}\n"));
    Ok(None)
}

fn redfish_hint(name: &str, address: IpAddr) -> String {
    format!(
        ". If this BMC does not support IPMI over LAN, use Redfish: run the same command again with --bmc {name}=USER@https://{}",
        url_host(address)
    )
}

/// Whether `failure` is typical of a BMC on which IPMI over LAN is unsupported or disabled. A rejected login
/// counts only for Palisade's own account, whose password cannot have been mistyped.
fn suggests_ipmi_is_disabled(failure: &DeviceError, is_own_account: bool) -> bool {
    match failure {
        DeviceError::NoAnswer { .. }
        | DeviceError::Unreachable { .. }
        | DeviceError::NoCommonCipher { .. }
        | DeviceError::NotSent { .. }
        | DeviceError::NotReserved { .. }
        | DeviceError::Refused { .. }
        | DeviceError::MalformedResponse { .. } => true,
        DeviceError::LoginRefused { .. } => is_own_account,
        DeviceError::PrivilegeTooLow { .. } | DeviceError::WrongIdentity { .. } | DeviceError::Cancelled => {
            false
        }
    }
}

/// Formats an IP address as the host part of a URL.
fn url_host(address: IpAddr) -> String {
    if address.is_ipv6() { format!("[{address}]") } else { address.to_string() }
}

/// Calls `log_in` with one password after another, and returns its result together with the password that
/// worked.
///
/// The first candidate is the password that an earlier run saved in `password_file`. The next comes from
/// `provider`, or from a prompt if there is no provider.
fn log_in_with_any_password<T>(
    host: &str,
    user: &str,
    address: SocketAddr,
    password_file: Option<String>,
    provider: Option<PasswordProvider<'_>>,
    log_in: &dyn Fn(&[u8]) -> Result<T, BmcLoginError>,
) -> Result<(T, Password), String> {
    if let Some(file) = password_file
        && let Ok(password) = secret::load(&SecretRef::File(PathBuf::from(file)))
    {
        let password = Zeroizing::new(password.into_bytes());
        match log_in(&password) {
            Ok(login) => return Ok((login, password)),
            // Give up if the BMC is unreachable. Setting a new password would not help, and would lock out
            // other hosts that still use the saved one.
            Err((DeviceError::NoAnswer { .. } | DeviceError::Unreachable { .. }, reason)) => {
                return Err(reason);
            }
            Err(_) => {}
        }
    }
    if let Some(provider) = provider {
        let password = provider()?;
        return Ok((log_in(&password).map_err(|(_, reason)| reason)?, password));
    }
    let question = format!("Password of {user} at the BMC of {host} ({address}): ");
    for attempts_left in (0..PASSWORD_ATTEMPTS).rev() {
        let password = terminal::prompt_secret(&question).map_err(|failure| failure.message)?;
        match log_in(&password) {
            Ok(login) => return Ok((login, password)),
            Err((DeviceError::LoginRefused { .. }, reason))
                if attempts_left > 0 && terminal::is_interactive() =>
            {
                print(&format!("{reason}\n"));
            }
            Err((_, reason)) => return Err(reason),
        }
    }
    Err("the BMC rejected the login".to_owned())
}

/// Tries IPMI logins at the BMC of one host.
struct IpmiProbe<'a> {
    host: &'a DraftHost,
    /// Whether the host has read the identity from its own BMC.
    is_identity_reported: bool,
    /// Whether the BMC belongs to the host on which this command runs.
    is_local_bmc: bool,
}

impl IpmiProbe<'_> {
    /// Returns `login` with the identity and the cipher suite that work at this BMC.
    fn complete_login(&self, login: IpmiLogin, password: &[u8]) -> Result<IpmiLogin, BmcLoginError> {
        match ipmi::find_working_login(&login, self.is_identity_reported, &|login| {
            self.verify(login, password)
        }) {
            // A host that shares its network port with its BMC often cannot reach that BMC. The settings that
            // the host has reported are then used unverified.
            Err((DeviceError::NoAnswer { .. } | DeviceError::Unreachable { .. }, _))
                if self.is_local_bmc && self.is_identity_reported =>
            {
                print(&own_bmc_note(&self.host.name));
                Ok(login)
            }
            result => result,
        }
    }

    fn verify(&self, login: &IpmiLogin, password: &[u8]) -> Result<(), BmcLoginError> {
        verify_login(DraftHost { bmc: Some(BmcAccess::Ipmi(login.clone())), ..self.host.clone() }, password)
    }
}

fn own_bmc_note(host: &str) -> String {
    format!(
        "note: {host}: this host cannot reach its own BMC over the network. `palisade start` checks the BMC from the other hosts\n"
    )
}

/// A failed login: the driver's error, and a message for the operator.
type BmcLoginError = (DeviceError, String);

fn refused_error(code: String) -> BmcLoginError {
    (DeviceError::Refused { code: code.clone() }, code)
}

/// Logs in with the agent's fence driver, and reads the account's privilege, the BMC's identity and the power
/// state.
fn verify_login(host: DraftHost, password: &[u8]) -> Result<(), BmcLoginError> {
    // The driver reads the certificate from a file that has not been written yet, so it is supplied from
    // memory.
    let certificate = match &host.bmc {
        Some(BmcAccess::Redfish(service)) => service.certificate.clone().into_bytes(),
        Some(BmcAccess::Ipmi(_)) | None => Vec::new(),
    };
    let read_certificate = |_: &Path| Ok(certificate.clone());
    // The driver needs a cluster configuration. A single-host one is enough, but it must not have a site.
    let hosts = vec![DraftHost { site: None, ..host }];
    let single_host_draft = DraftCluster { name: "x".to_owned(), hosts, ..DraftCluster::default() };
    let cluster = Cluster::parse(&single_host_draft.to_toml(), "the BMC's settings")
        .map_err(|error| refused_error(error.to_string()))?;
    let device = cluster.devices.first().ok_or_else(|| {
        refused_error("internal error: the settings of the BMC contain no fence device".to_owned())
    })?;
    let load_password = |_: &SecretRef| Ok(Secret::new(password.to_vec()));
    let context = DriverContext {
        load_secret: &load_password,
        read_file: &read_certificate,
        cluster: &cluster,
        fenced_host: device.target_host,
        local_host: None,
    };
    let access = DeviceAccess::new(device, &context).map_err(refused_error)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| refused_error(error.to_string()))?;
    match runtime.block_on(access.check_path(Duration::from_millis(device.answer_timeout.0))) {
        Ok(DeviceResponse::PathVerified(verified)) if verified.may_fence => Ok(()),
        Ok(DeviceResponse::PathVerified(_)) => {
            Err(refused_error("the BMC account lacks permission to control power. Give the account operator privilege in the BMC".to_owned()))
        }
        Ok(DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState | DeviceResponse::Reading(_)) => Err(refused_error(
            "internal error: the driver of the fence device returned an unexpected result".to_owned(),
        )),
        Err(failure) => {
            let reason = format!("{failure}{}", failure_hint(device.kind.hints(), &failure));
            Err((failure, reason))
        }
    }
}

/// Logs in to a BMC with Palisade's own account, using the LAN settings that its host has reported. Returns
/// the identity and the cipher suite that work.
pub(crate) fn try_login(
    name: &str,
    machine: &str,
    lan: &BmcLanConfig,
    identity: Option<IpmiIdentity>,
    password: &[u8],
) -> Result<(IpmiIdentity, u8), BmcLoginError> {
    let is_identity_reported = identity.is_some();
    let login = IpmiLogin {
        address: SocketAddr::new(lan.address.into(), BMC_PORT),
        user: bmc::USER.to_owned(),
        identity: identity.unwrap_or_else(ipmi::placeholder_guid),
        cipher_suite: best_cipher_suite(&lan.cipher_suites),
    };
    let links = vec![(lan.address, DEFAULT_AGENT_PORT).into()];
    let host =
        DraftHost { name: name.to_owned(), site: None, machine_uuid: machine.to_owned(), links, bmc: None };
    let login = IpmiProbe { host: &host, is_identity_reported, is_local_bmc: false }
        .complete_login(login, password)?;
    Ok((login.identity, login.cipher_suite))
}

/// Returns IPMI cipher suite 17 (SHA-256), unless the BMC offers suite 3 (SHA-1) and not 17. Some BMCs do not
/// list their suites at all.
pub(crate) fn best_cipher_suite(offered: &[u8]) -> u8 {
    if offered.contains(&3) && !offered.contains(&17) { 3 } else { 17 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verify_login_contacts_the_bmc_of_a_host_with_a_site() {
        // Get an address at which nothing answers, by binding a socket and closing it again.
        let address =
            std::net::UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr()).unwrap();
        let login = IpmiLogin {
            address,
            user: "admin".to_owned(),
            identity: ipmi::placeholder_guid(),
            cipher_suite: 17,
        };
        let host = DraftHost {
            name: "d".to_owned(),
            site: Some("south".to_owned()),
            machine_uuid: "00000004-0000-0000-0000-000000000001".to_owned(),
            links: vec![([10, 0, 0, 4], DEFAULT_AGENT_PORT).into()],
            bmc: Some(BmcAccess::Ipmi(login)),
        };
        let (failure, reason) = verify_login(host, b"secret").unwrap_err();
        assert!(
            matches!(failure, DeviceError::Unreachable { .. } | DeviceError::NoAnswer { .. }),
            "{reason}"
        );
    }
}
