//! The settings that the device kinds `nft`, `route` and `lun` share: the SSH login to the machine that
//! isolates a host, and the addresses to block there.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use toml::Spanned;

use super::kind::DeviceHints;
use super::raw::CheckContext;
use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::secret::SecretRef;
use crate::setting::Setting;

/// The maximum number of blocked addresses for one host.
const ADDRESSES_MAX: usize = 64;
/// The longest user name that `useradd` accepts.
const USER_MAX: usize = 32;
const DEFAULT_PORT: u16 = 22;

pub(super) const SSH: Setting = Setting::required("ssh", "USER@ADDRESS", "\"palisade@10.0.0.9\"")
    .with_description(
        "the account and address of the machine that blocks the host, such as a router or storage server",
    );
pub(super) const IDENTITY: Setting = Setting::required("identity", "path", "\"/etc/palisade/id_ed25519\"")
    .with_description("the SSH private key, without a passphrase");
pub(super) const KNOWN_HOSTS: Setting =
    Setting::required("known_hosts", "path", "\"/etc/palisade/known_hosts\"")
        .with_description("the file with that machine's host key");
pub(super) const ADDRESSES: Setting = Setting::required("addresses", "list of addresses", "[\"10.0.0.2\"]")
    .with_description("all addresses to block, of the host and its VMs");

pub(super) const HINTS: DeviceHints = DeviceHints {
    no_answer: "Check that the address in `ssh` is correct and that sshd is running on that machine",
    wrong_identity: "correct the address in `ssh`, or `known_hosts` if the machine with this address was replaced",
    no_permission: "give the SSH account root permission, directly or with `sudo -n`",
    success_message: "SSH login and permission are correct:",
};

/// A login on a machine that blocks a host. The machine is not a host of this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SshSettings {
    /// The user name. Validation ensures that the SSH client cannot mistake it for an option.
    pub user: String,
    /// Where the machine's sshd listens.
    pub address: SocketAddr,
    /// The file of the private key. It is always a file, because the ssh client itself reads the key.
    pub identity_file: SecretRef,
    /// The file with the machine's host key. The path contains no spaces or other characters that the SSH
    /// client would interpret in an option.
    pub known_hosts: PathBuf,
}

impl SshSettings {
    /// Adds the machine's address and the blocked addresses to the configuration digest. The user and the key
    /// files are left out, because they may differ between hosts.
    pub(crate) fn write_digest(&self, kind: &str, addresses: &[IpAddr], canonical: &mut CanonicalHasher) {
        canonical.write_text(kind);
        canonical.write_text(&self.address.to_string());
        canonical.write_addresses(addresses);
    }

    /// The machine's name in the file `known_hosts`.
    #[must_use]
    pub fn known_hosts_name(&self) -> String {
        match (self.address.port(), self.address.ip()) {
            (DEFAULT_PORT, ip) => ip.to_string(),
            (port, ip) => format!("[{ip}]:{port}"),
        }
    }
}

impl fmt::Display for SshSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.user, self.address)
    }
}

/// The SSH settings before validation.
pub(super) struct RawSsh<'a> {
    pub(super) ssh: &'a Option<SpannedText>,
    pub(super) identity: &'a Option<SpannedText>,
    pub(super) known_hosts: &'a Option<SpannedText>,
}

