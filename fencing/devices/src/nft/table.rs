//! Generates the nftables table that blocks fenced hosts, and verifies the installed table.
//!
//! The table has one set of blocked addresses for each IP version, and one chain for each netfilter hook.
//! Each chain accepts the exempt packets, if there are any, and then drops all packets to or from a blocked
//! address. Verification compares the output of `nft -j` (see libnftables-json(5)) with the expected rules.
//! This module does no I/O.

use std::net::IpAddr;

use palisade_ladder::DeviceReading;
use serde_json::{Map, Value, json};

/// The hooks that get a chain. All five are needed, because NAT can change a packet's addresses between them.
const HOOKS: [&str; 5] = ["prerouting", "input", "forward", "output", "postrouting"];
/// The priority of the chains, which puts them before defragmentation (-400), the raw table (-300) and
/// connection tracking (-200).
const PRIORITY: i64 = -450;
/// The drop rules of each chain, as protocol, header field and address set.
const DROP_RULES: [(&str, &str, &str); 4] =
    [("ip", "saddr", "cut4"), ("ip", "daddr", "cut4"), ("ip6", "saddr", "cut6"), ("ip6", "daddr", "cut6")];
/// The ICMPv6 types for neighbour discovery (RFC 4861). Heartbeats over IPv6 need these messages, which carry
/// no application data.
const NEIGHBOUR_DISCOVERY_TYPES: [&str; 2] = ["nd-neighbor-solicit", "nd-neighbor-advert"];
/// The sets of blocked addresses, as name and element type.
const SETS: [(&str, &str); 2] = [("cut4", "ipv4_addr"), ("cut6", "ipv6_addr")];

/// The properties of a table, set, chain or rule.
type Object = Map<String, Value>;

/// One entry in the output of `nft -j`.
struct Entry {
    /// The kind of the object, such as `chain` or `rule`.
    kind: String,
    object: Object,
}

/// The state of the installed table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NftTable {
    /// Whether the table is active, and has both sets and exactly the expected chains and rules.
    is_intact: bool,
    /// The addresses in the sets, or `None` if a set is anything other than a plain list of addresses.
    blocked_addresses: Option<Vec<IpAddr>>,
    /// Whether the machine has a flowtable, through which packets can bypass the table.
    has_flowtable: bool,
}

impl NftTable {
    /// Returns `Off` if the host is blocked completely, and `On` if none of its addresses is blocked.
    ///
    /// SAFE-4: a complete block requires that all of the addresses are in the sets, and that every rule is in
    /// effect.
    pub(super) fn reading(&self, addresses: &[IpAddr]) -> DeviceReading {
        let Some(blocked) = &self.blocked_addresses else { return DeviceReading::Unknown };
        let blocked_count = addresses.iter().filter(|address| blocked.contains(address)).count();
        if blocked_count == 0 {
            DeviceReading::On
        } else if blocked_count == addresses.len() && self.is_intact && !self.has_flowtable {
            DeviceReading::Off
        } else {
            DeviceReading::Unknown
        }
    }

    pub(super) fn has_flowtable(&self) -> bool {
        self.has_flowtable
    }
}

/// Returns whether the output of `nft -j list flowtables` contains a flowtable.
pub(crate) fn lists_flowtable(flowtables: &str) -> Result<bool, String> {
    Ok(parse_entries(flowtables)?.iter().any(|entry| entry.kind == "flowtable"))
}

/// Parses the listings of the table and of the flowtables. `table` is empty if the table does not exist.
/// `exempt_ports` are the local UDP ports that must stay reachable for blocked hosts.
pub(super) fn parse_table(table: &str, flowtables: &str, exempt_ports: &[u16]) -> Result<NftTable, String> {
    let has_flowtable = lists_flowtable(flowtables)?;
    if table.trim().is_empty() {
        return Ok(NftTable { is_intact: false, blocked_addresses: Some(Vec::new()), has_flowtable });
    }
    let entries = parse_entries(table)?;
    let objects_of_kind = |kind: &'static str| {
        entries.iter().filter(move |entry| entry.kind == kind).map(|entry| &entry.object)
    };

    // A disabled table has the flag `dormant`. nft 1.0.6 prints the wrong name for that flag, so a table with
    // any flag counts as disabled.
    let is_active = objects_of_kind("table").count() == 1
        && objects_of_kind("table").all(|table| !table.contains_key("flags"));
    let chains: Vec<&Object> = objects_of_kind("chain").collect();
    let rules: Vec<&Object> = objects_of_kind("rule").collect();
    let has_all_chains = HOOKS.iter().all(|hook| is_chain_intact(hook, &chains, &rules, exempt_ports));
    let has_both_sets = SETS.iter().all(|(name, _)| {
        objects_of_kind("set").filter(|set| string_field(set, "name") == *name).count() == 1
    });
    Ok(NftTable {
        is_intact: is_active && has_all_chains && has_both_sets,
        blocked_addresses: parse_blocked_addresses(objects_of_kind("set")),
        has_flowtable,
    })
}

