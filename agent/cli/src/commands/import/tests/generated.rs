//! Generates random Pacemaker configurations (CIBs) for tests of the import.
//!
//! The CIBs use the elements that Pacemaker's schemas (`xml/*.rng`) allow. The same seed always gives the
//! same CIB.

use std::fmt::Write as _;

/// A deterministic random number generator (xorshift64*).
struct Rng(u64);

impl Rng {
    /// Returns a number in `0..end`.
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        usize::try_from(self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33).unwrap() % end
    }

    /// Returns true with a probability of 1 in `n`.
    fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[self.below(choices.len())]
    }
}

struct CibBuilder {
    rng: Rng,
    text: String,
    id_count: usize,
    resource_ids: Vec<String>,
}

const SCORES: [&str; 7] = ["INFINITY", "-INFINITY", "0", "100", "-100", "2000", "INFINITY"];
/// The expressions of rules. `{}` stands for a unique id.
const RULES: [&str; 5] = [
    "<date_expression id=\"{}\" operation=\"date_spec\"><date_spec id=\"{}s\" hours=\"9-16\"/></date_expression>",
    "<date_expression id=\"{}\" operation=\"gt\" start=\"2020-01-01\"/>",
    "<expression id=\"{}\" attribute=\"rack\" operation=\"eq\" value=\"r1\"/>",
    "<rsc_expression id=\"{}\" class=\"ocf\" provider=\"heartbeat\"/>",
    "<expression id=\"{}\" attribute=\"#uname\" operation=\"eq\" value=\"n2\"/>",
];

pub(super) fn random_cib(seed: u64) -> String {
    let rng = Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let mut builder =
        CibBuilder { rng, text: String::from("<cib><configuration>"), id_count: 0, resource_ids: Vec::new() };
    let node_count = 2 + builder.rng.below(3);
    builder.add_properties();
    builder.add_nodes(node_count);
    builder.add_resources(node_count);
    builder.add_constraints(node_count);
    builder.add_remaining_sections(node_count);
    builder.text + "</configuration><status/></cib>"
}

impl CibBuilder {
    fn push(&mut self, text: &str) {
        self.text.push_str(text);
    }

    fn next_id(&mut self, kind: &str) -> String {
        self.id_count += 1;
        format!("{kind}-{}", self.id_count)
    }

    /// Adds a set of name-value pairs. Each pair is left out at random, or gets one of its listed values.
    fn add_attribute_set(&mut self, tag: &str, pairs: &[(&str, &[&str])]) {
        let id = self.next_id(tag);
        let score = if self.rng.one_in(6) { " score=\"5\"" } else { "" };
        let _ = write!(self.text, "<{tag} id=\"{id}\"{score}>");
        if self.rng.one_in(12) {
            self.add_rule("");
        }
        for (name, values) in pairs {
            if !self.rng.one_in(3) {
                let id = self.next_id("nv");
                let value = self.rng.pick(values);
                let _ = write!(self.text, "<nvpair id=\"{id}\" name=\"{name}\" value=\"{value}\"/>");
            }
        }
        let _ = write!(self.text, "</{tag}>");
    }

    fn add_rule(&mut self, attributes: &str) {
        let id = self.next_id("rule");
        let expression = self.rng.pick(&RULES).replace("{}", &format!("{id}e"));
        let _ = write!(self.text, "<rule id=\"{id}\" {attributes}>{expression}</rule>");
    }

    fn add_properties(&mut self) {
        self.push("<crm_config>");
        let booleans: &[&str] = &["true", "false"];
        self.add_attribute_set(
            "cluster_property_set",
            &[
                ("stonith-enabled", booleans),
                ("no-quorum-policy", &["stop", "ignore", "freeze", "demote"]),
                ("symmetric-cluster", &["true", "true", "true", "false"]),
                ("maintenance-mode", &["false", "false", "true"]),
                ("have-watchdog", booleans),
                ("cluster-name", &["shop", "Nord &amp; Ost"]),
                ("placement-strategy", &["balanced", "default"]),
                ("cluster-recheck-interval", &["2min"]),
            ],
        );
        self.push("</crm_config>");
    }

