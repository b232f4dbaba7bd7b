//! Tells a missing DNS record from a DNS server that does not answer.
//!
//! The resource agent `dnsupdate` reports both as "not running". Its start cannot succeed without the server,
//! so a restart would take the whole workload down, although the record is still correct.

use std::time::Duration;

use palisade_config::part;

use crate::workload::driver::PartContext;
use crate::workload::helper_program::{HelperKind, HelperProgram};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The server that holds the record of a `dnsupdate` resource.
pub(super) struct DnsServer {
    query: Vec<String>,
    dig: HelperProgram,
}

impl DnsServer {
    /// Returns `None` for any other resource agent.
    pub(super) fn of(ocf: &part::Ocf, context: &PartContext<'_>) -> Option<Self> {
        if ocf.agent != "dnsupdate" {
            return None;
        }
        let option = |name: &str| ocf.options.get(name).filter(|value| !value.is_empty());
        let name = option("cname").or(option("hostname"))?;
        let port = option("serverport").map_or("53", String::as_str);
        let mut query: Vec<String> =
            ["/usr/bin/env", "dig", "+noall", "+comments", "+time=1", "-p", port, "-q", name]
                .map(str::to_owned)
                .into();
        query.extend(option("server").map(|server| format!("@{server}")));
        let dig = HelperProgram::new(
            context.shared.clone(),
            format!("palisade-workload-{}-dig.service", context.part_tag),
            format!("DNS query of Palisade workload {}", context.workload_name),
            HelperKind::ServiceClient,
        );
        Some(Self { query, dig })
    }

    /// Whether the server says if the name exists. A server that has not loaded its zone yet does not.
    pub(super) async fn answers(&self) -> bool {
        let Ok((_, header)) = self.dig.run(&self.query, &[], QUERY_TIMEOUT).await else { return false };
        header.contains("status: NOERROR") || header.contains("status: NXDOMAIN")
    }
}
