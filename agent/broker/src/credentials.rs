//! Loads the password and the TLS certificates that a client needs to log in to an MQTT broker.

use std::sync::Arc;

use palisade_config::{Broker, Login, Telemetry};
use palisade_os::secret;
use ring::digest;
use zeroize::Zeroizing;

use crate::tls;

/// A user name and its password.
type UserAndPassword = (String, Zeroizing<String>);

/// The secrets for a session with a broker, from the files that the configuration specifies.
#[derive(Clone, Default)]
pub struct BrokerCredentials {
    /// User and password, if the broker asks for them.
    pub login: Option<UserAndPassword>,
    /// The TLS configuration. `None` unless the broker's address requires TLS.
    pub tls: Option<Arc<rustls::ClientConfig>>,
}

impl BrokerCredentials {
    /// Loads the credentials for the telemetry broker.
    ///
    /// # Errors
    /// A file cannot be read, or is not valid.
    pub fn for_telemetry(telemetry: &Telemetry) -> Result<Self, String> {
        // The fingerprint is not needed, because every reload restarts the telemetry session.
        let mut fingerprint = digest::Context::new(&digest::SHA256);
        Self::load("telemetry", &telemetry.broker, telemetry.login.as_ref(), &mut fingerprint)
    }

    /// Loads the credentials for `broker`, which error messages call "the `purpose` broker". Everything that
    /// is read is added to `fingerprint`, so that the caller can detect whether a reload changed it.
    ///
    /// # Errors
    /// A file cannot be read, or is not valid.
    pub fn load(
        purpose: &str,
        broker: &Broker,
        configured: Option<&Login>,
        fingerprint: &mut digest::Context,
    ) -> Result<Self, String> {
        let login = configured.map(load_login).transpose()?;
        if let Some((user, password)) = &login {
            fingerprint.update(user.as_bytes());
            fingerprint.update(password.as_bytes());
        }
        let tls = broker.tls.as_ref().map(|tls| tls::load(tls, fingerprint)).transpose();
        let tls = tls.map_err(|error| format!("cannot use TLS with the {purpose} broker: {error}"))?;
        Ok(Self { login, tls })
    }
}

fn load_login(login: &Login) -> Result<UserAndPassword, String> {
    let password = secret::load(&login.password).map_err(|error| error.to_string())?;
    let password = String::from_utf8(password.into_bytes())
        .map_err(|_| format!("the broker password of `{}` is not UTF-8. Save it as UTF-8", login.username))?;
    Ok((login.username.clone(), Zeroizing::new(password)))
}
