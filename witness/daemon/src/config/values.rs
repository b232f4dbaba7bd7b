//! Single values of the configuration.
//!
//! All are read as texts, and checked afterwards: a type for each, with a way of its own to be read, makes the program 30 KB larger.

use palisade_proto::seal::MAX_CLUSTER_NAME;
use palisade_proto::{ClockDrift, Duration};

use super::BrokerAddress;

const MQTT_PORT: u16 = 1883;
const MQTTS_PORT: u16 = 8883;
/// Shorter than any lease that a broker can keep up with, longer than any that is of use.
const LEASE_MIN: Duration = Duration::ms(50);
const LEASE_MAX: Duration = Duration::secs(60);
/// Clocks further apart than this are broken, not drifting.
const DRIFT_MAX: ClockDrift = ClockDrift { ppm: 200_000 };

/// A cluster's name: `[a-z0-9-]{1,32}`.
pub(super) fn parse_cluster_name(text: &str) -> Result<Box<str>, String> {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if (1..=MAX_CLUSTER_NAME).contains(&text.len()) && text.bytes().all(plain) {
        Ok(text.into())
    } else {
        Err(format!("a cluster's name must have 1 to {MAX_CLUSTER_NAME} characters: a-z, 0-9 and -"))
    }
}

/// A lease's length.
pub(super) fn parse_lease(text: &str) -> Result<Duration, String> {
    let length: Duration = text.parse().map_err(|error| format!("\"{text}\": {error}"))?;
    if (LEASE_MIN..=LEASE_MAX).contains(&length) {
        Ok(length)
    } else {
        Err(format!("a lease must be between {LEASE_MIN} and {LEASE_MAX}, not {length}"))
    }
}

/// A drift bound.
pub(super) fn parse_drift(text: &str) -> Result<ClockDrift, String> {
    let drift: ClockDrift = text.parse().map_err(|error| format!("\"{text}\": {error}"))?;
    if drift <= DRIFT_MAX { Ok(drift) } else { Err(format!("a drift must be at most 20%, not {text}")) }
}

/// A broker's address.
pub(super) fn parse_broker_address(text: &str) -> Result<BrokerAddress, String> {
    if text.contains('@') {
        // SAFE-6: the text may have a password.
        return Err("the broker's address cannot contain a user name or a password. Write `username` and `password` in lines of their own".to_owned());
    }
    let expected = || {
        format!(
            "\"{text}\" is not a valid broker address. Write mqtt://HOST[:PORT], or mqtts://HOST[:PORT] for TLS"
        )
    };
    let (tls, usual, address) = match text.strip_prefix("mqtts://") {
        Some(address) => (true, MQTTS_PORT, address),
        None => (false, MQTT_PORT, text.strip_prefix("mqtt://").ok_or_else(expected)?),
    };
    let address = address.strip_suffix('/').unwrap_or(address);
    let after_host = address.rfind(']').map_or(0, |bracket| bracket + 1);
    let colon = address.get(after_host..).and_then(|rest| rest.find(':')).map(|at| after_host + at);
    let (host, port) = match colon.and_then(|at| Some((address.get(..at)?, address.get(at + 1..)?))) {
        Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0).ok_or_else(expected)?),
        None => (address, usual),
    };
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let good = match bracketed {
        Some(inside) => inside.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(plain),
    };
    if good { Ok(BrokerAddress { host: host.to_owned(), port, uses_tls: tls }) } else { Err(expected()) }
}
