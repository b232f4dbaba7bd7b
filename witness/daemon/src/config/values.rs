//! Parses and validates individual values of the configuration.
//!
//! The values are deserialised as strings, and checked here afterwards. A `Deserialize` implementation for
//! each type would make the program 30 KB larger.

use palisade_proto::seal::MAX_CLUSTER_NAME;
use palisade_proto::{ClockDrift, Duration};

use super::BrokerAddress;

const MQTT_PORT: u16 = 1883;
const MQTTS_PORT: u16 = 8883;
/// The limits for how long a vote is valid. No broker is fast enough for a shorter lease, and nothing is
/// gained by a longer one.
const MIN_LEASE: Duration = Duration::ms(50);
const MAX_LEASE: Duration = Duration::secs(60);
/// The highest accepted drift. A clock whose rate is off by more than 20 % is broken.
const MAX_DRIFT: ClockDrift = ClockDrift { ppm: 200_000 };

/// Accepts a name that matches `[a-z0-9-]{1,32}`.
pub(super) fn parse_cluster_name(text: &str) -> Result<Box<str>, String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if (1..=MAX_CLUSTER_NAME).contains(&text.len()) && text.bytes().all(is_allowed) {
        Ok(text.into())
    } else {
        Err(format!("a cluster's name must have 1 to {MAX_CLUSTER_NAME} characters: a-z, 0-9 and -"))
    }
}

pub(super) fn parse_lease(text: &str) -> Result<Duration, String> {
    let lease: Duration = text.parse().map_err(|error| format!("\"{text}\": {error}"))?;
    if (MIN_LEASE..=MAX_LEASE).contains(&lease) {
        Ok(lease)
    } else {
        Err(format!("a lease must be between {MIN_LEASE} and {MAX_LEASE}, not {lease}"))
    }
}

pub(super) fn parse_drift(text: &str) -> Result<ClockDrift, String> {
    let drift: ClockDrift = text.parse().map_err(|error| format!("\"{text}\": {error}"))?;
    if drift <= MAX_DRIFT { Ok(drift) } else { Err(format!("a drift must be at most 20%, not {text}")) }
}

/// Parses `mqtt://HOST[:PORT]` or `mqtts://HOST[:PORT]`. An IPv6 address must be in brackets.
pub(super) fn parse_broker_address(text: &str) -> Result<BrokerAddress, String> {
    if text.contains('@') {
        // SAFE-6: this message does not quote the text, which may contain a password.
        return Err("the broker's address cannot contain a user name or a password. Write `username` and `password` on separate lines".to_owned());
    }
    let invalid_address = || {
        format!(
            "\"{text}\" is not a valid broker address. Write mqtt://HOST[:PORT], or mqtts://HOST[:PORT] for TLS"
        )
    };
    let (uses_tls, default_port, address) = match text.strip_prefix("mqtts://") {
        Some(address) => (true, MQTTS_PORT, address),
        None => (false, MQTT_PORT, text.strip_prefix("mqtt://").ok_or_else(invalid_address)?),
    };
    let address = address.strip_suffix('/').unwrap_or(address);
    let (host, port) = match split_host_and_port(address) {
        Some((host, port)) => (host, port.parse().map_err(|_| invalid_address())?),
        None => (address, default_port),
    };
    if port == 0 || !is_valid_host(host) {
        return Err(invalid_address());
    }
    Ok(BrokerAddress { host: host.to_owned(), port, uses_tls })
}

/// Splits at the first colon that is not inside the brackets of an IPv6 address. Returns `None` if there is
/// no port.
fn split_host_and_port(address: &str) -> Option<(&str, &str)> {
    let search_from = address.rfind(']').map_or(0, |bracket| bracket + 1);
    let colon = search_from + address.get(search_from..)?.find(':')?;
    Some((address.get(..colon)?, address.get(colon + 1..)?))
}

fn is_valid_host(host: &str) -> bool {
    if let Some(ipv6) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return ipv6.parse::<std::net::Ipv6Addr>().is_ok();
    }
    !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}