impl CheckContext<'_> {
    pub(super) fn read_ssh(&self, raw: &RawSsh<'_>) -> Result<SshSettings, ConfigError> {
        let (user, address) = self.read_ssh_login(self.require("ssh", raw.ssh)?)?;
        let identity = SecretRef::File(self.read_ssh_path(self.require("identity", raw.identity)?)?);
        let known_hosts = self.read_ssh_path(self.require("known_hosts", raw.known_hosts)?)?;
        Ok(SshSettings { user, address, identity_file: identity, known_hosts })
    }

    pub(super) fn read_blocked_addresses(
        &self,
        raw: &Option<Spanned<Vec<SpannedText>>>,
        ssh: Option<&SshSettings>,
    ) -> Result<Vec<IpAddr>, ConfigError> {
        // The host's heartbeat addresses would be an unsafe default: the host may reach its storage through
        // other addresses, which would stay open.
        let list = self.require("addresses", raw)?;
        if !(1..=ADDRESSES_MAX).contains(&list.get_ref().len()) {
            let message = format!("`addresses` has {} entries", list.get_ref().len());
            let help = format!(
                "write 1 to {ADDRESSES_MAX} addresses: all addresses of the fenced host and its VMs that must be blocked"
            );
            return Err(self.error(list.span(), message, help));
        }

        let mut addresses = Vec::new();
        let fenced_host = &self.host.name;
        let help = "write the addresses of the host that this device fences";
        for text in list.get_ref() {
            let address = self.read_blocked_address(text)?;
            let mut others = self.hosts.iter().filter(|other| other.id != self.host.id);
            if let Some(other) =
                others.find(|other| other.link_addresses.iter().any(|link| link.ip() == address))
            {
                let other = &other.name;
                let message = format!(
                    "{address} belongs to host `{other}`, but this device fences host `{fenced_host}`"
                );
                return Err(self.error(text.span(), message, help));
            }
            if ssh.is_some_and(|ssh| ssh.address.ip() == address) {
                let message = format!(
                    "{address} belongs to the host in `ssh`, but this device fences host `{fenced_host}`"
                );
                return Err(self.error(text.span(), message, help));
            }
            addresses.push(address);
        }
        addresses.sort();
        addresses.dedup();
        Ok(addresses)
    }
}

impl ConfigReader<'_> {
    fn read_ssh_login(&self, text: &SpannedText) -> Result<(String, SocketAddr), ConfigError> {
        let login = text.get_ref();
        if let Some((user, address)) = login.split_once('@')
            && is_valid_user(user)
            && let Some(address) = parse_ssh_address(address)
        {
            return Ok((user.to_owned(), address));
        }
        let message = format!("`{}` is not a valid SSH login", printable(login));
        let help = "write a user and a numeric address, such as \"palisade@10.77.1.9\" or \"palisade@[fd00::9]:2222\"";
        Err(self.error(text.span(), message, help))
    }

    /// Reads an absolute path without characters that the SSH client would interpret.
    fn read_ssh_path(&self, text: &SpannedText) -> Result<PathBuf, ConfigError> {
        let path = self.read_absolute_path(text)?;
        if text.get_ref().bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte)) {
            return Ok(path);
        }
        let message = format!(
            "the path `{}` contains characters that the SSH client would interpret",
            printable(text.get_ref())
        );
        Err(self.error(text.span(), message, "use letters, digits, slashes, dots, hyphens and underscores"))
    }

    fn read_blocked_address(&self, text: &SpannedText) -> Result<IpAddr, ConfigError> {
        let address: Option<IpAddr> = text.get_ref().parse().ok();
        let is_single_host = |address: &IpAddr| {
            let is_broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
            let is_special = address.is_unspecified() || address.is_multicast() || address.is_loopback();
            !is_special && !is_broadcast && address.to_canonical() == *address
        };
        address.filter(is_single_host).ok_or_else(|| {
            let message = format!("`{}` is not a valid host address", printable(text.get_ref()));
            self.error(text.span(), message, "write numeric addresses of single hosts, such as \"10.0.0.2\"")
        })
    }
}

fn is_valid_user(user: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"_.-".contains(&byte);
    user.starts_with(|first: char| first.is_ascii_lowercase() || first == '_')
        && user.bytes().all(is_allowed)
        && user.len() <= USER_MAX
}

/// Parses a unicast IP address with an optional port.
fn parse_ssh_address(text: &str) -> Option<SocketAddr> {
    let without_brackets = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    let address = match without_brackets.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, DEFAULT_PORT),
        Err(_) => text.parse().ok()?,
    };
    // An IPv6 scope ID would be lost when the address is passed to the SSH client.
    let has_scope_id = matches!(address, SocketAddr::V6(address) if address.scope_id() != 0);
    if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 || has_scope_id {
        return None;
    }
    Some(address)
}
