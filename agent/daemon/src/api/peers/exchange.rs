//! The encrypted transport for an *exchange*, which is one request and its answer between two hosts.
//!
//! The client sends a hello with a random number, and the server replies with one of its own. From these and
//! the cluster's key, both derive a one-time key for each message. So only a host of this cluster can take
//! part, and a recorded request cannot be replayed (SAFE-7). The request and the answer are each sent as a
//! 32-bit length, followed by the ciphertext.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::io;

use palisade_proto::HostId;
use palisade_proto::seal::{ExchangeHello, HELLO_LEN, Keyring, OneTimeKey, RANDOM_LEN, SEAL_OVERHEAD};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// SAFE-12: the size limit for a request. This allows for the largest document that `palisade-jobs`
/// replicates between hosts, plus 8 KiB for the request's path and caller.
pub(super) const MAX_REQUEST_BYTES: usize = palisade_client::notes::NOTE_BYTES_MAX + (8 << 10);
/// SAFE-12: the size limit for an answer. This allows for 500 records of the audit log.
pub(super) const MAX_ANSWER_BYTES: usize = 1 << 20;

/// The client's side of an exchange, after the server has proved that it knows the cluster's key, and before
/// the request is sent.
pub(super) struct OutgoingExchange<S> {
    stream: S,
    request_key: OneTimeKey,
    answer_key: OneTimeKey,
}

/// Opens an exchange with the host `to`.
pub(super) async fn open<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    keyring: &Keyring,
    from: HostId,
    to: HostId,
) -> io::Result<OutgoingExchange<S>> {
    let hello = ExchangeHello::new(keyring, from, to, random_bytes()?).map_err(io::Error::other)?;
    stream.write_all(&hello.to_bytes()).await?;
    let mut server_random = [0; RANDOM_LEN];
    stream.read_exact(&mut server_random).await?;
    let mut tag = [0; SEAL_OVERHEAD];
    stream.read_exact(&mut tag).await?;
    let keys = hello.derive_keys(keyring, &server_random).map_err(invalid_data)?;
    keys.greeting.open(&mut tag).map_err(invalid_data)?;
    Ok(OutgoingExchange { stream, request_key: keys.request, answer_key: keys.answer })
}

impl<S: AsyncRead + AsyncWrite + Unpin> OutgoingExchange<S> {
    /// Sends the request, and returns the answer. After an error, the other host may have received the
    /// request.
    pub(super) async fn send_request(mut self, request: Vec<u8>) -> io::Result<Vec<u8>> {
        send(&mut self.stream, self.request_key, request).await?;
        receive(&mut self.stream, self.answer_key, MAX_ANSWER_BYTES).await
    }
}

/// The server's side of an exchange, after the request has arrived.
pub(super) struct IncomingExchange<S> {
    /// The sender, as authenticated by the handshake.
    pub(super) from: HostId,
    pub(super) request: Vec<u8>,
    stream: S,
    answer_key: OneTimeKey,
}

/// Receives one request for the host `me`. `on_handshake` is called just before the reply to the hello, and
/// so before the client can have sent its request.
pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    keyring: &Keyring,
    me: HostId,
    on_handshake: impl FnOnce(),
) -> io::Result<IncomingExchange<S>> {
    let mut bytes = [0; HELLO_LEN];
    stream.read_exact(&mut bytes).await?;
    let hello = ExchangeHello::parse(&bytes).map_err(invalid_data)?;
    if hello.to != me || hello.from == me {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the request is for another host"));
    }
    let server_random = random_bytes()?;
    let keys = hello.derive_keys(keyring, &server_random).map_err(invalid_data)?;
    let tag = keys.greeting.seal(&mut []).map_err(io::Error::other)?;
    on_handshake();
    stream.write_all(&[&server_random[..], &tag].concat()).await?;
    let request = receive(&mut stream, keys.request, MAX_REQUEST_BYTES).await?;
    Ok(IncomingExchange { from: hello.from, request, stream, answer_key: keys.answer })
}

impl<S: AsyncRead + AsyncWrite + Unpin> IncomingExchange<S> {
    pub(super) async fn send_answer(mut self, answer: Vec<u8>) -> io::Result<()> {
        send(&mut self.stream, self.answer_key, answer).await?;
        self.stream.shutdown().await
    }
}

async fn send<S: AsyncWrite + Unpin>(
    stream: &mut S,
    key: OneTimeKey,
    mut message: Vec<u8>,
) -> io::Result<()> {
    let tag = key.seal(&mut message).map_err(io::Error::other)?;
    message.extend(tag);
    let length = u32::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&length.to_le_bytes()).await?;
    stream.write_all(&message).await
}

async fn receive<S: AsyncRead + Unpin>(
    stream: &mut S,
    key: OneTimeKey,
    max_bytes: usize,
) -> io::Result<Vec<u8>> {
    let length = usize::try_from(stream.read_u32_le().await?).map_err(io::Error::other)?;
    if !(SEAL_OVERHEAD..=max_bytes + SEAL_OVERHEAD).contains(&length) {
        let description = format!("the message has {length} bytes, but the limit is {max_bytes}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, description));
    }
    // The buffer grows as data arrives, so that announcing a large message does not allocate memory.
    let mut message = Vec::new();
    stream.take(length as u64).read_to_end(&mut message).await?;
    if message.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let plaintext_len = key.open(&mut message).map_err(invalid_data)?.len();
    message.truncate(plaintext_len);
    Ok(message)
}

fn random_bytes() -> io::Result<[u8; RANDOM_LEN]> {
    let mut random = [0; RANDOM_LEN];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| io::Error::other("cannot get random numbers from the kernel"))?;
    Ok(random)
}

fn invalid_data(error: palisade_proto::seal::OpenError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