/// Collects the addresses from the sets in [`SETS`]. Returns `None` if one of these sets has an unexpected
/// type or option, or an element that is not a single address.
fn parse_blocked_addresses<'a>(sets: impl Iterator<Item = &'a Object>) -> Option<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for set in sets {
        let Some((_, element_type)) = SETS.into_iter().find(|(name, _)| string_field(set, "name") == *name)
        else {
            continue;
        };
        let has_options = ["flags", "timeout", "map"].iter().any(|key| set.contains_key(*key));
        if string_field(set, "type") != element_type || has_options {
            return None;
        }
        let Some(elements) = set.get("elem") else { continue };
        for element in elements.as_array()? {
            addresses.push(element.as_str()?.parse().ok()?);
        }
    }
    Some(addresses)
}

/// Returns whether the chain for `hook` has exactly the expected rules. Any additional rule counts as a
/// mismatch, because it could accept a packet before the packet is dropped.
fn is_chain_intact(hook: &str, chains: &[&Object], rules: &[&Object], exempt_ports: &[u16]) -> bool {
    let mut matching_chains = chains.iter().filter(|chain| string_field(chain, "name") == hook);
    let Some(chain) = matching_chains.next() else { return false };
    if matching_chains.next().is_some() {
        return false;
    }
    let is_attached = string_field(chain, "type") == "filter"
        && string_field(chain, "hook") == hook
        && chain.get("prio").and_then(Value::as_i64) == Some(PRIORITY);

    let drop_rules = DROP_RULES.iter().map(|(protocol, field, set)| drop_rule(protocol, field, set));
    let expected_rules: Vec<Value> =
        accept_rules(hook, exempt_ports).iter().map(AcceptRule::to_json).chain(drop_rules).collect();
    let actual_rules =
        rules.iter().filter(|rule| string_field(rule, "chain") == hook).map(|rule| rule.get("expr"));
    is_attached && actual_rules.eq(expected_rules.iter().map(Some))
}

/// Returns a drop rule in the form in which `nft -j` prints it.
fn drop_rule(protocol: &str, field: &str, set: &str) -> Value {
    json!([
        { "match": {
            "op": "==",
            "left": { "payload": { "protocol": protocol, "field": field } },
            "right": format!("@{set}")
        } },
        { "drop": null }
    ])
}

/// A rule that accepts exempt packets before the drop rules see them.
struct AcceptRule {
    protocol: &'static str,
    field: &'static str,
    value: Value,
}

impl AcceptRule {
    /// Returns the rule in the form in which `nft -j` prints it.
    fn to_json(&self) -> Value {
        let Self { protocol, field, value } = self;
        json!([
            { "match": {
                "op": "==",
                "left": { "payload": { "protocol": protocol, "field": field } },
                "right": value
            } },
            { "accept": null }
        ])
    }

    fn to_nft_syntax(&self) -> String {
        let value = self.value.as_str().map_or_else(|| self.value.to_string(), str::to_owned);
        format!("{} {} {value} accept", self.protocol, self.field)
    }
}

/// Returns the rules that let packets to and from the exempt local ports pass `hook`. The `forward` hook has
/// no exemptions.
fn accept_rules(hook: &str, exempt_ports: &[u16]) -> Vec<AcceptRule> {
    let field = match hook {
        "prerouting" | "input" => "dport",
        "output" | "postrouting" => "sport",
        _ => return Vec::new(),
    };
    if exempt_ports.is_empty() {
        return Vec::new();
    }
    let port_rules =
        exempt_ports.iter().map(|port| AcceptRule { protocol: "udp", field, value: json!(port) });
    let discovery_rules = NEIGHBOUR_DISCOVERY_TYPES.iter().map(|icmp_type| AcceptRule {
        protocol: "icmpv6",
        field: "type",
        value: json!(icmp_type),
    });
    port_rules.chain(discovery_rules).collect()
}

