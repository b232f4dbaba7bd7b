//! Cuts a host off from the network by disabling its port on a managed switch, through SNMP (`ifAdminStatus`
//! in IF-MIB, RFC 2863).
//!
//! The driver changes a port only if the port's description (`ifAlias`) matches the configured one (SAFE-4).
//! The driver supports SNMPv2c, and SNMPv3 with both authentication and encryption.
//!
//! This module has its own SNMP client, because the only maintained Rust client, `snmp2` 0.5, is not safe for
//! fencing. That crate treats a late response as an error of the next request, accepts a boot count from
//! unauthenticated reports, writes through a shared reference, and neither wipes passwords nor hides them
//! from debug output.
//!
//! The submodules, from the lowest layer up:
//! - `ber`, `message` and `usm` encode and decode ASN.1 values, SNMP messages and SNMPv3 security.
//! - `codec` interprets the state of a port.
//! - `session` exchanges messages over UDP.
//! - `driver` implements the fence commands.

mod ber;
mod codec;
mod driver;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod message;
mod session;
mod usm;

use palisade_config::{SecretRef, SnmpLogin, Switch as Settings};

use crate::Secret;
use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;

pub use driver::SwitchDriver;

/// The settings of one switch port, with the secrets of the login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchConfig {
    settings: Settings,
    login: SnmpLogin<Secret>,
}

impl SwitchConfig {
    /// Loads the secrets that `settings` refer to.
    ///
    /// # Errors
    /// Fails if a secret cannot be read, or is too short for its version of SNMP.
    pub fn new(
        settings: Settings,
        load_secret: &dyn Fn(&SecretRef) -> Result<Secret, String>,
    ) -> Result<Self, String> {
        let login = match &settings.login {
            SnmpLogin::Community(community) => SnmpLogin::Community(load_secret(community)?),
            SnmpLogin::User { user, auth, auth_password, priv_password } => SnmpLogin::User {
                user: user.clone(),
                auth: *auth,
                auth_password: load_secret(auth_password)?,
                priv_password: load_secret(priv_password)?,
            },
        };
        match &login {
            SnmpLogin::Community(community) if community.is_empty() => {
                return Err("the SNMP community is empty".to_owned());
            }
            SnmpLogin::Community(_) => {}
            SnmpLogin::User { auth_password, priv_password, .. } => {
                let passwords = [("auth_password", auth_password), ("priv_password", priv_password)];
                let min_len = usm::MIN_PASSWORD_LEN;
                if let Some((name, _)) = passwords.into_iter().find(|(_, password)| password.len() < min_len)
                {
                    return Err(format!("{name} must have at least {min_len} bytes for SNMPv3"));
                }
            }
        }
        Ok(Self { settings, login })
    }
}

impl DeviceSettings for Settings {
    type Config = SwitchConfig;
    type Driver = SwitchDriver;

    fn driver_config(&self, context: &DriverContext<'_>) -> Result<SwitchConfig, String> {
        SwitchConfig::new(self.clone(), context.load_secret)
    }

    fn open_driver(config: SwitchConfig, _: Option<FenceSender>) -> SwitchDriver {
        SwitchDriver::new(config)
    }
}

#[cfg(test)]
mod tests {
    use palisade_config::DeviceKind;

    use super::*;
    use crate::configured::configured;

    #[test]
    fn rejects_an_empty_community_and_short_snmpv3_passwords() {
        // This stand-in for reading a file uses the file's name as the secret.
        let load_secret = |reference: &SecretRef| {
            let SecretRef::File(path) = reference else { unreachable!() };
            Ok(Secret::new(path.to_str().unwrap().as_bytes()[1..].to_vec()))
        };
        let config = |login: &str| {
            let settings = format!("address = \"10.77.1.50:161\"\nport = 1\n{login}");
            let DeviceKind::Switch(settings) = configured("switch", &settings) else { unreachable!() };
            SwitchConfig::new(settings, &load_secret).map(drop)
        };
        let community = |community: &str| config(&format!("community = {{ file = \"/{community}\" }}"));
        assert_eq!(community("c"), Ok(()));
        assert_eq!(community(""), Err("the SNMP community is empty".to_owned()));
        let user = |auth: &str, privacy: &str| {
            config(&format!(
                "user = \"palisade\"\nauth_password = {{ file = \"/{auth}\" }}\npriv_password = {{ file = \"/{privacy}\" }}"
            ))
        };
        assert_eq!(user("12345678", "12345678"), Ok(()));
        for (auth, privacy, setting) in
            [("1234567", "12345678", "auth_password"), ("12345678", "", "priv_password")]
        {
            assert_eq!(user(auth, privacy), Err(format!("{setting} must have at least 8 bytes for SNMPv3")));
        }
    }
}
