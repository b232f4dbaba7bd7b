//! The `gateway` probe, which checks with `ping` that an address in the network is reachable.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, first_line, probe};

impl ProbeDriver for probe::Gateway {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let address = self.address;
        // `ping` exits with 2 both for a missing route and for its own errors. A missing route must count as
        // a failure, so it is detected first.
        if let Err(error) = check_route(address)
            && matches!(
                error.kind(),
                ErrorKind::NetworkUnreachable
                    | ErrorKind::HostUnreachable
                    | ErrorKind::NetworkDown
                    // IPv6 returns this error if the host has no source address.
                    | ErrorKind::AddrNotAvailable
            )
        {
            return ProbeSample::Refused(format!("{address}: {error}"));
        }
        // `ping -W` accepts only whole seconds. Wait one second less than the probe's timeout if possible, so
        // that `ping` exits by itself instead of being killed.
        let wait_seconds = timeout.as_secs().saturating_sub(1).max(1).to_string();
        let address = address.to_string();
        let argv = ["/bin/ping", "-n", "-c", "1", "-W", &wait_seconds, &address].map(str::to_owned);
        let (exit, took_us) = match context.run_program(&argv, timeout).await {
            Ok(exit) => exit,
            Err(sample) => return sample,
        };
        // The `ping` of iputils exits with 0 after a reply, with 1 if there was none, and with 2 on other
        // errors.
        match exit.status.code() {
            Some(0) => ProbeSample::Answered { took_us },
            Some(1) => ProbeSample::Refused(format!("{address}: no answer to ping")),
            Some(_) | None => {
                ProbeSample::NotMeasurable(format!("ping: {}: {}", exit.describe(), first_line(&exit.output)))
            }
        }
    }
}

/// Fails if the kernel has no route to `address`. Connecting a UDP socket sends no packet.
fn check_route(address: IpAddr) -> std::io::Result<()> {
    const DISCARD_PORT: u16 = 9;
    let any_address: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    std::net::UdpSocket::bind((any_address, 0))?.connect((address, DISCARD_PORT))
}
