//! Logging in to the BMC of each host, over the network as the agents will. Reads, and switches nothing.

pub(crate) mod ipmi;
pub(crate) mod redfish;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_agent::health::bmc::{self, BmcLanConfig};
use palisade_config::{Cluster, IpmiIdentity, SecretRef};
use palisade_devices::{DeviceAccess, DriverContext, Secret};
use palisade_ladder::{DeviceError as DeviceFailure, DeviceIdentity, DeviceResponse};
use palisade_os::secret;
use zeroize::Zeroizing;

use crate::command::{CommandError, print};
use crate::draft::{self, BmcAccess, DraftCluster, DraftHost, IpmiLogin};
use crate::fence_path_checks::failure_hint;
use crate::host_facts::HostFacts;
use crate::hosts::{HostConnections, TargetHost, combine_errors};
use crate::pacemaker::import::BmcLogin;
use crate::this_host::{BMC_PORT, DEFAULT_AGENT_PORT};
use crate::{remote_tasks, terminal};

/// Where Redfish services listen (DSP0266, section 6.1).
const REDFISH_PORT: u16 = 443;
/// How often a password is asked for.
const TRIES: usize = 3;

/// `--bmc HOST=USER@ADDRESS`, or `--bmc HOST=USER@https://ADDRESS`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BmcOption {
    pub(crate) host: String,
    user: String,
    place: BmcEndpoint,
    password: Option<KnownPassword>,
}

/// A password that the operator need not type.
#[derive(Clone, PartialEq, Eq)]
struct KnownPassword(Password);

impl std::fmt::Debug for KnownPassword {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("..")
    }
}

impl BmcOption {
    /// The login that Pacemaker uses.
    pub(crate) fn from_import(host: &str, bmc: &BmcLogin, address: SocketAddr) -> Self {
        let place = if bmc.is_redfish { BmcEndpoint::Redfish(address) } else { BmcEndpoint::Ipmi(address) };
        Self {
            host: host.to_owned(),
            user: bmc.user.clone(),
            place,
            password: bmc.password.clone().map(KnownPassword),
        }
    }
}

/// Where a BMC listens, and for what.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BmcEndpoint {
    /// For IPMI, at the address that the host itself reports.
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

    /// Whether both are one BMC. One Redfish service may have several systems, which their UUIDs tell apart.
    fn is_same_bmc(self, other: Self) -> bool {
        match (self, other) {
            (Self::Ipmi(one), Self::Ipmi(other)) => one == other,
            // Behind a forwarding address, other ports may lead to other BMCs.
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
        let way_out = || {
            "write HOST=USER@ADDRESS, such as a=admin@10.0.0.101, or a=admin@https://10.0.0.101 for Redfish"
                .to_owned()
        };
        let (host, login) = text.split_once('=').ok_or_else(way_out)?;
        let (user, place) = match login.rsplit_once('@') {
            Some((user, place)) => (user, BmcEndpoint::parse(place).ok_or_else(way_out)?),
            None => (login, BmcEndpoint::Told),
        };
        if host.is_empty() || user.is_empty() {
            return Err(way_out());
        }
        Ok(Self { host: host.to_owned(), user: user.to_owned(), place, password: None })
    }
}

/// The mistakes in the values of `--bmc` that show without asking a BMC.
pub(crate) fn check_host_names(given: &[BmcOption], names: &[String]) -> Vec<String> {
    let mut wrong = Vec::new();
    for (index, one) in given.iter().enumerate() {
        if !names.contains(&one.host) {
            wrong.push(format!(
                "--bmc names the host {}, but the hosts are {}. Correct the name in --bmc",
                one.host,
                names.join(", ")
            ));
        }
        for earlier in given.iter().take(index) {
            if earlier.host == one.host {
                wrong.push(format!("--bmc names {} twice. Write one --bmc for each host", one.host));
            } else if earlier.place.is_same_bmc(one.place) {
                wrong.push(format!(
                    "--bmc gives {} and {} the same BMC. Correct the address of one of them",
                    earlier.host, one.host
                ));
            }
        }
    }
    wrong
}

/// A password that is wiped when dropped.
pub(crate) type Password = Zeroizing<Vec<u8>>;
/// Gives a password without a question: a known one, or that of a new account in the host's BMC.
type PasswordProvider<'a> = &'a dyn Fn() -> Result<Password, String>;
/// The login of a BMC, and its password.
pub(crate) type BmcCredentials = Option<(BmcAccess, Password)>;

