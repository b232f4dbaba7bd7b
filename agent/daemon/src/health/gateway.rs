//! A neighbour, by `ping`.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, first_line, probe};

impl ProbeDriver for probe::Gateway {
    /// The echo of `ping` (iputils): 0, one came; 1, none; 2, it could not ask.
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let address = self.address;
        // No way there is as good a no as no echo; `ping` calls both that and its own troubles 2.
        if let Err(error) = has_way(address)
            && matches!(
                error.kind(),
                ErrorKind::NetworkUnreachable
                    | ErrorKind::HostUnreachable
                    | ErrorKind::NetworkDown
                    // IPv6 says so of a host that has no address to send from.
                    | ErrorKind::AddrNotAvailable
            )
        {
            return ProbeSample::Refused(format!("{address}: {error}"));
        }
        // In whole seconds, and gone by itself before it would be killed wherever the time-out allows.
        let wait = timeout.as_secs().saturating_sub(1).max(1).to_string();
        let address = address.to_string();
        let words = ["/bin/ping", "-n", "-c", "1", "-W", &wait, &address].map(str::to_owned);
        let (ended, took_us) = match context.run_program(&words, timeout).await {
            Ok(ended) => ended,
            Err(sample) => return sample,
        };
        match ended.status.code() {
            Some(0) => ProbeSample::Answered { took_us },
            Some(1) => ProbeSample::Refused(format!("{address}: no answer to ping")),
            Some(_) | None => ProbeSample::NotMeasurable(format!(
                "ping: {}: {}",
                ended.describe(),
                first_line(&ended.output)
            )),
        }
    }
}

/// Whether the kernel knows a way; nothing is sent.
fn has_way(address: IpAddr) -> std::io::Result<()> {
    const DISCARD: u16 = 9;
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    std::net::UdpSocket::bind((any, 0))?.connect((address, DISCARD))
}
