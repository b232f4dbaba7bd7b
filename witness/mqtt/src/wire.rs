//! The packets of one connection. A message that is larger than the limit is read past, in a buffer that does not grow by it (SAFE-12).

use std::fmt;

use bytes::{Buf as _, BytesMut};
use rumqttc::{Packet, StateError, mqttbytes};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The buffer for reading grows by so much.
const READ_BYTES: usize = 4096;
/// So much is written without a flush.
const WRITE_BYTES: usize = 8192;
/// Of the topic of a message that is too large. Palisade's own topics are shorter.
const TOPIC_BYTES: usize = 256;
/// In the first byte of a packet that is a message, above its flags.
const PUBLISH: u8 = 3;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A message that was dropped because of its size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OversizedMessage {
    /// The beginning of its topic.
    pub topic: String,
    /// Its size, with its topic.
    pub bytes: usize,
}

impl fmt::Display for OversizedMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { topic, bytes } = self;
        write!(
            f,
            "a message on the topic {topic:?} was ignored, because it is too large ({bytes} bytes). If the broker has retained the message, remove it with `mosquitto_pub -r -n -t TOPIC`"
        )
    }
}

pub(crate) enum ReadOutcome {
    Packet(Packet),
    TooLarge(OversizedMessage),
}

pub(crate) struct PacketStream {
    stream: Box<dyn Stream>,
    input: BytesMut,
    output: BytesMut,
    /// Of a message that is too large: so many bytes are still to come.
    left: usize,
    /// Whether some of it has come since this was asked.
    goes_on: bool,
    packet_max: usize,
}

impl PacketStream {
    pub(crate) fn new(stream: Box<dyn Stream>, packet_max: usize) -> Self {
        let (input, output) = (BytesMut::new(), BytesMut::new());
        Self { stream, input, output, left: 0, goes_on: false, packet_max }
    }

    /// The next packet. What was read stays here if this is not waited for.
    pub(crate) async fn read(&mut self) -> Result<ReadOutcome, StateError> {
        loop {
            if let Some(read) = self.next_buffered()? {
                return Ok(read);
            }
            self.input.reserve(READ_BYTES);
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(StateError::ConnectionAborted);
            }
        }
    }

    /// The next packet, if all of it is there.
    pub(crate) fn next_buffered(&mut self) -> Result<Option<ReadOutcome>, StateError> {
        if self.left > 0 {
            let come = self.left.min(self.input.len());
            self.input.advance(come);
            self.left -= come;
            self.goes_on |= come > 0;
        }
        match Packet::read(&mut self.input, self.packet_max) {
            Ok(packet) => Ok(Some(ReadOutcome::Packet(packet))),
            Err(mqttbytes::Error::InsufficientBytes(_)) => Ok(None),
            Err(mqttbytes::Error::PayloadSizeLimitExceeded(bytes))
                if self.input.first().is_some_and(|first| first >> 4 == PUBLISH) =>
            {
                Ok(self.begin_too_large(bytes).map(ReadOutcome::TooLarge))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// `bytes`: after the packet's own header. `None`: its topic is not there yet.
    fn begin_too_large(&mut self, bytes: usize) -> Option<OversizedMessage> {
        // The length is a number of up to four bytes. All but its last one have the highest bit.
        let header = 2 + self.input.iter().skip(1).take_while(|byte| **byte & 0x80 != 0).count();
        let (length, rest) = self.input.get(header..)?.split_first_chunk()?;
        let topic = rest.get(..usize::from(u16::from_be_bytes(*length)).min(TOPIC_BYTES))?;
        let topic = String::from_utf8_lossy(topic).into_owned();
        self.left = header + bytes;
        Some(OversizedMessage { topic, bytes })
    }

    /// Whether more of a message that is too large has come since this was last asked.
    pub(crate) fn take_skip_progress(&mut self) -> bool {
        std::mem::take(&mut self.goes_on)
    }

    pub(crate) async fn write(&mut self, packet: Packet) -> Result<(), StateError> {
        packet.write(&mut self.output, usize::MAX)?;
        if self.output.len() >= WRITE_BYTES { self.flush().await } else { Ok(()) }
    }

    pub(crate) async fn flush(&mut self) -> Result<(), StateError> {
        self.stream.write_all_buf(&mut self.output).await?;
        Ok(self.stream.flush().await?)
    }
}

#[cfg(test)]
mod tests {
    use rumqttc::{Publish, QoS};

    use super::*;

    const MAX: usize = 1000;

    fn message(topic: &str, payload: usize) -> BytesMut {
        let mut bytes = BytesMut::new();
        let publish = Publish::new(topic, QoS::AtMostOnce, vec![b'x'; payload]);
        Packet::Publish(publish).write(&mut bytes, usize::MAX).unwrap();
        bytes
    }

    /// What is read of these bytes, which come in pieces of this size; and how large the buffer for them was.
    async fn read(bytes: &[u8], piece: usize) -> (Vec<String>, usize) {
        let (ours, mut theirs) = tokio::io::duplex(piece);
        let mut wire = PacketStream::new(Box::new(ours), MAX);
        let mut seen = Vec::new();
        let mut largest = 0;
        let send = async {
            theirs.write_all(bytes).await.unwrap();
            drop(theirs);
        };
        let receive = async {
            loop {
                seen.push(match wire.read().await {
                    Ok(ReadOutcome::Packet(Packet::Publish(publish))) => {
                        format!("{} {}", publish.topic, publish.payload.len())
                    }
                    Ok(ReadOutcome::Packet(packet)) => format!("{packet:?}"),
                    Ok(ReadOutcome::TooLarge(OversizedMessage { topic, bytes })) => {
                        format!("too large: {topic} {bytes}")
                    }
                    Err(StateError::ConnectionAborted) => break,
                    Err(error) => panic!("{error}"),
                });
                largest = largest.max(wire.input.capacity());
            }
        };
        tokio::join!(send, receive);
        (seen, largest)
    }

    #[tokio::test]
    async fn a_message_that_is_too_large_is_read_past_and_named() {
        let long = "t".repeat(2 * MAX);
        let mut bytes = BytesMut::new();
        for (topic, payload) in
            [("a", 5), ("b", 20_000), ("c", 900), (long.as_str(), 3), ("d", 1001), ("e", 0)]
        {
            bytes.extend_from_slice(&message(topic, payload));
        }
        for piece in [1, 7, 1000, 64 * 1024] {
            let (seen, largest) = read(&bytes, piece).await;
            let long = format!("too large: {} 2005", &long[..TOPIC_BYTES]);
            assert_eq!(
                seen,
                ["a 5", "too large: b 20003", "c 900", &long, "too large: d 1004", "e 0"],
                "{piece}"
            );
            assert!(largest <= 4 * READ_BYTES, "SAFE-12: {largest} bytes");
        }
    }

    #[tokio::test]
    async fn another_packet_that_is_too_large_ends_the_connection() {
        let (ours, mut theirs) = tokio::io::duplex(64);
        let mut wire = PacketStream::new(Box::new(ours), MAX);
        theirs.write_all(&[0x90, 0xff, 0x7f]).await.unwrap();
        let read = wire.read().await.map(|_| ());
        assert!(matches!(read, Err(StateError::Deserialization(_))), "{read:?}");
    }
}