/// Parses the output of `nft -j`, which has the form `{"nftables": [{"<kind>": {...}}, ...]}`.
fn parse_entries(output: &str) -> Result<Vec<Entry>, String> {
    let mut json: Value =
        serde_json::from_str(output).map_err(|error| format!("nft -j: the output is not JSON: {error}"))?;
    let Some(Value::Array(list)) = json.get_mut("nftables").map(Value::take) else {
        return Err("nft -j: the output has no list `nftables`".to_owned());
    };
    let mut entries = Vec::with_capacity(list.len());
    for item in list {
        let Value::Object(item) = item else {
            return Err("nft -j: the output has an entry that is not a JSON object".to_owned());
        };
        for (kind, object) in item {
            let Value::Object(object) = object else {
                return Err(format!("nft -j: {kind} is not an object"));
            };
            entries.push(Entry { kind, object });
        }
    }
    match entries.first() {
        Some(entry) if entry.kind == "metainfo" => Ok(entries),
        Some(_) | None => Err("nft -j: the output does not begin with `metainfo`".to_owned()),
    }
}

/// Returns the string at `key`, or an empty string if there is none.
fn string_field<'a>(object: &'a Object, key: &str) -> &'a str {
    object.get(key).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the `nft` commands that create or repair the table, and block `addresses`.
pub(super) fn block_transaction(addresses: &[IpAddr], exempt_ports: &[u16]) -> String {
    let mut commands = table_definition(exempt_ports);
    push_element_commands(&mut commands, "add", addresses);
    commands
}

/// Returns the `nft` commands that create or repair the table, and unblock `addresses`.
pub(super) fn unblock_transaction(addresses: &[IpAddr], exempt_ports: &[u16]) -> String {
    let mut commands = table_definition(exempt_ports);
    // Deleting an element that is not in the set would fail the transaction, so add the elements first.
    push_element_commands(&mut commands, "add", addresses);
    push_element_commands(&mut commands, "delete", addresses);
    commands
}

/// Returns the commands that create the table and rewrite its rules. The sets keep their elements, so other
/// blocked hosts stay blocked.
fn table_definition(exempt_ports: &[u16]) -> String {
    let mut commands = "add table inet palisade\n".to_owned();
    for (set, element_type) in SETS {
        commands += &format!("add set inet palisade {set} {{ type {element_type}; }}\n");
    }
    for hook in HOOKS {
        commands += &format!(
            "add chain inet palisade {hook} {{ type filter hook {hook} priority {PRIORITY}; policy accept; }}\n\
             flush chain inet palisade {hook}\n"
        );
        for rule in accept_rules(hook, exempt_ports) {
            commands += &format!("add rule inet palisade {hook} {}\n", rule.to_nft_syntax());
        }
        for (protocol, field, set) in DROP_RULES {
            commands += &format!("add rule inet palisade {hook} {protocol} {field} @{set} drop\n");
        }
    }
    commands
}

/// Appends the commands that add or delete `addresses`, each in the set for its IP version.
fn push_element_commands(commands: &mut String, verb: &str, addresses: &[IpAddr]) {
    for (set, is_ipv4) in [("cut4", true), ("cut6", false)] {
        let elements: Vec<String> = addresses
            .iter()
            .filter(|address| address.is_ipv4() == is_ipv4)
            .map(ToString::to_string)
            .collect();
        if !elements.is_empty() {
            *commands += &format!("{verb} element inet palisade {set} {{ {} }}\n", elements.join(", "));
        }
    }
}

