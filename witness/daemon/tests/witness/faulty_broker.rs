//! Tests that the witness survives a broker that sends malformed MQTT packets.
//!
//! The witness may drop such a connection, but it must not crash and must connect again. The packets are
//! generated from fixed seeds, so a failure is reproducible.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test may panic")]

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use nix::sys::signal::Signal;

use crate::support::{TempDir, WAIT_LIMIT, start_witness, write_config};

/// The first packets of a working broker: a CONNACK, and the SUBACK for packet 1.
const VALID_HANDSHAKE: &[u8] = &[0x20, 2, 0, 0, 0x90, 3, 0, 1, 0];
const CONNECTIONS: usize = 40;
const CONNECTIONS_PER_WITNESS: usize = 4;

// The first byte of each MQTT packet type, without flags.
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;

/// The xorshift64* pseudorandom number generator.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    fn below(&mut self, bound: u64) -> usize {
        usize::try_from(self.next() % bound).unwrap()
    }

    fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.next().to_le_bytes()[0]).collect()
    }
}

/// Returns a packet that may be valid, partly valid or pure noise.
fn random_packet(random: &mut Random) -> Vec<u8> {
    let topics = [
        &b"palisade/edge-a/witness/ask/1"[..],
        b"palisade/edge-a/witness/ask/+",
        b"\xff\xfe",
        b"",
        b"$SYS/x",
    ];
    let topic = topics[random.below(5)];
    let topic_len = u8::try_from(topic.len()).unwrap();
    let payload_len = random.below(90);
    let payload = random.bytes(payload_len);
    let body = match random.below(4) {
        0 => random.bytes(payload_len),
        1 => [&[0, 1][..], &payload].concat(),
        _ => [&[0, topic_len][..], topic, &payload].concat(),
    };
    let first_byte = match random.below(3) {
        0 => random.bytes(1)[0],
        _ => PUBLISH | u8::try_from(random.below(16)).unwrap(),
    };

    // Some packets declare the wrong length, and a few have a length field that is too long to be valid.
    let declared_len = if random.below(4) == 0 { random.below(128) } else { body.len() };
    let mut bytes = vec![first_byte, u8::try_from(declared_len).unwrap()];
    if random.below(20) == 0 {
        bytes = [&[first_byte][..], &[0xff; 5]].concat();
    }
    bytes.extend(body);
    bytes
}

/// Waits for the witness's CONNECT packet, sends random packets, and closes the connection.
fn serve_random_packets(mut stream: TcpStream, random: &mut Random) {
    stream.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
    let mut connect_packet = [0; 256];
    assert!(stream.read(&mut connect_packet).unwrap() > 0);
    let mut output = match random.below(4) {
        0 => Vec::new(),
        1 => vec![CONNACK, 2, 0, u8::try_from(random.below(256)).unwrap()],
        _ => VALID_HANDSHAKE.to_vec(),
    };
    for _ in 0..random.below(20) {
        output.extend(random_packet(random));
    }
    // The witness may already have closed the connection.
    let _ = stream.write_all(&output);
}

/// Starts a witness, lets it make several faulty connections, and checks that it then shuts down cleanly.
fn run_witness_against_faulty_broker(seed: u64) {
    let directory = TempDir::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let process = start_witness(&write_config(&directory, port, &["edge-a"], "1s"));

    let mut random = Random(seed);
    for _ in 0..CONNECTIONS_PER_WITNESS {
        serve_random_packets(listener.accept().unwrap().0, &mut random);
    }
    // A further connection shows that the witness has survived the last faulty one.
    let _final_connection = listener.accept().unwrap();

    process.signal(Signal::SIGTERM);
    let (status, lines) = process.wait_for_exit();
    assert!(status.success(), "{status}: {lines:#?}");
    assert!(!lines.iter().any(|line| line.contains("panicked")), "{lines:#?}");
}

#[test]
fn the_witness_reconnects_after_malformed_packets() {
    let start_time = Instant::now();
    // A witness connects at most once a second, so several run in parallel to keep the test short.
    let threads: Vec<_> = (0..CONNECTIONS / CONNECTIONS_PER_WITNESS)
        .map(|index| {
            let seed = 0x5eed + u64::try_from(index).unwrap();
            std::thread::spawn(move || run_witness_against_faulty_broker(seed))
        })
        .collect();
    for thread in threads {
        thread.join().unwrap();
    }
    println!("{CONNECTIONS} connections in {:?}", start_time.elapsed());
}