    fn add_nodes(&mut self, count: usize) {
        self.push("<nodes>");
        for node in 1..=count {
            let _ = write!(self.text, "<node id=\"{node}\" uname=\"n{node}\">");
            self.add_attribute_set(
                "instance_attributes",
                &[("standby", &["on", "off"]), ("rack", &["r1", "r2"]), ("maintenance", &["false", "true"])],
            );
            self.add_attribute_set("utilization", &[("cpu", &["8"]), ("memory", &["64000"])]);
            self.push("</node>");
        }
        if self.rng.one_in(4) {
            self.push("<node id=\"far\" uname=\"far\" type=\"remote\"/>");
        }
        self.push("</nodes>");
    }

    fn add_resources(&mut self, node_count: usize) {
        self.push("<resources>");
        self.push("<template id=\"tpl\" class=\"ocf\" provider=\"heartbeat\" type=\"IPaddr2\">");
        self.add_attribute_set(
            "instance_attributes",
            &[("iflabel", &["x"]), ("nic", &["eth0"]), ("cidr_netmask", &["24"])],
        );
        self.add_operations();
        self.push("</template>");
        self.push("<primitive id=\"sharing\" class=\"ocf\" provider=\"heartbeat\" type=\"Dummy\"><instance_attributes id=\"shared\">");
        self.push("<nvpair id=\"shared-1\" name=\"nic\" value=\"eth7\"/></instance_attributes></primitive>");
        for _ in 0..2 + self.rng.below(7) {
            let shape = self.rng.below(8);
            let id = self.next_id("res");
            match shape {
                0 | 1 => self.add_group_or_clone("group", &id),
                2 => self.add_group_or_clone("clone", &id),
                3 => {
                    let _ = write!(
                        self.text,
                        "<bundle id=\"{id}\"><podman image=\"web\" replicas=\"2\"/><network ip-range-start=\"10.0.0.9\"/>"
                    );
                    let primitive_id = self.next_id("inside");
                    self.add_primitive(&primitive_id);
                    self.resource_ids.push(primitive_id);
                    self.push("</bundle>");
                }
                4 => {
                    let _ = write!(self.text, "<clone id=\"{id}\">");
                    let group = self.next_id("res");
                    self.add_group_or_clone("group", &group);
                    self.resource_ids.push(group);
                    self.push("</clone>");
                }
                _ => self.add_primitive(&id),
            }
            self.resource_ids.push(id);
        }
        for node in 1..=node_count {
            self.add_fence_device(node);
        }
        self.push("</resources>");
    }

    fn add_group_or_clone(&mut self, tag: &str, id: &str) {
        let _ = write!(self.text, "<{tag} id=\"{id}\">");
        let booleans: &[&str] = &["true", "false"];
        self.add_attribute_set(
            "meta_attributes",
            &[("resource-stickiness", &["100"]), ("target-role", &["Started", "Stopped"])],
        );
        let member_count = if tag == "clone" { 1 } else { 1 + self.rng.below(3) };
        for _ in 0..member_count {
            let id = self.next_id("part");
            self.add_primitive(&id);
            self.resource_ids.push(id);
        }
        if tag == "clone" {
            self.add_attribute_set(
                "meta_attributes",
                &[("promotable", booleans), ("interleave", booleans), ("clone-max", &["2"])],
            );
        }
        let _ = write!(self.text, "</{tag}>");
    }

