//! Opens TCP connections to fence devices.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpStream;

/// Opens a connection that is reset rather than closed gracefully when it is dropped.
///
/// SAFE-2: after a graceful close, the kernel keeps retransmitting buffered data for minutes. A power command
/// could then reach the device long after this host has lost the right to send it.
pub(crate) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    stream.set_zero_linger()?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn dropping_a_connection_discards_unsent_data() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        // Fill the server's receive buffer, so that some data remains in the client's send buffer.
        client.writable().await.unwrap();
        while client.try_write(&[0; 65536]).is_ok() {}
        drop(client);
        let error = server.read_to_end(&mut Vec::new()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
