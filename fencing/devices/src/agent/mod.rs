//! Fence agents of ClusterLabs (FenceAgentAPI): any program that takes `action=off` and the like on its standard input.
//!
//! Decides nothing: it has the agent do `off`, `on` or `status`, and hands back what came. An agent's success is no proof; its
//! status afterwards is the reading (SAFE-4). What cannot be had: a device's own name for itself. The settings alone say which
//! plug, domain or blade is the host's, so [`FenceAgentDriver`] compares what it is given with what the agent says that it understands.
//!
//! From the bottom: `metadata` reads what an agent says of itself, `address_lock` lets one in at a time, `driver` is the device.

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

/// The most options of one agent, secret ones included.
const OPTIONS_MAX: usize = 64;

/// The settings of one fence agent, with its secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceAgentConfig {
    settings: FenceAgent,
    secrets: BTreeMap<String, Secret>,
}

impl FenceAgentConfig {
    /// `load` reads a secret.
    ///
    /// # Errors
    /// A secret cannot be read or used, or the agent has too many options. The text says why.
    pub fn new(
        settings: FenceAgent,
        load: &dyn Fn(&SecretRef) -> Result<Secret, String>,
    ) -> Result<Self, String> {
        let mut secrets = BTreeMap::new();
        for (name, reference) in &settings.secrets {
            secrets.insert(name.clone(), load(reference).map_err(|error| format!("{name}: {error}"))?);
        }
        if settings.options.len() + secrets.len() > OPTIONS_MAX {
            return Err(format!("a fence agent can have at most {OPTIONS_MAX} options"));
        }
        // An agent reads one option per line.
        let is_line = |secret: &Secret| {
            let text = core::str::from_utf8(secret.expose());
            text.is_ok_and(|text| !text.contains(['\n', '\r', '\0']))
        };
        if let Some((name, _)) = secrets.iter().find(|(_, secret)| !is_line(secret)) {
            return Err(format!("the value of {name:?} contains a line break, or is not UTF-8"));
        }
        Ok(Self { settings, secrets })
    }

    /// Where it logs in, by the names that agents have for it.
    fn address(&self) -> Option<String> {
        let option = |names: [&str; 2]| names.iter().find_map(|name| self.settings.options.get(*name));
        let port = option(["ipport", "port"]).filter(|_| self.settings.options.contains_key("plug"));
        let address = option(["ip", "ipaddr"])?;
        Some(format!("{address} {}", port.map_or("", String::as_str)))
    }

    /// What people call it.
    fn name(&self) -> String {
        self.settings.program.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned())
    }
}

impl DeviceSettings for FenceAgent {
    type Config = FenceAgentConfig;
    type Driver = FenceAgentDriver;

    fn driver_config(&self, around: &DriverContext<'_>) -> Result<FenceAgentConfig, String> {
        FenceAgentConfig::new(self.clone(), around.load_secret)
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
    fn a_secret_fits_on_one_line() {
        assert!(config(b"a b=c").is_ok());
        for password in [&b"a\nb"[..], b"a\r", b"\0", b"\xff"] {
            let refused = "the value of \"password\" contains a line break, or is not UTF-8";
            assert_eq!(config(password), Err(refused.to_owned()));
        }
    }

    #[test]
    fn safe_6_a_config_prints_without_its_secrets() {
        assert!(!format!("{:?}", config(b"hunter2").unwrap()).contains("hunter2"));
    }
}
