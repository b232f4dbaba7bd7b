//! The device kind `hypervisor`, for a host that is itself a virtual machine. The host is powered off through
//! QEMU's monitor protocol (QMP) or through libvirt.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use palisade_ladder::{DeviceIdentity, FenceEffect};
use palisade_proto::Duration;
use serde::Deserialize;

use super::kind::{DeviceConflict, DeviceDefinition, DeviceHints, DevicePair, DeviceProperties};
use super::raw::CheckContext;
use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::setting::Setting;

/// The maximum length of a libvirt URI. All documented URIs are much shorter.
const URI_MAX: usize = 512;

/// The hypervisor that runs a virtual host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Hypervisor {
    /// How to reach the hypervisor.
    pub transport: HypervisorTransport,
    /// The UUID that identifies the virtual machine, as 32 lower-case hexadecimal digits. The machine sees
    /// the same value as its DMI product UUID. Factory defaults are rejected, and no two hosts have the same
    /// UUID.
    pub uuid: DeviceIdentity,
}

/// How to reach a hypervisor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HypervisorTransport {
    /// The virtual machine's QEMU monitor, on a local Unix socket (`-qmp unix:PATH,server=on,wait=off`).
    QmpSocket(PathBuf),
    /// The virtual machine's QEMU monitor, on a TCP address without a login (`-qmp
    /// tcp:ADDRESS,server=on,wait=off`).
    QmpAddress(SocketAddr),
    /// A libvirt URI. Validation ensures that `virsh` cannot mistake it for an option.
    Libvirt(String),
}

impl fmt::Display for HypervisorTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::QmpSocket(path) => write!(f, "{}", path.display()),
            Self::QmpAddress(address) => write!(f, "{address}"),
            Self::Libvirt(uri) => f.write_str(uri),
        }
    }
}

impl DeviceProperties for Hypervisor {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Power
    }

    fn location(&self) -> String {
        self.transport.to_string()
    }

    fn hints(&self) -> DeviceHints {
        DeviceHints {
            no_answer: "Check that QEMU or libvirt is running and that no other client is connected to the QEMU monitor",
            wrong_identity: "correct `qmp` or `libvirt`, or `uuid`",
            no_permission: "give the account permission to power off virtual machines",
            success_message: "the hypervisor answers. UUID of the virtual machine:",
        }
    }

    fn uuid(&self) -> Option<&DeviceIdentity> {
        Some(&self.uuid)
    }

    fn has_fast_read(&self) -> bool {
        match self.transport {
            HypervisorTransport::QmpSocket(_) | HypervisorTransport::QmpAddress(_) => true,
            HypervisorTransport::Libvirt(_) => false,
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    qmp: Option<SpannedText>,
    libvirt: Option<SpannedText>,
    uuid: Option<SpannedText>,
}

impl DeviceDefinition for Hypervisor {
    const NAME: &'static str = "hypervisor";
    const SETTINGS: &'static [Setting] = &[
        Setting::new("qmp", "path, or address with port", "none", "\"10.0.0.9:4444\"")
            .with_description("the VM's QMP monitor. Set either `qmp` or `libvirt`"),
        Setting::new("libvirt", "URI", "none", "\"qemu+ssh://palisade@10.0.0.9/system\"")
            .with_description("the URI of the libvirt running the VM"),
        Setting::new("uuid", "UUID", "the host's `machine`", "\"4c4c4544-0051-3510-8052-b4c04f4d3132\"")
            .with_description("the VM's UUID, as the hypervisor reports it"),
    ];
    /// With libvirt over SSH, reading the state and switching the power take three logins.
    const DEADLINE: Duration = Duration::secs(6);

    type Raw = Raw;

    fn from_raw(raw: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let transport = match (&raw.qmp, &raw.libvirt) {
            (Some(qmp), None) => context.read_qmp_monitor(qmp)?,
            (None, Some(uri)) => HypervisorTransport::Libvirt(context.read_libvirt_uri(uri)?),
            (Some(_), Some(uri)) => {
                let message = "`qmp` and `libvirt` cannot be used together";
                let help = "remove `qmp` if libvirt runs the virtual machine. Otherwise, remove `libvirt`";
                return Err(context.error(uri.span(), message, help));
            }
            (None, None) => {
                let help = "add `qmp` (the QMP monitor of the virtual machine) or `libvirt` (the URI of the libvirt that runs the virtual machine)";
                return Err(context.missing_settings_error(&["qmp", "libvirt"], help));
            }
        };
        Ok(Self { transport, uuid: context.read_machine_uuid(raw.uuid.as_ref())? })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_text(Self::NAME);
        canonical.write_text(match &self.transport {
            HypervisorTransport::QmpSocket(_) | HypervisorTransport::QmpAddress(_) => "qmp",
            HypervisorTransport::Libvirt(_) => "libvirt",
        });
        canonical.write_text(&self.transport.to_string());
        canonical.write_text(&self.uuid.0);
    }

    fn conflict_with(&self, earlier: &Self, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        if self.uuid == earlier.uuid {
            return pair.shared_target_conflict("machine UUID", "uuid", "write the UUID of the fenced host");
        }
        // One libvirt can run several hosts, but a QEMU monitor belongs to a single virtual machine.
        let shares_monitor =
            self.transport == earlier.transport && !matches!(self.transport, HypervisorTransport::Libvirt(_));
        if !shares_monitor {
            return None;
        }
        let help = "write the path or address of the fenced host's QMP monitor";
        pair.shared_target_conflict("monitor", "qmp", help)
    }

    fn warning(&self) -> Option<String> {
        let HypervisorTransport::QmpAddress(address) = &self.transport else { return None };
        Some(format!(
            "QMP has no authentication over TCP, so anyone who can reach {address} controls the virtual machine. Let only the hosts of the cluster reach this address"
        ))
    }
}

impl ConfigReader<'_> {
    fn read_qmp_monitor(&self, text: &SpannedText) -> Result<HypervisorTransport, ConfigError> {
        if text.get_ref().starts_with('/') {
            return Ok(HypervisorTransport::QmpSocket(self.read_absolute_path(text)?));
        }
        Ok(HypervisorTransport::QmpAddress(self.read_address(text, "address of a QEMU monitor")?))
    }

    fn read_libvirt_uri(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let uri = text.get_ref();
        let authority =
            uri.split_once("://").map_or("", |(_, rest)| rest.split('/').next().unwrap_or_default());
        if authority.rsplit_once('@').is_some_and(|(user, _)| user.contains(':')) {
            // SAFE-6: the URI is passed as an argument to `virsh`, where every local user can read it.
            let help = "remove the password, and let virsh log in with an SSH key or a certificate";
            return Err(self.error(text.span(), "the libvirt URI contains a password", help));
        }

        let scheme = uri.split_once(':').map_or("", |(scheme, _)| scheme);
        let is_scheme_byte = |byte: u8| byte.is_ascii_lowercase() || b"+".contains(&byte);
        if scheme.starts_with(|first: char| first.is_ascii_lowercase())
            && scheme.bytes().all(is_scheme_byte)
            && uri.len() <= URI_MAX
            && uri.bytes().all(|byte| byte.is_ascii_graphic())
        {
            return Ok(uri.clone());
        }
        let message = format!("`{}` is not a valid libvirt URI", printable(uri));
        Err(self.error(text.span(), message, "write a URI such as \"qemu+ssh://palisade@10.77.1.9/system\""))
    }
}