    fn add_primitive(&mut self, id: &str) {
        let kind = self.rng.pick(&[
            "template=\"tpl\"",
            "class=\"ocf\" provider=\"heartbeat\" type=\"IPaddr2\"",
            "class=\"ocf\" provider=\"heartbeat\" type=\"VirtualDomain\"",
            "class=\"ocf\" provider=\"heartbeat\" type=\"Filesystem\" description=\"the data\"",
            "class=\"systemd\" type=\"nginx\"",
            "class=\"lsb\" type=\"shop\"",
            "class=\"service\" type=\"data.mount\"",
            "class=\"nagios\" type=\"check_tcp\"",
        ]);
        let _ = write!(self.text, "<primitive id=\"{id}\" {kind}>");
        let ip = format!("10.0.1.{}", self.id_count % 250 + 1);
        let path = format!("/srv/g{}.xml", self.id_count);
        let secrets: &[&str] = &["Tulip-1", "lrm://"];
        if kind.contains("VirtualDomain") {
            self.add_attribute_set(
                "instance_attributes",
                &[
                    ("config", &[&path]),
                    ("hypervisor", &["qemu:///system", "xen:///"]),
                    ("migration_transport", &["ssh"]),
                ],
            );
        } else if kind.contains("Filesystem") {
            self.add_attribute_set("instance_attributes", &[("directory", &[&path]), ("password", secrets)]);
        } else {
            self.add_attribute_set(
                "instance_attributes",
                &[
                    ("ip", &[&ip]),
                    ("cidr_netmask", &["24", "32"]),
                    ("iflabel", &["web"]),
                    ("arp_bg", &["true"]),
                ],
            );
        }
        // Sometimes refer to the attribute set of the resource `sharing`.
        if self.rng.one_in(5) {
            self.push("<instance_attributes id-ref=\"shared\"/>");
        }
        let booleans: &[&str] = &["true", "false"];
        self.add_attribute_set(
            "meta_attributes",
            &[
                ("target-role", &["Started", "Started", "Started", "Stopped"]),
                ("is-managed", &["true", "true", "true", "false"]),
                ("priority", &["10", "0"]),
                ("allow-migrate", booleans),
                ("migration-threshold", &["3"]),
                ("remote-node", &["guest"]),
                ("our-department", &["sales"]),
            ],
        );
        if self.rng.one_in(2) {
            self.add_attribute_set("utilization", &[("cpu", &["2"]), ("memory", &["4096"])]);
        }
        self.add_operations();
        self.push("</primitive>");
    }

    fn add_operations(&mut self) {
        self.push("<operations>");
        for (name, interval) in [("start", "0"), ("stop", "0s"), ("monitor", "10s"), ("notify", "0")] {
            if self.rng.one_in(2) {
                continue;
            }
            let id = self.next_id("op");
            let attributes = self.rng.pick(&[
                "timeout=\"40s\"",
                "on-fail=\"block\"",
                "timeout=\"2min\" on-fail=\"ignore\" start-delay=\"5s\"",
                "role=\"Started\" enabled=\"false\"",
            ]);
            let _ =
                write!(self.text, "<op id=\"{id}\" name=\"{name}\" interval=\"{interval}\" {attributes}>");
            self.add_attribute_set("instance_attributes", &[("OCF_CHECK_LEVEL", &["10"])]);
            self.push("</op>");
        }
        self.push("</operations>");
    }

    fn add_fence_device(&mut self, node: usize) {
        let agent =
            self.rng.pick(&["fence_ipmilan", "fence_redfish", "fence_apc", "fence_sbd", "fence_scsi"]);
        let _ = write!(self.text, "<primitive id=\"f{node}\" class=\"stonith\" type=\"{agent}\">");
        let ip = format!("10.0.2.{node}");
        let host = format!("n{node}");
        self.add_attribute_set(
            "instance_attributes",
            &[
                ("ip", &[&ip, "bmc.lan"]),
                ("username", &["fencer"]),
                ("password", &["Tulip-2"]),
                ("pcmk_host_list", &[&host]),
                ("pcmk_delay_base", &["5s"]),
                ("lanplus", &["1"]),
                ("power_timeout", &["20"]),
            ],
        );
        self.add_operations();
        self.push("</primitive>");
    }

