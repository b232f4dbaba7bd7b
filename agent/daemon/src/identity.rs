//! Reads the ID of the current boot, the ID of this machine, and the kernel's clocks.
//!
//! The agent finds its own host in the shared configuration by the machine ID. There is deliberately no way
//! to override that ID, so that two machines cannot act as the same host by mistake.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use nix::time::{ClockId, clock_gettime};
use palisade_config::{Cluster, Host, MachineId};
use palisade_os::file::ReadError;
use palisade_os::host;

const PRODUCT_UUID_PATH: &str = "/sys/class/dmi/id/product_uuid";
const MACHINE_ID_PATH: &str = "/etc/machine-id";

/// The kernel's random ID for the current boot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootId(String);

impl BootId {
    /// Returns the ID as a lower-case UUID.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
impl BootId {
    /// Returns a made-up ID.
    pub(crate) fn for_test(fill: char) -> Self {
        Self(fill.to_string().repeat(36))
    }
}

#[cfg(feature = "fuzz")]
impl BootId {
    /// Returns a made-up ID.
    pub(crate) fn for_fuzz() -> Self {
        Self("01234567-89ab-cdef-0123-456789abcdef".to_owned())
    }
}

impl fmt::Display for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The boot ID or the machine ID cannot be determined.
#[derive(Debug)]
pub enum IdentityError {
    /// The file cannot be read.
    Read {
        /// The path of the file.
        path: PathBuf,
        /// What the operator can do about the error.
        hint: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// The file does not contain a valid, unique UUID.
    Malformed {
        /// The path of the file.
        path: PathBuf,
        /// The content of the file.
        found: String,
        /// What the operator can do about the error.
        hint: &'static str,
    },
}

impl fmt::Display for IdentityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { path, hint, source } => write!(f, "{}: {source}. {hint}", path.display()),
            Self::Malformed { path, found, hint } => {
                write!(f, "{}: expected this machine's UUID, found {found:?}. {hint}", path.display())
            }
        }
    }
}

impl std::error::Error for IdentityError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Read { source, .. } => Some(source),
            Self::Malformed { .. } => None,
        }
    }
}

/// Returns the ID of the current boot.
pub fn boot_id() -> Result<BootId, IdentityError> {
    let hint = "Mount /proc";
    let text = host::boot_id().map_err(|ReadError { path, error }| IdentityError::Read {
        path,
        hint,
        source: error,
    })?;
    parse_uuid(text, Path::new(host::BOOT_ID_PATH), hint).map(BootId)
}

/// Returns the UUID that is compared with `machine` in the configuration. This is the DMI product UUID, or
/// the content of `/etc/machine-id` if the firmware has no valid one.
pub fn machine_uuid() -> Result<String, IdentityError> {
    read_machine_uuid(Path::new(PRODUCT_UUID_PATH), Path::new(MACHINE_ID_PATH))
}

/// Finds this machine among the configured hosts.
pub fn find_local_host(cluster: &Cluster) -> Option<&Host> {
    cluster.host_of_machine(MachineId::parse(&machine_uuid().ok()?)?)
}

