//! Parses the routing state of the machine that blocks a host, and decides whether the host is blocked.
//!
//! A complete block needs three things: an `unreachable` route for each of the host's addresses in Palisade's
//! routing table, a policy rule that selects this table before any other, and reverse path filtering
//! (`rp_filter`) on every interface, which drops the packets that come from the host. This module does no
//! I/O.

use std::net::Ipv4Addr;

use palisade_ladder::DeviceReading;
use serde_json::{Map, Value};

use crate::nft::{FLOWTABLE_OBSTACLE, lists_flowtable};

/// The ID of Palisade's routing table.
pub(super) const TABLE_ID: u32 = 7700;
/// The priority of Palisade's rule: after the rule for local addresses (0), and before the rule for the main
/// table (32766).
pub(super) const RULE_PRIORITY: u32 = 10;
/// The ID and the name of the kernel's table of local addresses.
const LOCAL_TABLE: [&str; 2] = ["255", "local"];

/// A rule or a route in the output of `ip -j`.
type Object = Map<String, Value>;

/// The routing state of the machine that blocks a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutingState {
    rule: RuleStatus,
    /// The routes in Palisade's table.
    routes: Vec<Route>,
    /// The results of `ip route get` for the host's addresses.
    lookups: Vec<RouteLookup>,
    /// The interfaces without reverse path filtering.
    unfiltered_interfaces: Vec<String>,
    /// Whether the machine has a flowtable, which forwards established connections without consulting the
    /// routes.
    has_flowtable: bool,
}

