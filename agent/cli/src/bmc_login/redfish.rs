//! A BMC by Redfish: the operator compares its certificate, and from then on only this certificate is accepted.

use std::net::SocketAddr;
use std::time::Duration;

use palisade_config::MachineId;
use palisade_devices::redfish::ServerCertificate;
use palisade_ladder::DeviceError as DeviceFailure;
use serde::{Deserialize, Serialize};

use super::{
    BmcLoginError, BmcTarget, Password, REDFISH_PORT, log_in_with_any_password, url_host, verify_login,
};
use crate::command::print;
use crate::draft::{self, BmcAccess, DraftHost, RedfishLogin};
use crate::{remote_tasks, terminal};

/// The slowest BMCs take seconds for TLS.
const LIMIT: Duration = Duration::from_secs(10);

/// The certificate of a BMC, as PEM, and its SHA-256 fingerprint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BmcCertificate {
    pem: String,
    fingerprint: String,
}

/// Asks the BMC at `address` for its certificate. Fails with the reason.
pub(crate) fn fetch_certificate(address: SocketAddr) -> Result<BmcCertificate, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let shown =
        runtime.block_on(async { tokio::time::timeout(LIMIT, ServerCertificate::fetch(address)).await });
    let shown = shown.map_err(|_| format!("no answer within {} s", LIMIT.as_secs()))?;
    let certificate = shown.map_err(|failure| failure.to_string())?;
    Ok(BmcCertificate { pem: certificate.pem(), fingerprint: certificate.to_string() })
}

pub(super) fn log_in(
    target: &BmcTarget<'_>,
    user: &str,
    address: SocketAddr,
    password: Option<super::PasswordProvider<'_>>,
) -> Result<(BmcAccess, Password), String> {
    let name = &target.draft.name;
    let at = |why: String| format!("BMC {address}: {why}");
    let here = fetch_certificate(address);
    let is_reached = here.is_ok();
    let shown = here.or_else(|why| {
        elsewhere(target, address).ok_or_else(|| {
            at(format!("{why}. Check that the address is correct and Redfish is enabled in the BMC"))
        })
    })?;
    let known = std::fs::read(draft::certificate_file(name));
    let is_known = known.is_ok_and(|known| known == shown.pem.as_bytes());
    if !is_known {
        compare(name, address, &shown.fingerprint).map_err(at)?;
    }
    let bmc = BmcAccess::Redfish(RedfishLogin { address, user: user.to_owned(), certificate: shown.pem });
    let log_in = |password: &[u8]| {
        if !is_reached {
            return Ok(());
        }
        let host = DraftHost { bmc: Some(bmc.clone()), ..target.draft.clone() };
        verify_login(host, password).map_err(|refusal| named(target, refusal))
    };
    // Without an earlier run that used this service, the stored password is that of another account. Each wrong one may lock the account.
    let earlier = Some(draft::password_file(name)).filter(|_| is_known);
    let ((), password) =
        log_in_with_any_password(name, user, address, earlier, password, &log_in).map_err(at)?;
    if !is_reached {
        print(&super::own_bmc_note(name));
    }
    Ok((bmc, password))
}

/// The certificate as another host sees it, if this is the BMC of the host that runs the command: many boards share a port with their BMC,
/// and do not reach it.
fn elsewhere(target: &BmcTarget<'_>, address: SocketAddr) -> Option<BmcCertificate> {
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
fn compare(name: &str, address: SocketAddr, fingerprint: &str) -> Result<(), String> {
    let port = if address.port() == REDFISH_PORT { String::new() } else { format!(":{}", address.port()) };
    let shown = |space: &str| {
        format!(
            "{name}: the certificate of the BMC at {address} has the SHA-256 fingerprint{space}{fingerprint}.{space}Compare this fingerprint \
             with the certificate that a browser shows for the BMC's web page, https://{}{port}",
            url_host(address.ip())
        )
    };
    if !terminal::is_interactive() {
        print(&format!("note: {}\n", shown(" ")));
        return Ok(());
    }
    let same = terminal::ask_for_yes(&format!("{}\nType yes if both are the same: ", shown("\n")));
    match same.map_err(|failure| failure.message)? {
        true => Ok(()),
        false => Err("the certificate of the BMC was not confirmed, so no password was sent. Run the same command again to compare the certificate".to_owned()),
    }
}

/// Says whose BMC it is, if it is not that of the host.
fn named(target: &BmcTarget<'_>, (failure, why): BmcLoginError) -> BmcLoginError {
    let DeviceFailure::WrongIdentity { found, .. } = &failure else { return (failure, why) };
    let why = match draft::host_with_guid(&found.0, target.all_hosts) {
        Some(other) => format!("this address belongs to the BMC of {other}. Correct the address in --bmc"),
        None => format!(
            "the BMC reports the system UUID {}, but the UUID of {} is {}. Correct the address in --bmc. If the address is right, run the same \
             command again without this --bmc, and add a [[device]] with this `uuid` to cluster.toml yourself (`man 5 palisade.toml`)",
            MachineId::parse(&found.0).map_or_else(|| found.0.clone(), |uuid| uuid.to_string()),
            target.draft.name,
            target.draft.machine_uuid
        ),
    };
    (failure, why)
}