fn read_machine_uuid(product_uuid_path: &Path, machine_id_path: &Path) -> Result<String, IdentityError> {
    let hint = "Run the same command as root";
    match read_uuid(product_uuid_path, hint) {
        // Some boards have a placeholder UUID, which `MachineId::parse` rejects because it is not unique.
        Ok(uuid) if MachineId::parse(&uuid).is_some() => return Ok(uuid),
        Ok(_) | Err(IdentityError::Malformed { .. }) => {}
        Err(IdentityError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let hint =
        "The firmware has no valid UUID either, so run `systemd-machine-id-setup` to create a machine ID";
    let text = read_line(machine_id_path, hint)?;
    let malformed =
        || IdentityError::Malformed { path: machine_id_path.to_owned(), found: text.clone(), hint };
    Ok(MachineId::parse(&text).ok_or_else(malformed)?.to_string())
}

fn read_line(path: &Path, hint: &'static str) -> Result<String, IdentityError> {
    let text = std::fs::read_to_string(path).map_err(|source| IdentityError::Read {
        path: path.to_owned(),
        hint,
        source,
    })?;
    Ok(text.trim().chars().take(64).collect())
}

fn read_uuid(path: &Path, hint: &'static str) -> Result<String, IdentityError> {
    parse_uuid(read_line(path, hint)?, path, hint)
}

fn parse_uuid(text: String, path: &Path, hint: &'static str) -> Result<String, IdentityError> {
    let uuid = text.to_ascii_lowercase();
    let group_lengths = uuid.split('-').map(str::len);
    let is_hex = uuid.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit());
    if is_hex && group_lengths.eq([8, 4, 4, 4, 12]) {
        Ok(uuid)
    } else {
        Err(IdentityError::Malformed { path: path.to_owned(), found: text, hint })
    }
}

/// Returns `CLOCK_BOOTTIME` in microseconds. This clock keeps running during a suspend. The sequence numbers
/// of an agent's heartbeats start at this value.
pub(crate) fn boottime_us() -> u64 {
    read_us(ClockId::CLOCK_BOOTTIME)
}

/// Returns `CLOCK_BOOTTIME` in milliseconds.
pub(crate) fn boottime_ms() -> u64 {
    boottime_us() / 1000
}

/// Returns `CLOCK_MONOTONIC` in microseconds. The difference from [`boottime_us`] grows when the host is
/// suspended.
pub(crate) fn monotonic_us() -> u64 {
    read_us(ClockId::CLOCK_MONOTONIC)
}

/// Returns `CLOCK_MONOTONIC_RAW` in microseconds. The lifetime of quorum votes is measured on this clock,
/// because NTP does not adjust its rate.
pub(crate) fn monotonic_raw_us() -> u64 {
    read_us(ClockId::CLOCK_MONOTONIC_RAW)
}

fn read_us(clock: ClockId) -> u64 {
    // Every supported kernel has these clocks, so the call cannot fail. The fallback is 0 because that is
    // never later than the true time.
    clock_gettime(clock).map_or(0, |time| {
        let seconds = u64::try_from(time.tv_sec()).unwrap_or(0);
        let nanos = u64::try_from(time.tv_nsec()).unwrap_or(0);
        seconds.saturating_mul(1_000_000).saturating_add(nanos / 1000)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temp_file(text: &str) -> (crate::testing::TempDir, PathBuf) {
        let dir = crate::testing::TempDir::new();
        let path = dir.path().join("uuid");
        std::fs::write(&path, text).unwrap();
        (dir, path)
    }

    #[test]
    fn the_boot_id_is_a_stable_uuid() {
        assert_eq!(boot_id().unwrap().as_str().len(), 36);
        assert_eq!(boot_id().unwrap(), boot_id().unwrap());
    }

    #[test]
    fn the_machine_id_is_used_if_the_product_uuid_is_invalid_or_missing() {
        let (_dir, machine_id_path) = temp_file("0123456789abcdef0123456789abcdef\n");
        let uuid_for_product = |product: &str| {
            let (_dir, path) = temp_file(product);
            read_machine_uuid(&path, &machine_id_path).unwrap()
        };
        assert_eq!(
            uuid_for_product("4C4C4544-0051-3510-8052-B4C04F4D3132\n"),
            "4c4c4544-0051-3510-8052-b4c04f4d3132"
        );
        for placeholder in [
            "00000000-0000-0000-0000-000000000000\n",
            "FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF\n",
            "03000200-0400-0500-0006-000700080009\n",
            "Not Settable\n",
            "",
        ] {
            assert_eq!(
                uuid_for_product(placeholder),
                "01234567-89ab-cdef-0123-456789abcdef",
                "{placeholder}"
            );
        }
        let absent = Path::new("/nonexistent/product_uuid");
        assert_eq!(read_machine_uuid(absent, &machine_id_path).unwrap(), uuid_for_product(""));
        let error = read_machine_uuid(absent, Path::new("/nonexistent/machine-id")).unwrap_err().to_string();
        assert!(
            error.contains("/nonexistent/machine-id") && error.contains("systemd-machine-id-setup"),
            "{error}"
        );
    }

    #[test]
    fn clocks_never_run_backwards() {
        let boot = boottime_us();
        let raw = monotonic_raw_us();
        let mono = monotonic_us();
        assert!(boot > 0 && raw > 0 && mono > 0);
        assert!(boottime_us() >= boot && monotonic_raw_us() >= raw && monotonic_us() >= mono);
        assert!(boottime_ms() >= boot / 1000);
    }
}
