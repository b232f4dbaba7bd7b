//! Wraps the connection to the broker in TLS. The caller's configuration decides which certificates are
//! trusted.

use std::sync::Arc;

use rumqttc::tokio_rustls::TlsConnector;
use rumqttc::tokio_rustls::rustls::ClientConfig;
use rumqttc::tokio_rustls::rustls::pki_types::ServerName;
use rumqttc::{ConnectionError, TlsError};
use tokio::net::TcpStream;

use crate::MqttConnection;
use crate::wire::Stream;

pub(crate) type SharedTlsConfig = Arc<ClientConfig>;

impl MqttConnection {
    /// Makes the connection use TLS with `config`.
    #[must_use]
    pub fn with_tls(self, config: Arc<ClientConfig>) -> Self {
        Self { tls: Some(config), ..self }
    }
}

/// Performs the TLS handshake, or returns the plain stream if there is no `config`.
pub(crate) async fn wrap_in_tls(
    config: Option<SharedTlsConfig>,
    host: &str,
    tcp: TcpStream,
) -> Result<Box<dyn Stream>, ConnectionError> {
    let Some(config) = config else { return Ok(Box::new(tcp)) };
    let name = ServerName::try_from(host.to_owned()).map_err(TlsError::from)?;
    let stream = TlsConnector::from(config).connect(name, tcp).await.map_err(TlsError::from)?;
    Ok(Box::new(stream))
}
