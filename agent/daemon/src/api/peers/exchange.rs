//! One exchange over a connection: the bytes that the two hosts send each other.
//!
//! Decides: whether the other end is a host of this cluster (SAFE-7). Never: what a request means, or whether it is allowed.

use std::io;

use palisade_proto::HostId;
use palisade_proto::seal::{ExchangeHello, HELLO_LEN, Keyring, OneTimeKey, RANDOM_LEN, SEAL_OVERHEAD};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The longest request: an order with a signed statement, and its path (SAFE-12).
pub(super) const REQUEST_MAX: usize = palisade_client::notes::NOTE_BYTES_MAX + (8 << 10);
/// The longest answer: 500 records of a journal (SAFE-12).
pub(super) const MAX_ANSWER_BYTES: usize = 1 << 20;

/// An exchange in which the other host has shown that it knows the cluster's key. It has received no request yet.
pub(super) struct OutgoingExchange<S> {
    stream: S,
    request: OneTimeKey,
    answer: OneTimeKey,
}

/// Opens an exchange with the host `to`.
pub(super) async fn open<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    keyring: &Keyring,
    from: HostId,
    to: HostId,
) -> io::Result<OutgoingExchange<S>> {
    let opening = ExchangeHello::new(keyring, from, to, random()?).map_err(io::Error::other)?;
    stream.write_all(&opening.to_bytes()).await?;
    let mut reply = [0; RANDOM_LEN];
    stream.read_exact(&mut reply).await?;
    let mut tag = [0; SEAL_OVERHEAD];
    stream.read_exact(&mut tag).await?;
    let keys = opening.derive_keys(keyring, &reply).map_err(invalid)?;
    keys.greeting.open(&mut tag).map_err(invalid)?;
    Ok(OutgoingExchange { stream, request: keys.request, answer: keys.answer })
}

impl<S: AsyncRead + AsyncWrite + Unpin> OutgoingExchange<S> {
    /// Sends the request, and returns the answer. After an error, the other host may have received the request.
    pub(super) async fn send_request(mut self, request: Vec<u8>) -> io::Result<Vec<u8>> {
        send(&mut self.stream, self.request, request).await?;
        receive(&mut self.stream, self.answer, MAX_ANSWER_BYTES).await
    }
}

/// A request of another host, which waits for its answer.
pub(super) struct Asked<S> {
    /// The host that asks. Its key proves it.
    pub(super) from: HostId,
    /// The request.
    pub(super) request: Vec<u8>,
    stream: S,
    answer: OneTimeKey,
}

/// Receives one request for the host `me`. `greeted` is called before this host lets the other one send its request.
pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    keyring: &Keyring,
    me: HostId,
    greeted: impl FnOnce(),
) -> io::Result<Asked<S>> {
    let mut bytes = [0; HELLO_LEN];
    stream.read_exact(&mut bytes).await?;
    let opening = ExchangeHello::parse(&bytes).map_err(invalid)?;
    if opening.to != me || opening.from == me {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the request is for another host"));
    }
    let reply = random()?;
    let keys = opening.derive_keys(keyring, &reply).map_err(invalid)?;
    let tag = keys.greeting.seal(&mut []).map_err(io::Error::other)?;
    greeted();
    stream.write_all(&[&reply[..], &tag].concat()).await?;
    let request = receive(&mut stream, keys.request, REQUEST_MAX).await?;
    Ok(Asked { from: opening.from, request, stream, answer: keys.answer })
}

impl<S: AsyncRead + AsyncWrite + Unpin> Asked<S> {
    pub(super) async fn send_answer(mut self, answer: Vec<u8>) -> io::Result<()> {
        send(&mut self.stream, self.answer, answer).await?;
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

async fn receive<S: AsyncRead + Unpin>(stream: &mut S, key: OneTimeKey, most: usize) -> io::Result<Vec<u8>> {
    let length = usize::try_from(stream.read_u32_le().await?).map_err(io::Error::other)?;
    if !(SEAL_OVERHEAD..=most + SEAL_OVERHEAD).contains(&length) {
        let what = format!("a message of {length} bytes is announced, and at most {most} are allowed");
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    // Grows with what arrives: an announced length alone takes no memory.
    let mut message = Vec::new();
    stream.take(length as u64).read_to_end(&mut message).await?;
    if message.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let opened = key.open(&mut message).map_err(invalid)?.len();
    message.truncate(opened);
    Ok(message)
}

fn random() -> io::Result<[u8; RANDOM_LEN]> {
    let mut random = [0; RANDOM_LEN];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| io::Error::other("the kernel gives no random numbers"))?;
    Ok(random)
}

fn invalid(error: palisade_proto::seal::OpenError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
