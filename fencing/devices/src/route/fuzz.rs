//! What ip and the kernel may print: any bytes.

use std::net::Ipv4Addr;

use palisade_ladder::DeviceReading;

use super::table::parse_routing;

const RULES: &str =
    r#"[{"priority":0,"src":"all","table":"255"},{"priority":10,"src":"all","table":"7700"}]"#;
const ROUTES: &str = r#"[{"type":"unreachable","dst":"10.0.0.2","protocol":"77","flags":[]}]"#;
const WAYS: &str = "10.0.0.2 RTNETLINK answers: No route to host\n";
const CHECKS: &str = "1 all\n1 default\n";

/// Whatever comes in the place of one of the answers is read without a panic, and leaves off only what it must (SAFE-4).
///
/// # Panics
/// If one of these does not hold.
pub fn route_reply(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let address = [Ipv4Addr::new(10, 0, 0, 2)];
    let is = |read: Result<super::table::RoutingState, String>, reading| {
        read.is_ok_and(|routes| routes.reading(&address) == reading)
    };
    if is(parse_routing(&text, ROUTES, WAYS, CHECKS, ""), DeviceReading::Off) {
        assert!(text.contains("7700") || text.contains('\\'));
    }
    if is(parse_routing(RULES, &text, WAYS, CHECKS, ""), DeviceReading::Off) {
        assert!(text.contains("10.0.0.2") || text.contains('\\'));
    }
    if is(parse_routing(RULES, ROUTES, &text, CHECKS, ""), DeviceReading::Off) {
        assert!(text.contains(WAYS.trim()));
    }
    if is(parse_routing(RULES, ROUTES, WAYS, &text, ""), DeviceReading::Off) {
        assert!(text.contains(" all") && text.contains(" default"));
    }
    if is(parse_routing(RULES, ROUTES, WAYS, CHECKS, &text), DeviceReading::Off) {
        assert!(text.trim().is_empty() || text.contains("nftables") || text.contains('\\'));
    }
}