/// The status of the policy rule that selects Palisade's table.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RuleStatus {
    /// The rule exists, and only the rule for local addresses precedes it.
    Active,
    /// The rule does not exist yet, and nothing would override it.
    Missing,
    /// Another rule, given here as JSON, precedes Palisade's rule or would do so.
    OverriddenBy(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Route {
    destination: String,
    /// Whether the route is of type `unreachable` and applies to every type of service.
    blocks_all_packets: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct RouteLookup {
    address: Ipv4Addr,
    is_unreachable: bool,
}

impl RoutingState {
    /// Returns `Off` if the host is blocked, and `On` if Palisade's table has none of its addresses.
    ///
    /// SAFE-4: a host counts as blocked only if no packet can pass to or from any of its addresses.
    pub(super) fn reading(&self, addresses: &[Ipv4Addr]) -> DeviceReading {
        if !addresses.iter().any(|address| self.has_route(*address)) {
            return DeviceReading::On;
        }
        let is_blocked = self.rule == RuleStatus::Active
            && self.blocking_obstacle().is_none()
            && addresses.iter().all(|address| self.is_unreachable(*address));
        if is_blocked { DeviceReading::Off } else { DeviceReading::Unknown }
    }

    /// Returns whether Palisade's table has any route to `address`.
    pub(super) fn has_route(&self, address: Ipv4Addr) -> bool {
        self.routes_to(address).next().is_some()
    }

    /// Returns whether Palisade's table has a route to `address` that the driver would not have added.
    pub(super) fn has_foreign_route(&self, address: Ipv4Addr) -> bool {
        self.routes_to(address).any(|route| !route.blocks_all_packets)
    }

    /// Returns the reason why routes cannot block a host reliably on this machine, if there is one.
    pub(super) fn blocking_obstacle(&self) -> Option<String> {
        if self.has_flowtable {
            return Some(FLOWTABLE_OBSTACLE.to_owned());
        }
        if let Some(interface) = self.unfiltered_interfaces.first() {
            return Some(format!(
                "interface {interface} of the storage host or router would accept packets from isolated hosts (rp_filter is 0). Set rp_filter to 1 or 2 there, also for `all` and `default`"
            ));
        }
        match &self.rule {
            RuleStatus::OverriddenBy(rule) => Some(format!(
                "the routing rule {rule} of the storage host or router overrides Palisade's rule. Give the other rule a priority number above {RULE_PRIORITY}"
            )),
            RuleStatus::Active | RuleStatus::Missing => None,
        }
    }

    /// Returns whether the only route to `address` blocks it, and the kernel's own lookup confirms that.
    fn is_unreachable(&self, address: Ipv4Addr) -> bool {
        let routes: Vec<&Route> = self.routes_to(address).collect();
        matches!(routes.as_slice(), [route] if route.blocks_all_packets)
            && self.lookups.contains(&RouteLookup { address, is_unreachable: true })
    }

    fn routes_to(&self, address: Ipv4Addr) -> impl Iterator<Item = &Route> {
        let destination = address.to_string();
        self.routes.iter().filter(move |route| route.destination == destination)
    }
}

/// Parses the routing state. The arguments are the outputs of `ip rule show`, `ip route show` and
/// `ip route get`, the values of `rp_filter`, and the list of flowtables, which is empty if `nft` is not
/// installed.
pub(super) fn parse_routing(
    rules: &str,
    routes: &str,
    lookups: &str,
    rp_filters: &str,
    flowtables: &str,
) -> Result<RoutingState, String> {
    let rule = rule_status(&parse_objects(rules)?);
    let routes = parse_objects(routes)?.iter().map(parse_route).collect::<Result<_, _>>()?;
    let lookups = non_empty_lines(lookups).map(parse_lookup).collect::<Result<_, _>>()?;
    let has_flowtable = !flowtables.trim().is_empty() && lists_flowtable(flowtables)?;
    let unfiltered_interfaces = parse_unfiltered_interfaces(rp_filters)?;
    Ok(RoutingState { rule, routes, lookups, unfiltered_interfaces, has_flowtable })
}

/// Searches `rules`, which `ip` lists in order of priority, for Palisade's rule and for any rule that
/// overrides it.
fn rule_status(rules: &[Object]) -> RuleStatus {
    for rule in rules {
        // Any other key is a selector that restricts the rule to some packets.
        let has_no_selector =
            rule.keys().all(|key| ["priority", "src", "table", "protocol"].contains(&key.as_str()));
        let matches_all_packets = has_no_selector && string_field(rule, "src") == "all";
        let table = string_field(rule, "table");
        if matches_all_packets && table == TABLE_ID.to_string() {
            return RuleStatus::Active;
        }
        let priority = rule.get("priority").and_then(Value::as_u64);
        if priority.is_some_and(|priority| priority > u64::from(RULE_PRIORITY)) {
            break;
        }
        let is_local_rule = matches_all_packets && LOCAL_TABLE.contains(&table);
        if !is_local_rule {
            return RuleStatus::OverriddenBy(Value::Object(rule.clone()).to_string());
        }
    }
    RuleStatus::Missing
}

fn parse_route(route: &Object) -> Result<Route, String> {
    let destination = string_field(route, "dst");
    if destination.is_empty() {
        return Err("ip -j route: the output has a route without a destination".to_owned());
    }
    Ok(Route {
        destination: destination.to_owned(),
        blocks_all_packets: string_field(route, "type") == "unreachable" && !route.contains_key("tos"),
    })
}

/// Parses an address followed by the output of `ip route get`, such as
/// `10.0.0.2 RTNETLINK answers: No route to host`.
fn parse_lookup(line: &str) -> Result<RouteLookup, String> {
    let (address, output) = line
        .split_once(' ')
        .ok_or_else(|| format!("ip route get: the output has an unexpected line: {line}"))?;
    let address =
        address.parse().map_err(|_| format!("ip route get: the output has an unexpected line: {line}"))?;
    Ok(RouteLookup { address, is_unreachable: output.trim() == "RTNETLINK answers: No route to host" })
}

/// Parses lines such as `2 eth0`, and returns the interfaces on which `rp_filter` is off. The result includes
/// `default` if new interfaces would not filter.
fn parse_unfiltered_interfaces(rp_filters: &str) -> Result<Vec<String>, String> {
    let parse_line = |line: &str| {
        let (value, interface) = line.split_once(' ')?;
        Some((value.parse::<u8>().ok()?, interface.to_owned()))
    };
    let settings: Option<Vec<_>> = non_empty_lines(rp_filters).map(parse_line).collect();
    let settings = settings.ok_or("the storage host or router gave no valid values for rp_filter")?;
    let value_for =
        |name: &str| settings.iter().find(|(_, interface)| interface == name).map(|(value, _)| *value);
    let (Some(global_value), Some(_)) = (value_for("all"), value_for("default")) else {
        return Err(
            "rp_filter: the storage host or router did not report the value of `all` or `default`".to_owned()
        );
    };
    // The kernel uses the larger of the interface's value and the value for `all`.
    let unfiltered = settings.iter().filter(|(value, interface)| {
        *value.max(&global_value) == 0 && interface != "all" && interface != "lo"
    });
    Ok(unfiltered.map(|(_, interface)| interface.clone()).collect())
}

fn parse_objects(output: &str) -> Result<Vec<Object>, String> {
    serde_json::from_str(output).map_err(|error| format!("ip -j: the output is not valid: {error}"))
}

fn non_empty_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.trim().is_empty())
}

