//! TLS with the broker. Whom to believe is the caller's.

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
    /// Encrypts the connection, and believes only the brokers that this configuration believes.
    #[must_use]
    pub fn with_tls(self, config: Arc<ClientConfig>) -> Self {
        Self { tls: Some(config), ..self }
    }
}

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
