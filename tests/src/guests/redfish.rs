//! A BMC's web service: sushy-tools' Redfish emulator. It switches no machine.

use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::time::Duration;

use super::process::RackProcess;
use super::{GuestBmc, Rack};
use crate::lab::error::{LabError, Result};
use crate::lab::shell;
use crate::lab::wait;

/// The name to log in with.
pub const USER: &str = "admin";
/// And its password.
pub const PASSWORD: &str = "secret";
/// [`PASSWORD`], as htpasswd writes it with bcrypt.
const USERS: &str = "admin:$2b$04$e59YmiJ3oCWCg3ZNB61O1OQU0Z7SGRdKmBCZMNvuNZXnagKKUZ1Ra\n";
/// HTTPS.
const PORT: u16 = 443;
/// Python starts within two seconds, alone.
const START_LIMIT: Duration = Duration::from_secs(30);

/// A running service, with a certificate that it has signed itself.
#[derive(Debug)]
pub struct RedfishEmulator {
    process: RackProcess,
    address: SocketAddrV4,
}

impl RedfishEmulator {
    /// Starts the service of this BMC, whose one system has this UUID. It takes requests after [`RedfishEmulator::await_ready`].
    ///
    /// # Errors
    /// openssl or the emulator is missing.
    pub fn start(rack: &Rack, bmc: &GuestBmc, uuid: &str) -> Result<Self> {
        let folder = rack.dir().join("redfish");
        shell::make_dir(&folder)?;
        let (dir, address) = (folder.display(), SocketAddrV4::new(*bmc.address().ip(), PORT));
        let [key, certificate] = ["key", "certificate"].map(|file| folder.join(file).display().to_string());
        let new = ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"];
        let named = ["-days", "2", "-subj", "/CN=bmc", "-keyout", &key, "-out", &certificate];
        shell::run("openssl", &[new.as_slice(), &named].concat())?;
        shell::write(&folder.join("users"), USERS, 0o600)?;
        let config = format!(
            "SUSHY_EMULATOR_LISTEN_IP = '{}'\nSUSHY_EMULATOR_LISTEN_PORT = {PORT}\nSUSHY_EMULATOR_STATE_DIR = '{dir}'\n\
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
        let words = [&program.display().to_string(), "--fake", "--config", "config"].map(str::to_owned);
        Ok(Self { process: RackProcess::start(rack, "redfish", &folder, "env", &words)?, address })
    }

    /// Waits until it takes requests.
    ///
    /// # Errors
    /// It does not come up.
    pub fn await_ready(&mut self) -> Result<()> {
        let (process, address) = (&mut self.process, self.address);
        wait::poll_quickly(wait::deadline(START_LIMIT), || {
            process.is_port_open("tcp", address) || process.has_ended()
        });
        if process.is_port_open("tcp", address) {
            return Ok(());
        }
        Err(self.process.error_with_output(format!("sushy-emulator did not open {address}:")))
    }
}
