//! Runs the Redfish emulator of sushy-tools as the web service of a BMC. The emulator uses its fake driver,
//! so it does not control the power of any guest.

use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::time::Duration;

use super::process::RackProcess;
use super::{GuestBmc, Rack};
use crate::lab::error::{LabError, Result};
use crate::lab::shell;
use crate::lab::wait;

/// The user name for the Redfish login.
pub const USER: &str = "admin";
/// The password of [`USER`].
pub const PASSWORD: &str = "secret";
/// [`PASSWORD`], as htpasswd writes it with bcrypt.
const HTPASSWD: &str = "admin:$2b$04$e59YmiJ3oCWCg3ZNB61O1OQU0Z7SGRdKmBCZMNvuNZXnagKKUZ1Ra\n";
const HTTPS_PORT: u16 = 443;
/// The emulator starts within two seconds on an idle machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A running Redfish service with a self-signed certificate.
#[derive(Debug)]
pub struct RedfishEmulator {
    process: RackProcess,
    address: SocketAddrV4,
}

impl RedfishEmulator {
    /// Starts the service at the address of `bmc`, with a single system that has this UUID. Call
    /// [`RedfishEmulator::await_ready`] before sending requests.
    ///
    /// # Errors
    /// openssl or the emulator is missing.
    pub fn start(rack: &Rack, bmc: &GuestBmc, uuid: &str) -> Result<Self> {
        let folder = rack.dir().join("redfish");
        shell::make_dir(&folder)?;
        let (dir, address) = (folder.display(), SocketAddrV4::new(*bmc.address().ip(), HTTPS_PORT));
        let [key, certificate] = ["key", "certificate"].map(|file| folder.join(file).display().to_string());
        let request_arguments =
            ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"];
        let certificate_arguments = ["-days", "2", "-subj", "/CN=bmc", "-keyout", &key, "-out", &certificate];
        shell::run("openssl", &[request_arguments.as_slice(), &certificate_arguments].concat())?;
        shell::write(&folder.join("users"), HTPASSWD, 0o600)?;
        let config = format!(
            "SUSHY_EMULATOR_LISTEN_IP = '{}'\nSUSHY_EMULATOR_LISTEN_PORT = {HTTPS_PORT}\nSUSHY_EMULATOR_STATE_DIR = '{dir}'\n\
             SUSHY_EMULATOR_SSL_CERT = '{certificate}'\nSUSHY_EMULATOR_SSL_KEY = '{key}'\nSUSHY_EMULATOR_AUTH_FILE = '{dir}/users'\n\
             SUSHY_EMULATOR_FAKE_DRIVER = True\n\
             SUSHY_EMULATOR_FAKE_SYSTEMS = [{{'uuid': '{uuid}', 'name': 'host', 'power_state': 'On', 'nics': []}}]\n",
            address.ip()
        );
        shell::write(&folder.join("config"), &config, 0o644)?;
        let venv = std::env::var_os("PALISADE_PEERS_VENV").map(PathBuf::from);
        let program = venv.unwrap_or_else(|| crate::persistent_dir().join("venv")).join("bin/sushy-emulator");
        if !program.exists() {
            return Err(LabError::new(format!(
                "{} is missing: run tests/peers/install.sh",
                program.display()
            )));
        }
        let arguments = [&program.display().to_string(), "--fake", "--config", "config"].map(str::to_owned);
        Ok(Self { process: RackProcess::start(rack, "redfish", &folder, "env", &arguments)?, address })
    }

    /// Waits until the service accepts connections.
    ///
    /// # Errors
    /// The service does not open its port.
    pub fn await_ready(&mut self) -> Result<()> {
        let (process, address) = (&mut self.process, self.address);
        wait::poll_quickly(wait::deadline(START_TIMEOUT), || {
            process.is_port_open("tcp", address) || process.has_ended()
        });
        if process.is_port_open("tcp", address) {
            return Ok(());
        }
        Err(self.process.error_with_output(format!("sushy-emulator did not open {address}:")))
    }
}
