//! Tests of the device kind `agent`, which runs a ClusterLabs fence agent.

use super::*;

/// Parses the valid configuration, with host b's BMC replaced by a fence agent that has these settings.
fn with_agent(settings: &str) -> Result<Cluster, ConfigError> {
    let start = VALID_CONFIG.find("[[device]]\nname = \"bmc-b\"").unwrap();
    let end = start + VALID_CONFIG[start..].find("[[storage]]").unwrap();
    let device = format!("[[device]]\nname = \"pdu-b\"\nkind = \"agent\"\nfences = \"b\"\n{settings}\n\n");
    Cluster::parse(&VALID_CONFIG.replacen(&VALID_CONFIG[start..end], &device, 1), "cluster.toml")
}

#[test]
fn fence_agent_settings_are_parsed() {
    let settings = "agent = \"fence_apc\"\noptions = { ip = \"10.0.0.5\", plug = 7, ssh = true, passwd_script = \"/x\" }\n\
                    secrets = { password = { file = \"/etc/palisade/pdu.pass\" } }";
    let cluster = with_agent(settings).unwrap_or_else(|error| panic!("{error}"));
    let device = cluster.devices_of(cluster.host_named("b").unwrap().id).next().unwrap();
    let DeviceKind::FenceAgent(agent) = &device.kind else { panic!("a fence agent") };
    assert_eq!(agent.program.to_str(), Some("/usr/sbin/fence_apc"));
    let options: Vec<_> = agent.options.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(options, ["ip=10.0.0.5", "passwd_script=/x", "plug=7", "ssh=true"]);
    let secrets: Vec<_> = agent.secrets.iter().map(|(name, secret)| format!("{name}: {secret}")).collect();
    assert_eq!(secrets, ["password: file /etc/palisade/pdu.pass"]);
    assert_eq!((device.answer_timeout, device.max_tries), (Duration::secs(9), 2));
    assert_ne!(cluster.digest(), with_agent(&settings.replace('7', "8")).unwrap().digest());
    let with_custom_path = with_agent("agent = \"/opt/fence_x\"").unwrap_or_else(|error| panic!("{error}"));
    let device = with_custom_path.devices_of(with_custom_path.host_named("b").unwrap().id).next().unwrap();
    assert!(
        matches!(&device.kind, DeviceKind::FenceAgent(agent) if agent.program.to_str() == Some("/opt/fence_x"))
    );
}

#[test]
fn invalid_fence_agent_settings_are_rejected() {
    let table = [
        ("", "device `pdu-b` has no `agent`"),
        ("agent = \"../fence_x\"", "is not a valid fence agent name"),
        (
            "agent = \"fence_x\"\naddress = \"10.0.0.1:1\"",
            "`address` is not a valid setting of a device of kind \"agent\"",
        ),
        (
            "agent = \"fence_x\"\noptions = { plug = [1] }",
            "an option of the fence agent must be text, a whole number, true or false",
        ),
        ("agent = \"fence_x\"\noptions = { plug = \"1\\naction=on\" }", "contains a control character"),
        // SAFE-6: secrets are rejected, and the error does not quote them.
        ("agent = \"fence_x\"\noptions = { password = \"hunter2\" }", "`password` is a secret"),
        (
            "agent = \"fence_x\"\noptions = { snmp_priv_passwd = \"hunter2\" }",
            "`snmp_priv_passwd` is a secret",
        ),
        ("agent = \"fence_x\"\noptions = { community = \"hunter2\" }", "`community` is a secret"),
        (
            "agent = \"fence_x\"\nsecrets = { password = \"hunter2\" }",
            "a secret must not be written in the configuration file",
        ),
        (
            "agent = \"fence_x\"\noptions = { plug = 1 }\nsecrets = { plug = { file = \"/x\" } }",
            "is set in `options` and in `secrets`",
        ),
    ];
    for (settings, expected) in table {
        let error = with_agent(settings).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{settings}: {error}");
    }
}

/// A fence agent reads one option per line, and would obey an injected `action`.
#[test]
fn options_cannot_inject_an_action() {
    let error_for = |name: &str, value: &str| {
        let settings = format!("agent = \"fence_x\"\noptions = {{ \"{name}\" = \"{value}\" }}");
        with_agent(&settings).unwrap_err().to_string()
    };
    for name in ["action", "option", "Action"] {
        assert!(error_for(name, "off").contains(&format!("`{name}` cannot be set for a fence agent")));
    }
    for name in ["", "a b", "a=b", "a\\nb"] {
        let error = error_for(name, "1");
        assert!(error.contains("is not a valid option of a fence agent"), "{name}: {error}");
    }
    for value in ["1\\naction=on", "1\\r", "\\u0000"] {
        let error = error_for("plug", value);
        assert!(error.contains("the value of `plug` contains a control character"), "{value}: {error}");
    }
}

/// SAFE-4: only the options distinguish one host's outlet from another's.
#[test]
fn two_hosts_cannot_share_an_outlet() {
    let pdu_table = |host: &str, plug: u8| {
        format!(
            "[[device]]\nname = \"pdu-{host}\"\nkind = \"agent\"\nfences = \"{host}\"\nagent = \"fence_apc\"\n\
             options = {{ ip = \"10.0.0.5\", plug = {plug} }}\nlevel = 2\n\n"
        )
    };
    let parse_with_plugs = |plug_of_a: u8, plug_of_b: u8| {
        let text = VALID_CONFIG.replacen(
            "[[storage]]",
            &format!("{}{}[[storage]]", pdu_table("a", plug_of_a), pdu_table("b", plug_of_b)),
            1,
        );
        Cluster::parse(&text, "cluster.toml")
    };
    assert!(parse_with_plugs(1, 2).is_ok());
    let error = parse_with_plugs(1, 1).unwrap_err().to_string();
    assert!(error.contains("device `pdu-b` has the same agent and options as `pdu-a`"), "{error}");
}

#[test]
fn min_off_time_defaults_to_five_seconds_for_outlet_agents() {
    let table = [
        ("agent = \"fence_apc\"", 5),
        ("agent = \"/opt/fence_own_pdu\"", 5),
        ("agent = \"fence_ipmilan\"", 0),
        ("agent = \"fence_ilo5\"", 0),
        ("agent = \"fence_apc\"\nmin_off_time = \"0s\"", 0),
        ("agent = \"fence_ipmilan\"\nmin_off_time = \"60s\"", 60),
    ];
    for (settings, seconds) in table {
        let cluster = with_agent(settings).unwrap_or_else(|error| panic!("{error}"));
        let device = cluster.devices_of(cluster.host_named("b").unwrap().id).next().unwrap();
        assert_eq!(device.min_off_time, Duration::secs(seconds), "{settings}");
    }
}

#[test]
fn min_off_time_changes_the_digest_only_if_it_differs_from_the_default() {
    let digest = |setting: &str| with_agent(&format!("agent = \"fence_apc\"\n{setting}")).unwrap().digest();
    assert_eq!(digest(""), digest("min_off_time = \"5s\""));
    assert_ne!(digest(""), digest("min_off_time = \"6s\""));
}

#[test]
fn a_min_off_time_that_is_too_long_or_has_no_effect_is_refused() {
    let table = [
        ("min_off_time = \"61s\"", "61s"),
        (
            "proof = \"network_cut\"\nlevel = 2\nmin_off_time = \"5s\"",
            "cannot be used with a device that isolates",
        ),
    ];
    for (setting, expected) in table {
        let error = with_agent(&format!("agent = \"fence_x\"\n{setting}")).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