/// Returns the string at `key`, or an empty string if there is none.
fn string_field<'a>(object: &'a Object, key: &str) -> &'a str {
    object.get(key).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of iproute2 6.1 on a machine that blocks two addresses.
    const RULES: &str = r#"[{"priority":0,"src":"all","table":"255"},{"priority":10,"src":"all","table":"7700"},{"priority":32766,"src":"all","table":"254"}]"#;
    const ROUTES: &str = r#"[{"type":"unreachable","dst":"10.0.0.2","protocol":"77","flags":[]},{"type":"unreachable","dst":"10.0.0.3","protocol":"77","flags":[]}]"#;
    const LOOKUPS: &str =
        "10.0.0.2 RTNETLINK answers: No route to host\n10.0.0.3 RTNETLINK answers: No route to host\n";
    const RP_FILTERS: &str = "0 all\n2 default\n2 eth0\n0 lo\n";

    fn reading(rules: &str, routes: &str, lookups: &str, rp_filters: &str, address: &str) -> DeviceReading {
        parse_routing(rules, routes, lookups, rp_filters, "").unwrap().reading(&[address.parse().unwrap()])
    }

    /// SAFE-4: a flaw in the rule, the routes or the filtering must prevent the result `Off`.
    #[test]
    fn a_host_reads_as_off_only_if_both_directions_are_blocked() {
        assert_eq!(reading(RULES, ROUTES, LOOKUPS, RP_FILTERS, "10.0.0.2"), DeviceReading::Off);
        assert_eq!(reading(RULES, ROUTES, LOOKUPS, RP_FILTERS, "10.0.0.4"), DeviceReading::On);
        assert_eq!(reading(RULES, "[]", "", RP_FILTERS, "10.0.0.2"), DeviceReading::On);
        let both = ["10.0.0.2".parse().unwrap(), "10.0.0.4".parse().unwrap()];
        assert_eq!(
            parse_routing(RULES, ROUTES, LOOKUPS, RP_FILTERS, "").unwrap().reading(&both),
            DeviceReading::Unknown,
            "only one of the two addresses is blocked"
        );
        for (from, to) in [
            (r#"{"priority":10,"src":"all","table":"7700"},"#, ""),
            (r#"{"priority":10,"#, r#"{"priority":10,"iif":"eth0","#),
            (r#"{"priority":10,"src":"all""#, r#"{"priority":10,"src":"10.0.0.9""#),
            (r#"{"priority":0,"#, r#"{"priority":0,"not":null,"#),
            (r#"{"priority":10,"#, r#"{"priority":5,"src":"all","table":"100"},{"priority":10,"#),
            (r#""table":"255""#, r#""table":"254""#),
        ] {
            let rules = RULES.replacen(from, to, 1);
            assert_ne!(rules, RULES);
            assert_eq!(
                reading(&rules, ROUTES, LOOKUPS, RP_FILTERS, "10.0.0.2"),
                DeviceReading::Unknown,
                "{rules}"
            );
        }
        for (from, to) in [
            ("unreachable", "unicast"),
            (r#""flags":[]}"#, r#""flags":[],"tos":"0x10"}"#),
            (r#"[{"#, r#"[{"type":"unicast","dst":"10.0.0.2","tos":"0x10","flags":[]},{"#),
        ] {
            let routes = ROUTES.replacen(from, to, 1);
            assert_eq!(
                reading(RULES, &routes, LOOKUPS, RP_FILTERS, "10.0.0.2"),
                DeviceReading::Unknown,
                "{routes}"
            );
        }
        for lookups in
            ["", "10.0.0.2 10.0.0.2 via 10.0.0.1 dev eth0", "10.0.0.3 RTNETLINK answers: No route to host"]
        {
            assert_eq!(
                reading(RULES, ROUTES, lookups, RP_FILTERS, "10.0.0.2"),
                DeviceReading::Unknown,
                "{lookups}"
            );
        }
        for rp_filters in ["0 all\n0 default\n2 eth0\n", "0 all\n1 default\n0 eth0\n"] {
            let routes = parse_routing(RULES, ROUTES, LOOKUPS, rp_filters, "").unwrap();
            assert_eq!(
                routes.reading(&["10.0.0.2".parse().unwrap()]),
                DeviceReading::Unknown,
                "{rp_filters}"
            );
            assert!(routes.blocking_obstacle().unwrap().contains("rp_filter"));
        }
        assert_eq!(
            reading(RULES, ROUTES, LOOKUPS, "1 all\n0 default\n0 eth0\n", "10.0.0.2"),
            DeviceReading::Off
        );
        let flowtable = r#"{"nftables": [{"metainfo": {}}, {"flowtable": {"family": "inet", "name": "ft", "dev": "eth0"}}]}"#;
        let routes = parse_routing(RULES, ROUTES, LOOKUPS, RP_FILTERS, flowtable).unwrap();
        assert_eq!(routes.reading(&["10.0.0.2".parse().unwrap()]), DeviceReading::Unknown);
        assert!(routes.blocking_obstacle().unwrap().contains("flowtable"));
        let no_flowtables = r#"{"nftables": [{"metainfo": {}}]}"#;
        let routes = parse_routing(RULES, ROUTES, LOOKUPS, RP_FILTERS, no_flowtables).unwrap();
        assert_eq!(routes.reading(&["10.0.0.2".parse().unwrap()]), DeviceReading::Off);
    }

    #[test]
    fn malformed_output_is_an_error() {
        for (rules, routes, lookups, rp_filters) in [
            ("", ROUTES, LOOKUPS, RP_FILTERS),
            (&RULES[..RULES.len() / 2], ROUTES, LOOKUPS, RP_FILTERS),
            (RULES, "[7]", LOOKUPS, RP_FILTERS),
            (RULES, "[{}]", LOOKUPS, RP_FILTERS),
            (RULES, ROUTES, "RTNETLINK", RP_FILTERS),
            (RULES, ROUTES, LOOKUPS, ""),
            (RULES, ROUTES, LOOKUPS, "0 all\nx eth0"),
        ] {
            assert!(
                parse_routing(rules, routes, lookups, rp_filters, "").is_err(),
                "{rules} {routes} {lookups} {rp_filters}"
            );
        }
        assert!(parse_routing(RULES, ROUTES, LOOKUPS, RP_FILTERS, "{").is_err());
    }
}