    fn add_constraints(&mut self, node_count: usize) {
        self.push("<constraints>");
        let mut names = self.resource_ids.clone();
        names.extend(["tpl", "tagged", "f1"].map(str::to_owned));
        for _ in 0..self.rng.below(9) {
            let id = self.next_id("con");
            let score = self.rng.pick(&SCORES);
            let [first, second, third] = [0; 3].map(|_| names[self.rng.below(names.len())].clone());
            let node = 1 + self.rng.below(node_count);
            let set_attributes = self.rng.pick(&["", "sequential=\"false\"", "role=\"Promoted\""]);
            let sets = format!(
                "<resource_set id=\"{id}a\" {set_attributes}><resource_ref id=\"{first}\"/><resource_ref id=\"{second}\"/></resource_set>\
                 <resource_set id=\"{id}b\"><resource_ref id=\"{third}\"/></resource_set>"
            );
            let _ = match self.rng.below(10) {
                0 => write!(
                    self.text,
                    "<rsc_location id=\"{id}\" rsc=\"{first}\" node=\"n{node}\" score=\"{score}\" resource-discovery=\"never\"/>"
                ),
                1 => write!(
                    self.text,
                    "<rsc_location id=\"{id}\" rsc-pattern=\"^res\" node=\"n{node}\" score=\"{score}\"/>"
                ),
                2 => {
                    let _ = write!(self.text, "<rsc_location id=\"{id}\" rsc=\"{first}\">");
                    self.add_rule(&format!("score=\"{score}\""));
                    write!(self.text, "</rsc_location>")
                }
                3 => write!(
                    self.text,
                    "<rsc_colocation id=\"{id}\" rsc=\"{first}\" with-rsc=\"{second}\" score=\"{score}\" influence=\"false\"/>"
                ),
                4 => {
                    write!(self.text, "<rsc_colocation id=\"{id}\" score=\"{score}\">{sets}</rsc_colocation>")
                }
                5 => write!(
                    self.text,
                    "<rsc_order id=\"{id}\" first=\"{first}\" then=\"{second}\" symmetrical=\"false\"/>"
                ),
                6 => write!(
                    self.text,
                    "<rsc_order id=\"{id}\" kind=\"Optional\" first=\"{first}\" then=\"{second}\"/>"
                ),
                7 => write!(
                    self.text,
                    "<rsc_order id=\"{id}\">{}</rsc_order>",
                    sets.replace("role=\"Promoted\"", "action=\"promote\"")
                ),
                8 => write!(
                    self.text,
                    "<rsc_location id=\"{id}\" node=\"n{node}\" score=\"{score}\">{sets}</rsc_location>"
                ),
                _ => write!(
                    self.text,
                    "<rsc_ticket id=\"{id}\" rsc=\"{first}\" ticket=\"site\" loss-policy=\"stop\"/>"
                ),
            };
        }
        self.push("</constraints>");
    }

    fn add_remaining_sections(&mut self, node_count: usize) {
        if self.rng.one_in(2) {
            self.push("<fencing-topology>");
            for node in 1..=node_count {
                let id = self.next_id("level");
                let target = self.rng.pick(&[
                    "target=\"n{}\"",
                    "target-pattern=\"^n{}$\"",
                    "target-attribute=\"rack\" target-value=\"r{}\"",
                ]);
                let target = target.replace("{}", &node.to_string());
                let _ = write!(
                    self.text,
                    "<fencing-level id=\"{id}\" index=\"1\" {target} devices=\"f{node}\"/>"
                );
            }
            self.push("</fencing-topology>");
        }
        let member = self.resource_ids.first().cloned().unwrap_or_default();
        let _ = write!(
            self.text,
            "<tags><tag id=\"tagged\"><obj_ref id=\"{member}\"/></tag></tags>\
             <acls><acl_role id=\"reader\"><acl_permission id=\"p\" kind=\"read\" xpath=\"/cib\"/></acl_role></acls>\
             <alerts><alert id=\"mail\" path=\"/a.sh\"><recipient id=\"r\" value=\"me\"/></alert></alerts>"
        );
        self.push("<rsc_defaults>");
        self.add_attribute_set(
            "meta_attributes",
            &[("resource-stickiness", &["1"]), ("failure-timeout", &["60"])],
        );
        self.push("</rsc_defaults><op_defaults>");
        self.add_attribute_set("meta_attributes", &[("timeout", &["40s"]), ("record-pending", &["true"])]);
        self.push("</op_defaults>");
    }
}
