//! The device kind `haproxy`, which isolates a host by disabling its server in an HAProxy load balancer.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use palisade_ladder::FenceEffect;
use palisade_proto::Duration;
use serde::Deserialize;

use super::kind::{DeviceConflict, DeviceDefinition, DeviceHints, DevicePair, DeviceProperties};
use super::raw::CheckContext;
use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::setting::Setting;

/// The longest name of a backend or server. Real names are much shorter.
const NAME_MAX: usize = 255;

/// A host's server in a load balancer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HaProxy {
    /// Where the load balancer's runtime API listens.
    pub socket: HaProxySocket,
    /// The backend's name, which contains no character that would terminate a runtime API command.
    pub backend: String,
    /// The server's name in the backend, with the same restriction on characters. No two hosts have the same
    /// server.
    pub server: String,
    /// The server's address, which identifies the server. No two hosts have the same address.
    pub server_address: IpAddr,
}

/// Where the runtime API of a load balancer listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HaProxySocket {
    /// A Unix socket on this host (`stats socket PATH level admin`).
    Path(PathBuf),
    /// A TCP address (`stats socket ipv4@ADDRESS level admin`), which needs no login.
    Address(SocketAddr),
}

impl fmt::Display for HaProxySocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Address(address) => write!(f, "{address}"),
        }
    }
}

impl DeviceProperties for HaProxy {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Network
    }

    fn location(&self) -> String {
        format!("{} {}/{}", self.socket, self.backend, self.server)
    }

    fn hints(&self) -> DeviceHints {
        DeviceHints {
            no_answer: "Check that HAProxy is running and listens on the path or address in `socket`",
            wrong_identity: "correct the server's name, or `server_address`",
            no_permission: "add `level admin` to the `stats socket` line in haproxy.cfg",
            success_message: "HAProxy accepts admin commands. Server address:",
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    socket: Option<SpannedText>,
    backend: Option<SpannedText>,
    server: Option<SpannedText>,
    server_address: Option<SpannedText>,
}

impl DeviceDefinition for HaProxy {
    const NAME: &'static str = "haproxy";
    const SETTINGS: &'static [Setting] = &[
        Setting::required("socket", "path, or address with port", "\"10.0.0.9:9999\"")
            .with_description("HAProxy's runtime API. Its `stats socket` line needs `level admin`"),
        Setting::required("backend", "text", "\"web\"").with_description("the backend in haproxy.cfg"),
        Setting::required("server", "text", "\"b\"")
            .with_description("the fenced host's `server` name in haproxy.cfg"),
        Setting::required("server_address", "address", "\"10.0.0.2\"")
            .with_description("the address in haproxy.cfg that identifies the server"),
    ];
    const DEADLINE: Duration = Duration::secs(4);

    type Raw = Raw;

    fn from_raw(raw: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let socket = context.require("socket", &raw.socket)?;
        let socket = if socket.get_ref().starts_with('/') {
            HaProxySocket::Path(context.read_absolute_path(socket)?)
        } else {
            HaProxySocket::Address(context.read_address(socket, "address of HAProxy's runtime API")?)
        };
        Ok(Self {
            socket,
            backend: context.read_haproxy_name(context.require("backend", &raw.backend)?)?,
            server: context.read_haproxy_name(context.require("server", &raw.server)?)?,
            server_address: context
                .read_server_address(context.require("server_address", &raw.server_address)?)?,
        })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_text(Self::NAME);
        canonical.write_text(&self.socket.to_string());
        canonical.write_text(&self.backend);
        canonical.write_text(&self.server);
        canonical.write_text(&self.server_address.to_string());
    }

    fn conflict_with(&self, earlier: &Self, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        if (&self.socket, &self.backend, &self.server) == (&earlier.socket, &earlier.backend, &earlier.server)
        {
            return Some(pair.duplicate_conflict(
                "server",
                "correct `server`, or remove one of the two identical devices",
            ));
        }
        if self.server_address != earlier.server_address {
            return None;
        }
        let help = "write the address from the fenced host's `server` line in haproxy.cfg";
        pair.shared_target_conflict("server address", "server_address", help)
    }

    fn warning(&self) -> Option<String> {
        Some(match &self.socket {
            HaProxySocket::Address(address) => format!(
                "HAProxy's runtime API has no authentication over TCP, so anyone who can reach {address} controls HAProxy. Let only the hosts of the cluster reach this address"
            ),
            // With a local socket, the result of a fence depends on which host carries it out.
            HaProxySocket::Path(path) => format!(
                "`socket` is a path ({}), so Palisade uses the HAProxy on the host that carries out the fence. If several hosts run HAProxy, write one device for each HAProxy, with the TCP address of its socket",
                path.display()
            ),
        })
    }
}

impl ConfigReader<'_> {
    /// Reads the name of a backend or server, as defined in section 2.2 of HAProxy's configuration manual.
    fn read_haproxy_name(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let name = text.get_ref();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
        if (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
            return Ok(name.clone());
        }
        let message = format!("`{}` is not a valid HAProxy name", printable(name));
        Err(self.error(text.span(), message, "write the name as in haproxy.cfg: letters, digits and -_.:"))
    }

    fn read_server_address(&self, text: &SpannedText) -> Result<IpAddr, ConfigError> {
        match text.get_ref().parse::<IpAddr>() {
            Ok(address) if !address.is_unspecified() && !address.is_multicast() => Ok(address),
            Ok(_) | Err(_) => {
                let message = format!("`{}` is not a valid server address", printable(text.get_ref()));
                let help = "write the numeric address that the server has in haproxy.cfg, without the port";
                Err(self.error(text.span(), message, help))
            }
        }
    }
}