/// A host whose BMC is to be found.
pub(crate) struct BmcTarget<'a> {
    pub(crate) hosts: &'a HostConnections,
    pub(crate) host: &'a TargetHost,
    pub(crate) draft: &'a DraftHost,
    /// The facts that the host reported about itself.
    pub(crate) host_facts: &'a HostFacts,
    /// All hosts, each with its name.
    pub(crate) all_hosts: &'a [(&'a str, &'a HostFacts)],
    /// Its BMC can be reached only from another site than this host's.
    pub(crate) is_at_other_site: bool,
}

/// For each host how the others log in to its BMC; `None`: it has none.
pub(crate) fn log_in(
    hosts: &HostConnections,
    given: &[BmcOption],
    known: &[(&str, &HostFacts)],
    draft: &DraftCluster,
) -> Result<Vec<BmcCredentials>, CommandError> {
    let (mut found, mut faults) = (Vec::new(), Vec::new());
    let own = hosts.all().iter().zip(&draft.hosts).find(|(host, _)| host.ssh_destination.is_none());
    let only_from = own.filter(|_| draft.bmcs_only_from_own_site).map(|(_, own)| &own.site);
    for ((host, (name, seen)), draft) in hosts.all().iter().zip(known).zip(&draft.hosts) {
        let is_far = only_from.is_some_and(|site| *site != draft.site);
        let target =
            BmcTarget { hosts, host, draft, host_facts: seen, all_hosts: known, is_at_other_site: is_far };
        let login = target.log_in(given.iter().find(|given| given.host == *name));
        found.push(login.unwrap_or_else(|why| {
            faults.push(format!("{name}: {why}"));
            None
        }));
    }
    faults.extend(replace_shared_guids(&draft.hosts, known, &mut found));
    if faults.is_empty() { Ok(found) } else { Err(combine_errors(&faults)) }
}

/// Binds BMCs that have turned out to share their GUID by their MAC addresses instead. Returns a line for each BMC at which that fails.
fn replace_shared_guids(
    hosts: &[DraftHost],
    known: &[(&str, &HostFacts)],
    logins: &mut [BmcCredentials],
) -> Vec<String> {
    let mut guids: Vec<_> = known.iter().map(|(_, facts)| facts.bmc.as_ref()?.guid.clone()).collect();
    for (guid, login) in guids.iter_mut().zip(logins.iter()) {
        if let Some((BmcAccess::Ipmi(IpmiLogin { identity: IpmiIdentity::Guid(found), .. }), _)) = login {
            *guid = Some(found.0.clone());
        }
    }
    let mut faults = Vec::new();
    for ((host, (_, facts)), login) in hosts.iter().zip(known).zip(logins) {
        let Some((BmcAccess::Ipmi(login), password)) = login else { continue };
        let IpmiIdentity::Guid(guid) = &login.identity else { continue };
        let owners =
            guids.iter().flatten().filter(|other| guid.is_same_uuid(&DeviceIdentity((*other).clone())));
        if owners.count() < 2 {
            continue;
        }
        if let Some(mac) = facts.bmc.as_ref().and_then(|bmc| bmc.mac.clone()) {
            login.identity = IpmiIdentity::Mac(DeviceIdentity(mac));
            continue;
        }
        let by_mac = IpmiLogin { identity: ipmi::placeholder_mac(), ..login.clone() };
        match (Attempt { host, told: false, own: false }).identified(by_mac, password) {
            Ok(by_mac) => {
                print(&unconfirmed_identity_note(&host.name, &by_mac));
                *login = by_mac;
            }
            Err((_, why)) => faults.push(format!(
                "{}: another BMC has the same GUID, and the MAC address cannot replace it: {why}",
                host.name
            )),
        }
    }
    faults
}

fn unconfirmed_identity_note(host: &str, login: &IpmiLogin) -> String {
    let kind = ipmi::identity_name(&login.identity);
    format!(
        "note: {host}: the BMC at {} reports the {kind} {}. Compare this {kind} with the one on the web page of {host}'s BMC, \
         because {host} itself could not confirm it\n",
        login.address,
        login.identity.digits()
    )
}

impl BmcTarget<'_> {
    /// How the other hosts log in to the BMC of this host; `None`: it has none.
    pub(crate) fn log_in(&self, given: Option<&BmcOption>) -> Result<BmcCredentials, String> {
        let known = given.and_then(|given| given.password.as_ref()).map(|password| || Ok(password.0.clone()));
        let known = known.as_ref().map(|known| -> PasswordProvider<'_> { known });
        match given {
            Some(BmcOption { user, place: BmcEndpoint::Redfish(address), .. }) => {
                redfish::log_in(self, user, *address, known).map(Some)
            }
            Some(_) | None => by_ipmi(self, given, known),
        }
    }
}

