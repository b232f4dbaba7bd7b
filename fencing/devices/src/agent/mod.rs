//! The driver for ClusterLabs fence agents. A fence agent is a program that controls one kind of device, and
//! reads options such as `action=off` from its standard input (see ClusterLabs' FenceAgentAPI).
//!
//! The driver runs the actions `off`, `on` and `status`. A successful `off` does not prove that the host is
//! off, so a later `status` has to confirm that (SAFE-4).
//!
//! A fence agent cannot report the identity of its device, so only the configured options select the host's
//! outlet, VM or blade. To catch a misspelled option, [`FenceAgentDriver`] checks all option names against
//! the fence agent's metadata.
//!
//! `metadata` parses that metadata, `address_lock` serialises access to a shared device, and `driver`
//! implements the fence commands.

mod address_lock;
mod driver;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod metadata;

use std::collections::BTreeMap;

use palisade_config::{FenceAgent, SecretRef};

pub use driver::FenceAgentDriver;

use crate::Secret;
use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;

/// The maximum number of options for one fence agent, including secret options.
const MAX_OPTIONS: usize = 64;

/// The settings of one fence agent, with its secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceAgentConfig {
    settings: FenceAgent,
    secrets: BTreeMap<String, Secret>,
}

impl FenceAgentConfig {
    /// Loads the secrets that `settings` refer to.
    ///
    /// # Errors
    /// Fails if a secret cannot be read, if a secret is not a single line of UTF-8, or if there are too many
    /// options.
    pub fn new(
        settings: FenceAgent,
        load_secret: &dyn Fn(&SecretRef) -> Result<Secret, String>,
    ) -> Result<Self, String> {
        let mut secrets = BTreeMap::new();
        for (name, reference) in &settings.secrets {
            secrets.insert(name.clone(), load_secret(reference).map_err(|error| format!("{name}: {error}"))?);
        }
        if settings.options.len() + secrets.len() > MAX_OPTIONS {
            return Err(format!("a fence agent can have at most {MAX_OPTIONS} options"));
        }
        // A fence agent reads one option per line, so a line break in a secret would inject another option.
        let is_single_line = |secret: &Secret| {
            let text = core::str::from_utf8(secret.expose());
            text.is_ok_and(|text| !text.contains(['\n', '\r', '\0']))
        };
        if let Some((name, _)) = secrets.iter().find(|(_, secret)| !is_single_line(secret)) {
            return Err(format!("the value of {name:?} contains a line break, or is not UTF-8"));
        }
        Ok(Self { settings, secrets })
    }

    /// Returns the IP address and network port of the device, as a key for its lock. Fence agents accept `ip`
    /// or `ipaddr` for the address, and `ipport` or `port` for the port.
    fn address(&self) -> Option<String> {
        let options = &self.settings.options;
        let first_option = |names: [&str; 2]| names.iter().find_map(|name| options.get(*name));
        // Without `plug`, the option `port` may select the outlet instead of a network port.
        let port = if options.contains_key("plug") { first_option(["ipport", "port"]) } else { None };
        let address = first_option(["ip", "ipaddr"])?;
        Some(format!("{address} {}", port.map_or("", String::as_str)))
    }

    /// Returns the file name of the fence agent, for messages.
    fn name(&self) -> String {
        self.settings.program.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned())
    }
}

impl DeviceSettings for FenceAgent {
    type Config = FenceAgentConfig;
    type Driver = FenceAgentDriver;

    fn driver_config(&self, context: &DriverContext<'_>) -> Result<FenceAgentConfig, String> {
        FenceAgentConfig::new(self.clone(), context.load_secret)
    }

    fn open_driver(config: FenceAgentConfig, _: Option<FenceSender>) -> FenceAgentDriver {
        FenceAgentDriver::new(config)
    }
}

#[cfg(test)]
mod tests {
    use palisade_config::DeviceKind;

    use super::*;
    use crate::configured::configured;

    fn config(password: &[u8]) -> Result<FenceAgentConfig, String> {
        let settings = "agent = \"/x\"\nsecrets = { password = { file = \"/p\" } }";
        let DeviceKind::FenceAgent(settings) = configured("agent", settings) else { unreachable!() };
        FenceAgentConfig::new(settings, &|_| Ok(Secret::new(password.to_vec())))
    }

    #[test]
    fn a_secret_must_be_a_single_line_of_utf8() {
        assert!(config(b"a b=c").is_ok());
        for password in [&b"a\nb"[..], b"a\r", b"\0", b"\xff"] {
            let expected_error = "the value of \"password\" contains a line break, or is not UTF-8";
            assert_eq!(config(password), Err(expected_error.to_owned()));
        }
    }

    #[test]
    fn safe_6_a_config_prints_without_its_secrets() {
        assert!(!format!("{:?}", config(b"hunter2").unwrap()).contains("hunter2"));
    }
}
