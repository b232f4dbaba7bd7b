//! Sets up the login to a BMC that speaks Redfish.
//!
//! BMCs usually have self-signed certificates. The operator confirms the fingerprint once, and the
//! certificate is then pinned in the configuration.

use std::net::SocketAddr;
use std::time::Duration;

use palisade_config::MachineId;
use palisade_devices::redfish::ServerCertificate;
use palisade_ladder::DeviceError;
use serde::{Deserialize, Serialize};

use super::{
    BmcLoginError, BmcTarget, Password, REDFISH_PORT, log_in_with_any_password, url_host, verify_login,
};
use crate::command::print;
use crate::draft::{self, BmcAccess, DraftHost, RedfishLogin};
use crate::{remote_tasks, terminal};

/// A slow BMC needs several seconds for the TLS handshake.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The certificate of a BMC, as PEM, and its SHA-256 fingerprint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BmcCertificate {
    pem: String,
    fingerprint: String,
}

/// Connects to the BMC at `address`, and returns the certificate that it presents.
pub(crate) fn fetch_certificate(address: SocketAddr) -> Result<BmcCertificate, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let response = runtime
        .block_on(async { tokio::time::timeout(FETCH_TIMEOUT, ServerCertificate::fetch(address)).await });
    let response = response.map_err(|_| format!("no answer within {} s", FETCH_TIMEOUT.as_secs()))?;
    let certificate = response.map_err(|failure| failure.to_string())?;
    Ok(BmcCertificate { pem: certificate.pem(), fingerprint: certificate.to_string() })
}

pub(super) fn log_in(
    target: &BmcTarget<'_>,
    user: &str,
    address: SocketAddr,
    password: Option<super::PasswordProvider<'_>>,
) -> Result<(BmcAccess, Password), String> {
    let name = &target.draft.name;
    let with_address = |reason: String| format!("BMC {address}: {reason}");
    let direct_fetch = fetch_certificate(address);
    let is_reachable = direct_fetch.is_ok();
    let certificate = direct_fetch.or_else(|reason| {
        fetch_via_other_hosts(target, address).ok_or_else(|| {
            with_address(format!(
                "{reason}. Check that the address is correct and Redfish is enabled in the BMC"
            ))
        })
    })?;
    let pinned = std::fs::read(draft::certificate_file(name));
    let is_pinned = pinned.is_ok_and(|pinned| pinned == certificate.pem.as_bytes());
    if !is_pinned {
        confirm_fingerprint(name, address, &certificate.fingerprint).map_err(with_address)?;
    }
    let bmc =
        BmcAccess::Redfish(RedfishLogin { address, user: user.to_owned(), certificate: certificate.pem });
    let log_in = |password: &[u8]| {
        if !is_reachable {
            return Ok(());
        }
        let host = DraftHost { bmc: Some(bmc.clone()), ..target.draft.clone() };
        verify_login(host, password).map_err(|error| explain_wrong_identity(target, error))
    };
    // Try the saved password only if an earlier run has pinned this certificate. Otherwise the password
    // belongs to a different account, and trying it could make the BMC lock the user out.
    let password_file = if is_pinned { Some(draft::password_file(name)) } else { None };
    let ((), password) = log_in_with_any_password(name, user, address, password_file, password, &log_in)
        .map_err(with_address)?;
    if !is_reachable {
        print(&super::own_bmc_note(name));
    }
    Ok((bmc, password))
}

/// Asks the other hosts to fetch the certificate of the local host's BMC. A host that shares its network port
/// with its BMC often cannot reach that BMC. Returns `None` for the BMC of a remote host.
fn fetch_via_other_hosts(target: &BmcTarget<'_>, address: SocketAddr) -> Option<BmcCertificate> {
    if target.host.ssh_destination.is_some() {
        return None;
    }
    let others = target.hosts.all().iter().filter(|host| host.ssh_destination.is_some());
    target
        .hosts
        .ask_each(others, &remote_tasks::certificate(&address))
        .into_iter()
        .find_map(|(_, answer)| answer.ok())
}

/// Asks the operator whether the certificate is the BMC's own.
fn confirm_fingerprint(name: &str, address: SocketAddr, fingerprint: &str) -> Result<(), String> {
    let port = if address.port() == REDFISH_PORT { String::new() } else { format!(":{}", address.port()) };
    let instructions = |separator: &str| {
        format!(
            "{name}: the certificate of the BMC at {address} has the SHA-256 fingerprint{separator}{fingerprint}.{separator}Compare this fingerprint \
             with the certificate that a browser shows for the BMC's web page, https://{}{port}",
            url_host(address.ip())
        )
    };
    if !terminal::is_interactive() {
        print(&format!("note: {}\n", instructions(" ")));
        return Ok(());
    }
    let answer = terminal::ask_for_yes(&format!("{}\nType yes if they match: ", instructions("\n")));
    if answer.map_err(|failure| failure.message)? {
        return Ok(());
    }
    Err("the certificate of the BMC was not confirmed, so no password was sent. Run the same command again to compare the certificate".to_owned())
}

/// If the BMC belongs to a different machine, replaces the error's message with one that says which.
fn explain_wrong_identity(target: &BmcTarget<'_>, (failure, reason): BmcLoginError) -> BmcLoginError {
    let DeviceError::WrongIdentity { found, .. } = &failure else { return (failure, reason) };
    let reason = match draft::host_with_guid(&found.0, target.all_hosts) {
        Some(other) => format!("this address belongs to the BMC of {other}. Correct the address in --bmc"),
        None => format!(
            "the BMC reports the system UUID {}, but the UUID of {} is {}. Correct the address in --bmc. If the address is right, run the same \
             command again without this --bmc, and add a [[device]] with this `uuid` to cluster.toml yourself (`man 5 palisade.toml`)",
            MachineId::parse(&found.0).map_or_else(|| found.0.clone(), |uuid| uuid.to_string()),
            target.draft.name,
            target.draft.machine_uuid
        ),
    };
    (failure, reason)
}