fn by_ipmi(
    target: &BmcTarget<'_>,
    given: Option<&BmcOption>,
    known: Option<PasswordProvider<'_>>,
) -> Result<BmcCredentials, String> {
    let (name, told) = (&target.draft.name, target.host_facts.bmc.as_ref());
    let written = given.and_then(|given| match given.place {
        BmcEndpoint::Ipmi(address) => Some(address),
        BmcEndpoint::Told | BmcEndpoint::Redfish(_) => None,
    });
    let address = written.or_else(|| told.map(|bmc| SocketAddr::new(bmc.address.into(), BMC_PORT)));
    let Some(address) = address else {
        let again = format!(
            "run the same command again with --bmc {name}=USER@ADDRESS, or with --bmc {name}=USER@https://ADDRESS for Redfish"
        );
        if given.is_some() {
            return Err(format!(
                "the host does not report the address of its BMC. To give the address, {again}"
            ));
        }
        print(&format!("note: {name}: no BMC was found through /dev/ipmi0. If {name} has a BMC, {again}\n"));
        return Ok(None);
    };
    let others = target.all_hosts.iter().filter(|(other, _)| *other != name.as_str());
    let others: Vec<_> = others.filter_map(|(_, facts)| facts.bmc.as_ref()).collect();
    let reported = told.and_then(|bmc| ipmi::reported_identity(bmc, &others));
    let login = IpmiLogin {
        address,
        user: given.map_or(bmc::USER, |given| given.user.as_str()).to_owned(),
        identity: reported.clone().unwrap_or_else(ipmi::placeholder_guid),
        cipher_suite: best_cipher_suite(told.map_or(&[], |bmc| &bmc.cipher_suites)),
    };
    let attempt =
        Attempt { host: target.draft, told: reported.is_some(), own: target.host.ssh_destination.is_none() };
    let make: PasswordProvider<'_> = &|| {
        let made = remote_tasks::create_bmc_account()
            .run_with(|words, input| target.hosts.run(target.host, words, input));
        made.map_err(|why| {
            format!(
                "{why}. To use an existing account of the BMC instead, run the same command again with --bmc {name}=USER"
            )
        })
    };
    let make = if given.is_some() { known } else { Some(make) };
    if target.is_at_other_site && reported.is_some() {
        // The host has told all about its BMC, and a host of its site proves the login before the start.
        let ((), password) = log_in_with_any_password(name, &login.user, address, None, make, &|_| Ok(()))?;
        return Ok(Some((BmcAccess::Ipmi(login), password)));
    }
    let log_in = |password: &[u8]| {
        attempt.identified(login.clone(), password).map_err(|(failure, why)| {
            let way_out = match written {
                None if is_without_ipmi(&failure, given.is_none()) => format!(
                    ". If this BMC does not support IPMI over LAN, use Redfish: run the same command again with --bmc {name}=USER@https://{}",
                    url_host(address.ip())
                ),
                Some(_) | None => String::new(),
            };
            (failure, why + &way_out)
        })
    };
    let (login, password) =
        log_in_with_any_password(name, &login.user, address, Some(draft::password_file(name)), make, &log_in)
            .map_err(|why| format!("BMC {address}: {why}"))?;
    match draft::host_with_guid(&login.identity.digits().0, target.all_hosts) {
        Some(other) if other != *name => {
            return Err(format!("{address} is the BMC of {other}. Correct the address in --bmc"));
        }
        // An account that the host has made through /dev/ipmi0 works only at the host's own BMC.
        None if reported.is_none() && given.is_some() => print(&unconfirmed_identity_note(name, &login)),
        Some(_) | None => {}
    }
    Ok(Some((BmcAccess::Ipmi(login), password)))
}

/// Whether a BMC answers as one that does not support IPMI over LAN, or has it switched off. `is_ours`: the password is right.
fn is_without_ipmi(failure: &DeviceFailure, is_ours: bool) -> bool {
    match failure {
        DeviceFailure::NoAnswer { .. }
        | DeviceFailure::Unreachable { .. }
        | DeviceFailure::NoCommonCipher { .. }
        | DeviceFailure::NotSent { .. }
        | DeviceFailure::NotReserved { .. }
        | DeviceFailure::Refused { .. }
        | DeviceFailure::MalformedResponse { .. } => true,
        DeviceFailure::LoginRefused { .. } => is_ours,
        DeviceFailure::PrivilegeTooLow { .. }
        | DeviceFailure::WrongIdentity { .. }
        | DeviceFailure::Cancelled => false,
    }
}

