//! Fuzzes the parser for the routing rules, routes and `rp_filter` settings.

use std::net::Ipv4Addr;

use palisade_ladder::DeviceReading;

use super::table::{RoutingState, parse_routing};

const RULES: &str =
    r#"[{"priority":0,"src":"all","table":"255"},{"priority":10,"src":"all","table":"7700"}]"#;
const ROUTES: &str = r#"[{"type":"unreachable","dst":"10.0.0.2","protocol":"77","flags":[]}]"#;
const LOOKUPS: &str = "10.0.0.2 RTNETLINK answers: No route to host\n";
const RP_FILTERS: &str = "1 all\n1 default\n";

/// Starts from the command outputs of a machine that correctly blocks a host, and replaces each output in
/// turn with `bytes`. Checks that the parser does not panic, and that the host still counts as blocked only
/// if `bytes` contains the key part of the replaced output, such as the host's address (SAFE-4). Input with a
/// backslash is exempt, because JSON can encode that part with escape sequences.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn route_reply(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let address = [Ipv4Addr::new(10, 0, 0, 2)];
    let reads_as_off = |parsed: Result<RoutingState, String>| {
        parsed.is_ok_and(|state| state.reading(&address) == DeviceReading::Off)
    };
    if reads_as_off(parse_routing(&text, ROUTES, LOOKUPS, RP_FILTERS, "")) {
        assert!(text.contains("7700") || text.contains('\\'));
    }
    if reads_as_off(parse_routing(RULES, &text, LOOKUPS, RP_FILTERS, "")) {
        assert!(text.contains("10.0.0.2") || text.contains('\\'));
    }
    if reads_as_off(parse_routing(RULES, ROUTES, &text, RP_FILTERS, "")) {
        assert!(text.contains(LOOKUPS.trim()));
    }
    if reads_as_off(parse_routing(RULES, ROUTES, LOOKUPS, &text, "")) {
        assert!(text.contains(" all") && text.contains(" default"));
    }
    if reads_as_off(parse_routing(RULES, ROUTES, LOOKUPS, RP_FILTERS, &text)) {
        assert!(text.trim().is_empty() || text.contains("nftables") || text.contains('\\'));
    }
}