/// Returns whether `output` mentions every hook and contains enough drop verdicts. The fuzzer uses this rough
/// test to cross-check the parser.
#[cfg(feature = "fuzz")]
pub(super) fn mentions_every_hook(output: &str) -> bool {
    let Ok(normalized) = serde_json::from_str(output).map(|json: Value| json.to_string()) else {
        return false;
    };
    HOOKS.iter().all(|hook| normalized.contains(hook))
        && normalized.matches("drop").count() >= HOOKS.len() * DROP_RULES.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_FLOWTABLES: &str = r#"{"nftables": [{"metainfo": {"json_schema_version": 1}}]}"#;

    /// Returns the intact table as nft 1.0.6 prints it.
    fn intact_listing(blocked_ipv4: &[&str]) -> Value {
        let mut list = vec![
            json!({ "metainfo": { "version": "1.0.6", "json_schema_version": 1 } }),
            json!({ "table": { "family": "inet", "name": "palisade", "handle": 1 } }),
            json!({ "set": { "name": "cut4", "type": "ipv4_addr", "elem": blocked_ipv4 } }),
            json!({ "set": { "name": "cut6", "type": "ipv6_addr" } }),
        ];
        for hook in HOOKS {
            list.push(json!({ "chain": { "name": hook, "type": "filter", "hook": hook, "prio": PRIORITY, "policy": "accept" } }));
            list.extend(DROP_RULES.iter().map(|(protocol, field, set)| {
                json!({ "rule": { "chain": hook, "handle": 7, "expr": drop_rule(protocol, field, set) } })
            }));
        }
        json!({ "nftables": list })
    }

    fn reading(table: &Value, addresses: &[&str]) -> DeviceReading {
        let addresses: Vec<IpAddr> = addresses.iter().map(|address| address.parse().unwrap()).collect();
        parse_table(&table.to_string(), NO_FLOWTABLES, &[]).unwrap().reading(&addresses)
    }

    /// SAFE-4: removing any one entry from the listing must prevent the result `Off`.
    #[test]
    fn a_host_reads_as_off_only_with_all_addresses_and_all_rules() {
        let intact = intact_listing(&["10.0.0.2", "10.0.0.3"]);
        assert_eq!(reading(&intact, &["10.0.0.2"]), DeviceReading::Off);
        assert_eq!(reading(&intact, &["10.0.0.2", "10.0.0.3"]), DeviceReading::Off);
        assert_eq!(
            reading(&intact, &["10.0.0.2", "fd00::2"]),
            DeviceReading::Unknown,
            "only one of the two addresses is blocked"
        );
        assert_eq!(reading(&intact, &["10.0.0.4"]), DeviceReading::On);
        let list = intact["nftables"].as_array().unwrap();
        for index in 0..list.len() {
            let mut shortened = list.clone();
            shortened.remove(index);
            let shortened = json!({ "nftables": shortened }).to_string();
            let result = parse_table(&shortened, NO_FLOWTABLES, &[])
                .map(|table| table.reading(&["10.0.0.2".parse().unwrap()]));
            assert_ne!(result, Ok(DeviceReading::Off), "without {}", list[index]);
        }
    }

    /// SAFE-4: each of these changes could let packets through.
    #[test]
    fn a_modified_table_reads_as_unknown() {
        let intact = intact_listing(&["10.0.0.2"]).to_string();
        for (from, to) in [
            (r#""handle":1,"#, r#""handle":1,"flags":"inet","#),
            (r#""drop":null"#, r#""accept":null"#),
            (r#""prio":-450"#, r#""prio":0"#),
            (r#""@cut4""#, r#""@other""#),
            (r#""op":"==""#, r#""op":"!=""#),
            (r#""saddr""#, r#""daddr""#),
            (r#""hook":"forward""#, r#""hook":"input""#),
            (r#""elem":["10.0.0.2"]"#, r#""elem":[{"elem":{"val":"10.0.0.2","timeout":5}}]"#),
            (r#""elem":["10.0.0.2"]"#, r#""elem":[{"prefix":{"addr":"10.0.0.0","len":8}}]"#),
            (r#""type":"ipv4_addr""#, r#""type":"ipv4_addr","timeout":60"#),
        ] {
            let changed = intact.replacen(from, to, 1);
            assert_ne!(changed, intact, "{from}");
            let table = parse_table(&changed, NO_FLOWTABLES, &[]).unwrap();
            assert_eq!(table.reading(&["10.0.0.2".parse().unwrap()]), DeviceReading::Unknown, "{to}");
        }
        // Any additional rule makes the table unreliable, even if it comes after the drop rules.
        let mut list = intact_listing(&["10.0.0.2"])["nftables"].as_array().unwrap().clone();
        list.push(json!({ "rule": { "chain": "forward", "expr": [{ "accept": null }] } }));
        assert_eq!(reading(&json!({ "nftables": list }), &["10.0.0.2"]), DeviceReading::Unknown);
        let flowtable = r#"{"nftables": [{"metainfo": {}}, {"flowtable": {"family": "inet", "name": "ft", "dev": "eth0"}}]}"#;
        let table = parse_table(&intact, flowtable, &[]).unwrap();
        assert_eq!(
            (table.reading(&["10.0.0.2".parse().unwrap()]), table.has_flowtable()),
            (DeviceReading::Unknown, true)
        );
    }

    #[test]
    fn a_missing_table_reads_as_on_and_malformed_output_is_an_error() {
        let address = ["10.0.0.2".parse().unwrap()];
        assert_eq!(parse_table("\n", NO_FLOWTABLES, &[]).unwrap().reading(&address), DeviceReading::On);
        let intact = intact_listing(&["10.0.0.2"]).to_string();
        for (table, flowtables) in [
            (&intact[..intact.len() / 2], NO_FLOWTABLES),
            (&intact, ""),
            ("{}", NO_FLOWTABLES),
            (r#"{"nftables": []}"#, NO_FLOWTABLES),
            (r#"{"nftables": [7]}"#, NO_FLOWTABLES),
        ] {
            assert!(parse_table(table, flowtables, &[]).is_err(), "{table}");
        }
    }
}