/// An address as a URL has it.
fn url_host(address: IpAddr) -> String {
    if address.is_ipv6() { format!("[{address}]") } else { address.to_string() }
}

/// Logs in with the password that an earlier run has left in the file `earlier`; otherwise with that of a new account, or as the operator
/// types it.
fn log_in_with_any_password<T>(
    host: &str,
    user: &str,
    address: SocketAddr,
    earlier: Option<String>,
    make: Option<PasswordProvider<'_>>,
    log_in: &dyn Fn(&[u8]) -> Result<T, BmcLoginError>,
) -> Result<(T, Password), String> {
    let earlier = earlier.map(|file| secret::load(&SecretRef::File(PathBuf::from(file))));
    if let Some(Ok(password)) = earlier {
        let password = Zeroizing::new(password.into_bytes());
        match log_in(&password) {
            Ok(login) => return Ok((login, password)),
            // A new password would not help, and would end the one that other hosts may use.
            Err((DeviceFailure::NoAnswer { .. } | DeviceFailure::Unreachable { .. }, why)) => {
                return Err(why);
            }
            Err(_) => {}
        }
    }
    if let Some(make) = make {
        let password = make()?;
        return Ok((log_in(&password).map_err(|(_, why)| why)?, password));
    }
    let question = format!("Password of {user} at the BMC of {host} ({address}): ");
    for rest in (0..TRIES).rev() {
        let password = terminal::prompt_secret(&question).map_err(|failure| failure.message)?;
        match log_in(&password) {
            Ok(login) => return Ok((login, password)),
            Err((DeviceFailure::LoginRefused { .. }, why)) if rest > 0 && terminal::is_interactive() => {
                print(&format!("{why}\n"));
            }
            Err((_, why)) => return Err(why),
        }
    }
    Err("the BMC rejected the login".to_owned())
}

struct Attempt<'a> {
    host: &'a DraftHost,
    /// Whether the host has reported the identity of its BMC.
    told: bool,
    /// Whether it is this host's own BMC.
    own: bool,
}

impl Attempt<'_> {
    /// The login with what the BMC alone knows: its identity and its cipher suite.
    fn identified(&self, login: IpmiLogin, password: &[u8]) -> Result<IpmiLogin, BmcLoginError> {
        match ipmi::find_working_login(&login, self.told, &|login| self.proven(login, password)) {
            // Many boards share a port with their BMC, and do not reach it. The host has told the rest.
            Err((DeviceFailure::NoAnswer { .. } | DeviceFailure::Unreachable { .. }, _))
                if self.own && self.told =>
            {
                print(&own_bmc_note(&self.host.name));
                Ok(login)
            }
            result => result,
        }
    }

    fn proven(&self, login: &IpmiLogin, password: &[u8]) -> Result<(), BmcLoginError> {
        verify_login(DraftHost { bmc: Some(BmcAccess::Ipmi(login.clone())), ..self.host.clone() }, password)
    }
}

/// A note about the BMC of the host that runs the command.
fn own_bmc_note(host: &str) -> String {
    format!(
        "note: {host}: this host cannot reach its own BMC over the network. `palisade start` checks the BMC from the other hosts\n"
    )
}

/// Why a BMC cannot be used, for this program and for people.
type BmcLoginError = (DeviceFailure, String);

fn refused(code: String) -> BmcLoginError {
    (DeviceFailure::Refused { code: code.clone() }, code)
}

