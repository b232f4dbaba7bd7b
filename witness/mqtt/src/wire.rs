//! Reads and writes the MQTT packets of one connection.
//!
//! A published message that exceeds the size limit is discarded piece by piece as it arrives. It neither ends
//! the connection nor makes the buffer grow (SAFE-12).

use std::fmt;

use bytes::{Buf as _, BytesMut};
use rumqttc::{Packet, StateError, mqttbytes};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The free space that is reserved in the input buffer before each read.
const READ_CHUNK_LEN: usize = 4096;
/// The output buffer is flushed as soon as it holds this many bytes.
const FLUSH_THRESHOLD: usize = 8192;
/// The topic of an oversized message is truncated to this length. Palisade's own topics are shorter.
const MAX_REPORTED_TOPIC_LEN: usize = 256;
/// The packet type of a published message, in the upper four bits of the first byte.
const PACKET_TYPE_PUBLISH: u8 = 3;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A message that was dropped because of its size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OversizedMessage {
    /// The message's topic, possibly truncated.
    pub topic: String,
    /// The size of the message, including its topic.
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
    /// The number of bytes of an oversized message that have yet to be discarded.
    bytes_to_skip: usize,
    /// Whether any bytes were discarded since the last call of [`Self::take_skip_progress`].
    has_skip_progress: bool,
    max_packet_len: usize,
}

impl PacketStream {
    pub(crate) fn new(stream: Box<dyn Stream>, max_packet_len: usize) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            output: BytesMut::new(),
            bytes_to_skip: 0,
            has_skip_progress: false,
            max_packet_len,
        }
    }

    /// Waits for the next packet. This is cancel-safe, because partial data stays in the buffer.
    pub(crate) async fn read(&mut self) -> Result<ReadOutcome, StateError> {
        loop {
            if let Some(outcome) = self.next_buffered()? {
                return Ok(outcome);
            }
            self.input.reserve(READ_CHUNK_LEN);
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(StateError::ConnectionAborted);
            }
        }
    }

    /// Returns the next packet if it has been received completely.
    pub(crate) fn next_buffered(&mut self) -> Result<Option<ReadOutcome>, StateError> {
        if self.bytes_to_skip > 0 {
            let skipped = self.bytes_to_skip.min(self.input.len());
            self.input.advance(skipped);
            self.bytes_to_skip -= skipped;
            self.has_skip_progress |= skipped > 0;
        }
        match Packet::read(&mut self.input, self.max_packet_len) {
            Ok(packet) => Ok(Some(ReadOutcome::Packet(packet))),
            Err(mqttbytes::Error::InsufficientBytes(_)) => Ok(None),
            Err(mqttbytes::Error::PayloadSizeLimitExceeded(bytes))
                if self.input.first().is_some_and(|first| first >> 4 == PACKET_TYPE_PUBLISH) =>
            {
                Ok(self.begin_skipping(bytes).map(ReadOutcome::TooLarge))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Starts to discard the oversized message at the front of the buffer, which has `bytes` bytes after its
    /// fixed header. Returns `None` if the topic has not arrived yet.
    fn begin_skipping(&mut self, bytes: usize) -> Option<OversizedMessage> {
        // The fixed header is a type byte and a variable-length size, in which all bytes but the last have
        // the top bit set.
        let header_len = 2 + self.input.iter().skip(1).take_while(|byte| **byte & 0x80 != 0).count();
        let (topic_len, rest) = self.input.get(header_len..)?.split_first_chunk()?;
        let topic = rest.get(..usize::from(u16::from_be_bytes(*topic_len)).min(MAX_REPORTED_TOPIC_LEN))?;
        let topic = String::from_utf8_lossy(topic).into_owned();
        self.bytes_to_skip = header_len + bytes;
        Some(OversizedMessage { topic, bytes })
    }

    /// Returns whether more of an oversized message has arrived since the last call.
    pub(crate) fn take_skip_progress(&mut self) -> bool {
        std::mem::take(&mut self.has_skip_progress)
    }

    pub(crate) async fn write(&mut self, packet: Packet) -> Result<(), StateError> {
        packet.write(&mut self.output, usize::MAX)?;
        if self.output.len() >= FLUSH_THRESHOLD { self.flush().await } else { Ok(()) }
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

    const MAX_PACKET_LEN: usize = 1000;

    fn message(topic: &str, payload: usize) -> BytesMut {
        let mut bytes = BytesMut::new();
        let publish = Publish::new(topic, QoS::AtMostOnce, vec![b'x'; payload]);
        Packet::Publish(publish).write(&mut bytes, usize::MAX).unwrap();
        bytes
    }

    /// Feeds `bytes` to a stream in chunks. Returns a description of each outcome, and the largest capacity
    /// of the input buffer.
    async fn read_in_chunks(bytes: &[u8], chunk_len: usize) -> (Vec<String>, usize) {
        let (client_end, mut broker_end) = tokio::io::duplex(chunk_len);
        let mut stream = PacketStream::new(Box::new(client_end), MAX_PACKET_LEN);
        let mut outcomes = Vec::new();
        let mut max_capacity = 0;
        let send = async {
            broker_end.write_all(bytes).await.unwrap();
            drop(broker_end);
        };
        let receive = async {
            loop {
                outcomes.push(match stream.read().await {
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
                max_capacity = max_capacity.max(stream.input.capacity());
            }
        };
        tokio::join!(send, receive);
        (outcomes, max_capacity)
    }

    #[tokio::test]
    async fn an_oversized_message_is_skipped_and_its_topic_is_reported() {
        let long_topic = "t".repeat(2 * MAX_PACKET_LEN);
        let mut bytes = BytesMut::new();
        for (topic, payload) in
            [("a", 5), ("b", 20_000), ("c", 900), (long_topic.as_str(), 3), ("d", 1001), ("e", 0)]
        {
            bytes.extend_from_slice(&message(topic, payload));
        }
        for chunk_len in [1, 7, 1000, 64 * 1024] {
            let (outcomes, max_capacity) = read_in_chunks(&bytes, chunk_len).await;
            let truncated = format!("too large: {} 2005", &long_topic[..MAX_REPORTED_TOPIC_LEN]);
            assert_eq!(
                outcomes,
                ["a 5", "too large: b 20003", "c 900", &truncated, "too large: d 1004", "e 0"],
                "{chunk_len}"
            );
            assert!(max_capacity <= 4 * READ_CHUNK_LEN, "SAFE-12: {max_capacity} bytes");
        }
    }

    #[tokio::test]
    async fn an_oversized_packet_other_than_publish_ends_the_connection() {
        let (client_end, mut broker_end) = tokio::io::duplex(64);
        let mut stream = PacketStream::new(Box::new(client_end), MAX_PACKET_LEN);
        broker_end.write_all(&[0x90, 0xff, 0x7f]).await.unwrap();
        let read = stream.read().await.map(|_| ());
        assert!(matches!(read, Err(StateError::Deserialization(_))), "{read:?}");
    }
}
