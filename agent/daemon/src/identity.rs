//! Who this host is: its boot, its machine, its clocks. Reads what the kernel says and nothing else;
//! there is no option to say otherwise.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use nix::time::{ClockId, clock_gettime};
use palisade_config::{Cluster, Host, MachineId};
use palisade_os::file::ReadError;
use palisade_os::host;

const PRODUCT_UUID: &str = "/sys/class/dmi/id/product_uuid";
const MACHINE_ID: &str = "/etc/machine-id";

/// The kernel's name for this boot: another one after each reboot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootId(String);

impl BootId {
    /// As the kernel prints it: `01234567-89ab-...` in lower case.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
impl BootId {
    /// A boot that never was.
    pub(crate) fn for_test(fill: char) -> Self {
        Self(fill.to_string().repeat(36))
    }
}

#[cfg(feature = "fuzz")]
impl BootId {
    /// A boot that never was.
    pub(crate) fn for_fuzz() -> Self {
        Self("01234567-89ab-cdef-0123-456789abcdef".to_owned())
    }
}

impl fmt::Display for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// This host cannot tell who it is.
#[derive(Debug)]
pub enum IdentityError {
    /// The file cannot be read.
    Read {
        /// Which file.
        path: PathBuf,
        /// The way out.
        way_out: &'static str,
        /// The kernel's answer.
        source: io::Error,
    },
    /// The file does not hold a UUID of its own.
    Malformed {
        /// Which file.
        path: PathBuf,
        /// Its content.
        found: String,
        /// The way out.
        way_out: &'static str,
    },
}

impl fmt::Display for IdentityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { path, way_out, source } => write!(f, "{}: {source}. {way_out}", path.display()),
            Self::Malformed { path, found, way_out } => {
                write!(f, "{}: expected this machine's UUID, found {found:?}. {way_out}", path.display())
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

/// This boot's id.
pub fn boot_id() -> Result<BootId, IdentityError> {
    let way_out = "Mount /proc";
    let text = host::boot_id().map_err(|ReadError { path, error }| IdentityError::Read {
        path,
        way_out,
        source: error,
    })?;
    as_uuid(text, Path::new(host::BOOT_ID_PATH), way_out).map(BootId)
}

/// The UUID that is compared with `machine` in the configuration: the DMI product UUID or, if the maker of the board has set none, the id
/// that the system got when it was installed.
pub fn machine_uuid() -> Result<String, IdentityError> {
    read_machine(Path::new(PRODUCT_UUID), Path::new(MACHINE_ID))
}

/// The host of the cluster that this machine is, if any.
pub fn find_local_host(cluster: &Cluster) -> Option<&Host> {
    cluster.host_of_machine(MachineId::parse(&machine_uuid().ok()?)?)
}

fn read_machine(product: &Path, installed: &Path) -> Result<String, IdentityError> {
    let way_out = "Run the same command as root";
    match read_uuid(product, way_out) {
        // Boards leave the factory with blank ones; two such machines could not be told apart.
        Ok(uuid) if MachineId::parse(&uuid).is_some() => return Ok(uuid),
        Ok(_) | Err(IdentityError::Malformed { .. }) => {}
        Err(IdentityError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let way_out =
        "The firmware has no valid UUID either, so run `systemd-machine-id-setup` to create a machine ID";
    let text = read_line(installed, way_out)?;
    let malformed = || IdentityError::Malformed { path: installed.to_owned(), found: text.clone(), way_out };
    Ok(MachineId::parse(&text).ok_or_else(malformed)?.to_string())
}

fn read_line(path: &Path, way_out: &'static str) -> Result<String, IdentityError> {
    let text = std::fs::read_to_string(path).map_err(|source| IdentityError::Read {
        path: path.to_owned(),
        way_out,
        source,
    })?;
    Ok(text.trim().chars().take(64).collect())
}

fn read_uuid(path: &Path, way_out: &'static str) -> Result<String, IdentityError> {
    as_uuid(read_line(path, way_out)?, path, way_out)
}

fn as_uuid(text: String, path: &Path, way_out: &'static str) -> Result<String, IdentityError> {
    let uuid = text.to_ascii_lowercase();
    let lengths = uuid.split('-').map(str::len);
    let hex = uuid.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit());
    if hex && lengths.eq([8, 4, 4, 4, 12]) {
        Ok(uuid)
    } else {
        Err(IdentityError::Malformed { path: path.to_owned(), found: text, way_out })
    }
}

/// CLOCK_BOOTTIME in microseconds: where a process's `seq` starts. Goes on while the host sleeps.
pub(crate) fn boottime_us() -> u64 {
    read_us(ClockId::CLOCK_BOOTTIME)
}

/// CLOCK_BOOTTIME in milliseconds.
pub(crate) fn boottime_ms() -> u64 {
    boottime_us() / 1000
}

/// CLOCK_MONOTONIC in microseconds; `boottime_us` minus this grows when the host has slept.
pub(crate) fn monotonic_us() -> u64 {
    read_us(ClockId::CLOCK_MONOTONIC)
}

/// CLOCK_MONOTONIC_RAW in microseconds: the clock of the leases, which nothing slews.
pub(crate) fn monotonic_raw_us() -> u64 {
    read_us(ClockId::CLOCK_MONOTONIC_RAW)
}

fn read_us(clock: ClockId) -> u64 {
    // These clocks are in every kernel that boots us; 0 (never later than the truth) stands for the impossible error.
    clock_gettime(clock).map_or(0, |time| {
        let seconds = u64::try_from(time.tv_sec()).unwrap_or(0);
        let nanos = u64::try_from(time.tv_nsec()).unwrap_or(0);
        seconds.saturating_mul(1_000_000).saturating_add(nanos / 1000)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> (crate::testing::TempDir, PathBuf) {
        let dir = crate::testing::TempDir::new();
        let path = dir.path().join("uuid");
        std::fs::write(&path, text).unwrap();
        (dir, path)
    }

    #[test]
    fn a_boot_has_a_name() {
        assert_eq!(boot_id().unwrap().as_str().len(), 36);
        assert_eq!(boot_id().unwrap(), boot_id().unwrap());
    }

    #[test]
    fn a_machine_without_a_uuid_of_its_own_is_known_by_its_installation() {
        let (_dir, installed) = file("0123456789abcdef0123456789abcdef\n");
        let of = |product: &str| {
            let (_dir, path) = file(product);
            read_machine(&path, &installed).unwrap()
        };
        assert_eq!(of("4C4C4544-0051-3510-8052-B4C04F4D3132\n"), "4c4c4544-0051-3510-8052-b4c04f4d3132");
        for none in [
            "00000000-0000-0000-0000-000000000000\n",
            "FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF\n",
            "03000200-0400-0500-0006-000700080009\n",
            "Not Settable\n",
            "",
        ] {
            assert_eq!(of(none), "01234567-89ab-cdef-0123-456789abcdef", "{none}");
        }
        let absent = Path::new("/nonexistent/product_uuid");
        assert_eq!(read_machine(absent, &installed).unwrap(), of(""));
        let said = read_machine(absent, Path::new("/nonexistent/machine-id")).unwrap_err().to_string();
        assert!(
            said.contains("/nonexistent/machine-id") && said.contains("systemd-machine-id-setup"),
            "{said}"
        );
    }

    #[test]
    fn clocks_never_run_backwards() {
        let (boot, raw, mono) = (boottime_us(), monotonic_raw_us(), monotonic_us());
        assert!(boot > 0 && raw > 0 && mono > 0);
        assert!(boottime_us() >= boot && monotonic_raw_us() >= raw && monotonic_us() >= mono);
        assert!(boottime_ms() >= boot / 1000);
    }
}