/// Logs in as an agent does, and reads rights, identity and power.
fn verify_login(host: DraftHost, password: &[u8]) -> Result<(), BmcLoginError> {
    // On the disk there is no file of this BMC yet.
    let certificate = match &host.bmc {
        Some(BmcAccess::Redfish(service)) => service.certificate.clone().into_bytes(),
        Some(BmcAccess::Ipmi(_)) | None => Vec::new(),
    };
    let read = |_: &Path| Ok(certificate.clone());
    // A cluster of one host cannot have sites.
    let hosts = vec![DraftHost { site: None, ..host }];
    let alone = DraftCluster { name: "x".to_owned(), hosts, ..DraftCluster::default() };
    let cluster =
        Cluster::parse(&alone.to_toml(), "the BMC's settings").map_err(|error| refused(error.to_string()))?;
    let device = cluster.devices.first().ok_or_else(|| {
        refused("internal error: the settings of the BMC contain no fence device".to_owned())
    })?;
    let load = |_: &SecretRef| Ok(Secret::new(password.to_vec()));
    let around = DriverContext {
        load_secret: &load,
        read_file: &read,
        cluster: &cluster,
        fenced_host: device.target_host,
        local_host: None,
    };
    let access = DeviceAccess::new(device, &around).map_err(refused)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| refused(error.to_string()))?;
    match runtime.block_on(access.check_path(Duration::from_millis(device.answer_timeout.0))) {
        Ok(DeviceResponse::PathVerified(proven)) if proven.may_fence => Ok(()),
        Ok(DeviceResponse::PathVerified(_)) => {
            Err(refused("the BMC account lacks permission to control power. Give the account operator privilege in the BMC".to_owned()))
        }
        Ok(DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState | DeviceResponse::Reading(_)) => Err(refused(
            "internal error: the driver of the fence device gave an unexpected answer".to_owned(),
        )),
        Err(failure) => {
            let why = format!("{failure}{}", failure_hint(device.kind.hints(), &failure));
            Err((failure, why))
        }
    }
}

/// Logs in with our own account to the BMC that a host has told of itself, and returns what that BMC alone knows: its identity and its
/// cipher suite.
pub(crate) fn try_login(
    name: &str,
    machine: &str,
    lan: &BmcLanConfig,
    identity: Option<IpmiIdentity>,
    password: &[u8],
) -> Result<(IpmiIdentity, u8), BmcLoginError> {
    let told = identity.is_some();
    let login = IpmiLogin {
        address: SocketAddr::new(lan.address.into(), BMC_PORT),
        user: bmc::USER.to_owned(),
        identity: identity.unwrap_or_else(ipmi::placeholder_guid),
        cipher_suite: best_cipher_suite(&lan.cipher_suites),
    };
    let links = vec![(lan.address, DEFAULT_AGENT_PORT).into()];
    let host =
        DraftHost { name: name.to_owned(), site: None, machine_uuid: machine.to_owned(), links, bmc: None };
    let login = Attempt { host: &host, told, own: false }.identified(login, password)?;
    Ok((login.identity, login.cipher_suite))
}

/// The best cipher suite of those that a BMC names; it need not name any.
pub(crate) fn best_cipher_suite(named: &[u8]) -> u8 {
    if named.contains(&3) && !named.contains(&17) { 3 } else { 17 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bmc_is_given_by_its_host_its_user_and_its_address() {
        let given = |text: &str| {
            let given = text.parse::<BmcOption>().ok()?;
            Some(format!("{} {} {:?}", given.host, given.user, given.place))
        };
        for (text, said) in [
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
            assert_eq!(given(text).as_deref(), said, "{text}");
        }
    }

    #[test]
    fn the_bmc_of_a_host_with_a_site_is_asked() {
        // The socket is closed again at once, so that nothing answers there.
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
        let (failure, why) = verify_login(host, b"secret").unwrap_err();
        assert!(
            matches!(failure, DeviceFailure::Unreachable { .. } | DeviceFailure::NoAnswer { .. }),
            "{why}"
        );
    }

    #[test]
    fn two_hosts_do_not_share_a_bmc() {
        let names = ["a".to_owned(), "b".to_owned()];
        let wrong = |given: &[&str]| {
            check_host_names(&given.iter().map(|given| given.parse().unwrap()).collect::<Vec<_>>(), &names)
                .join("; ")
        };
        let shared = "--bmc gives a and b the same BMC. Correct the address of one of them";
        for (given, said) in [
            (["b=u", "a=u"], ""),
            (["a=u", "c=u"], "--bmc names the host c, but the hosts are a, b. Correct the name in --bmc"),
            (["a=u", "a=u@10.0.0.1"], "--bmc names a twice. Write one --bmc for each host"),
            (["a=u@10.0.0.1", "b=u@10.0.0.1"], shared),
            (["a=u@10.0.0.1:1623", "b=u@10.0.0.1"], ""),
            (["a=u@10.0.0.1", "b=u@https://10.0.0.1"], shared),
            (["a=u@https://10.0.0.1", "b=u@https://10.0.0.1"], ""),
        ] {
            assert_eq!(wrong(&given), said, "{given:?}");
        }
    }
}
