//! Tests the configuration reader with real files in a temporary directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use palisade_proto::{ClockDrift, Duration};

use super::*;

/// A directory for one test, with a key file in it. The directory is removed when dropped.
struct TempDir(PathBuf);

impl TempDir {
    fn new(test: &str) -> Self {
        let path =
            std::env::temp_dir().join(format!("palisade-witness-config-{}-{test}", std::process::id()));
        fs::create_dir_all(path.join("clusters.d")).unwrap();
        let directory = Self(path);
        directory.write("key", &format!("{}\n", "5a".repeat(32)), 0o600);
        directory
    }

    fn write(&self, name: &str, text: &str, mode: u32) {
        fs::write(self.0.join(name), text).unwrap();
        fs::set_permissions(self.0.join(name), Permissions::from_mode(mode)).unwrap();
    }

    /// Reads `text` as the main configuration file. `DIR` stands for this directory, both in the text and in
    /// an error.
    fn read(&self, text: &str) -> Result<WitnessConfig, String> {
        let text = text.replace("DIR", self.0.to_str().unwrap());
        self.write("witness.toml", &text, 0o644);
        let path = self.0.join("witness.toml");
        let path_prefix = format!("{}: ", path.display());
        let config = WitnessConfig::read(&path);
        config.map_err(|error| {
            error.to_string().replace(&path_prefix, "").replace(self.0.to_str().unwrap(), "DIR")
        })
    }
}

impl std::ops::Drop for TempDir {
    fn drop(&mut self) {
        #[expect(clippy::disallowed_methods, reason = "the test has made it")]
        let _ = fs::remove_dir_all(&self.0);
    }
}

const VALID_CONFIG: &str = r#"broker = "mqtt://127.0.0.1:1884"
username = "witness"
password = { file = "DIR/password" }
[[cluster]]
name = "edge-a"
keys = [ { id = 1, file = "DIR/key" } ]
lease = "1s"
drift = "1%"
[[cluster]]
name = "edge-b"
keys = [ { id = 1, file = "DIR/key" },
  { id = 2, file = "DIR/key" } ]
lease = "250ms"
drift = "0.5%"
hosts = 4
"#;

#[test]
fn a_valid_configuration_is_read() {
    let directory = TempDir::new("good");
    directory.write("password", "hunter2\n", 0o400);
    let WitnessConfig { settings, clusters, skipped_cluster_errors } = directory.read(VALID_CONFIG).unwrap();
    assert!(skipped_cluster_errors.is_empty(), "{skipped_cluster_errors:?}");
    assert_eq!(settings.broker.to_string(), "mqtt://127.0.0.1:1884");
    let login = settings.login.unwrap();
    assert_eq!((login.username.as_str(), login.password.as_str()), ("witness", "hunter2"));
    assert!(!format!("{login:?}").contains("hunter2"));
    let [a, b] = clusters.as_slice() else { panic!("{clusters:?}") };
    assert_eq!(
        (&*a.name, a.lease, a.drift, a.max_hosts),
        ("edge-a", Duration::ms(1000), ClockDrift { ppm: 10_000 }, 32)
    );
    assert_eq!(
        (&*b.name, b.lease, b.drift, b.max_hosts),
        ("edge-b", Duration::ms(250), ClockDrift { ppm: 5000 }, 4)
    );
}

#[test]
fn each_mistake_is_reported_with_its_line_and_column() {
    let directory = TempDir::new("mistakes");
    directory.write("password", "hunter2\n", 0o600);
    directory.write("open", &"5a".repeat(32), 0o644);
    directory.write("short", "5a\n", 0o600);
    directory.write("letters", &"xy".repeat(32), 0o600);
    let keys_line = "keys = [ { id = 1, file = \"DIR/key\" } ]";
    let with_key_file = |file: &str| (keys_line, format!("keys = [ {{ id = 1, file = \"{file}\" }} ]"));
    // Each case replaces one piece of the valid configuration, and gives the expected error.
    let cases: Vec<((&str, String), &str)> = vec![
        (
            ("broker =", "brocker =".into()),
            "line 1, column 1: `brocker` is not a valid setting here. Write a line such as broker = \"mqtt://10.0.0.9\"",
        ),
        (
            ("mqtt://127.0.0.1:1884", "127.0.0.1".into()),
            "line 1, column 10: \"127.0.0.1\" is not a valid broker address. Write mqtt://HOST[:PORT], or mqtts://HOST[:PORT] for TLS",
        ),
        (
            ("broker =", "broker\u{a0}=".into()),
            "line 1, column 7: the line has a special space character (U+00A0). Replace it with an ordinary space",
        ),
        (("username = \"witness\"\n", String::new()), "line 2, column 12: `password` also needs `username`"),
        (
            ("{ file = \"DIR/password\" }", "\"hunter2\"".into()),
            "line 3, column 12: a secret must not be in the configuration. Write { file = PATH } or { credential = NAME }",
        ),
        (
            ("{ file = \"DIR/password\" }", "7".into()),
            "line 3, column 12: this line has a syntax error. Write a line such as password = { file = \"/etc/palisade/mqtt.pass\" }",
        ),
        (
            ("edge-a", "Edge A".into()),
            "line 5, column 8: a cluster's name must have 1 to 32 characters: a-z, 0-9 and -",
        ),
        (
            ("edge-b", "edge-a".into()),
            "line 10, column 8: cluster \"edge-a\" is already defined in DIR/witness.toml, line 5",
        ),
        (
            with_key_file("DIR/open"),
            "line 6, column 10: DIR/open: other users can read or change the file. Its mode is 0644, but must be 0600",
        ),
        (
            with_key_file("DIR/missing"),
            "line 6, column 10: DIR/missing: No such file or directory (os error 2)",
        ),
        (
            with_key_file("DIR/short"),
            "line 6, column 10: DIR/short: a key must have 64 hexadecimal digits, not 2 characters",
        ),
        (
            with_key_file("DIR/letters"),
            "line 6, column 10: DIR/letters: character 1 of the key is not a hexadecimal digit",
        ),
        (with_key_file("key"), "line 6, column 10: `file` is not an absolute path"),
        ((keys_line, "keys = []".into()), "line 6, column 8: the list of keys is empty. Add a key"),
        (
            (keys_line, "keys = [ { id = 1 } ]".into()),
            "line 6, column 10: a secret needs exactly one of `file` and `credential`",
        ),
        (
            (keys_line, "keys = [ { id = 1, credential = \"../x\" } ]".into()),
            "line 6, column 10: `credential` is not a valid credential name",
        ),
        (("id = 2", "id = 1".into()), "line 11, column 8: two keys have the id 1. Give each key its own id"),
        (("id = 2", "id = 256".into()), "line 12, column 10: this number must be from 0 to 255"),
        (
            ("\"1s\"", "1000".into()),
            "line 7, column 9: this line has a syntax error. Write a line such as lease = \"1s\"",
        ),
        (
            ("\"1s\"", "\"1000\"".into()),
            "line 7, column 9: \"1000\": a duration must be a whole number with a unit (ms, s, min or h), such as \"200ms\"",
        ),
        (
            ("\"1s\"", "\"10ms\"".into()),
            "line 7, column 9: a lease must be between 50 ms and 60 s, not 10 ms",
        ),
        (
            ("\"1%\"", "\"1\"".into()),
            "line 8, column 9: \"1\": a drift must be a percentage, such as \"1%\" or \"0.5%\"",
        ),
        (("\"1%\"", "\"21%\"".into()), "line 8, column 9: a drift must be at most 20%, not 21%"),
        (
            ("lease = \"1s\"\n", String::new()),
            "line 4, column 1: `lease` is missing. Write a line such as lease = \"1s\"",
        ),
        (("hosts = 4", "hosts = 33".into()), "line 15, column 9: `hosts` must be 1 to 32"),
        (
            ("hosts = 4", "hosts = ".into()),
            "line 15, column 9: this line has a syntax error. Write a line such as hosts = 3",
        ),
        (
            ("hosts = 4", "hots = 4".into()),
            "line 15, column 1: `hots` is not a valid setting here. Write a line such as hosts = 3",
        ),
        (
            ("hosts = 4", "hosts = \"4\"".into()),
            "line 15, column 9: this line has a syntax error. Write a line such as hosts = 3",
        ),
        (
            ("name = \"edge-a\"", "name = edge-a".into()),
            "line 5, column 8: this line has a syntax error. Write a line such as name = \"edge-a\"",
        ),
        (
            ("name = \"edge-a\"", "name: \"edge-a\"".into()),
            "line 5, column 7: this line has a syntax error. Write a line such as name = \"edge-a\"",
        ),
        (
            ("[[cluster]]", "[cluster]".into()),
            "line 9, column 3: `cluster` is written twice. Write a line such as [[cluster]]",
        ),
        (
            ("[[cluster]]", "[[clusters]]".into()),
            "line 4, column 3: `clusters` is not a valid setting here. Write a line such as [[cluster]]",
        ),
        (
            ("mqtt://127", "mqtt://u:hunter2@127".into()),
            "line 1, column 10: the broker's address cannot contain a user name or a password. Write `username` and `password` on separate lines",
        ),
        (("DIR/password", "hunter2".into()), "line 3, column 12: `file` is not an absolute path"),
        (
            ("{ file = \"DIR/password\" }", "hunter2".into()),
            "line 3, column 12: this line has a syntax error. Write a line such as password = { file = \"/etc/palisade/mqtt.pass\" }",
        ),
    ];
    for ((from, to), expected) in cases {
        assert!(VALID_CONFIG.contains(from), "{from}");
        let error = directory.read(&VALID_CONFIG.replacen(from, &to, 1)).unwrap_err();
        assert_eq!(error, expected, "{from} -> {to}");
        assert!(!error.contains("hunter2"));
    }
    let no_cluster_error = directory.read("broker = \"mqtt://b\"\n").unwrap_err();
    assert_eq!(
        no_cluster_error,
        "no cluster is configured. Run `palisade keygen witness` on a host, and copy the resulting file into DIR/clusters.d"
    );
}

/// A cluster file as `palisade keygen witness` writes it. The tests of that command compare its output with
/// this file.
const EDGE_A: &str = include_str!("../../doc/edge-a.toml");

#[test]
fn a_cluster_file_may_contain_an_inline_key() {
    let directory = TempDir::new("files");
    directory.write("clusters.d/edge-a.toml", EDGE_A, 0o600);
    // An editor's backup file must be ignored.
    directory.write("clusters.d/edge-a.toml~", "x", 0o644);
    let WitnessConfig { clusters, skipped_cluster_errors, .. } =
        directory.read("broker = \"mqtt://b\"\n").unwrap();
    assert!(skipped_cluster_errors.is_empty(), "{skipped_cluster_errors:?}");
    let [a] = clusters.as_slice() else { panic!("{clusters:?}") };
    assert_eq!(
        (&*a.name, a.lease, a.drift, a.max_hosts),
        ("edge-a", Duration::ms(1000), ClockDrift { ppm: 10_000 }, 2)
    );
}

#[test]
fn an_invalid_cluster_file_is_skipped_and_its_error_shows_no_key() {
    let directory = TempDir::new("left-out");
    let key = "5a".repeat(32);
    let invalid_files = [
        (
            "b",
            EDGE_A,
            0o600,
            "line 2, column 8: cluster \"edge-a\" is already defined in DIR/clusters.d/a.toml, line 2",
        ),
        (
            "c",
            &EDGE_A.replace("edge-a", "edge-c"),
            0o640,
            "other users can read or change the file. Its mode is 0640, but must be 0600",
        ),
        ("d", "", 0o600, "line 1, column 1: `name` is missing. Write a line such as name = \"edge-a\""),
        (
            "e",
            &format!("name = \"e\"\nkeys = \"{key}\"\n"),
            0o600,
            "line 2, column 8: this line has a syntax error. Write a line such as keys = [ { id = 1, file = \"/etc/palisade/edge-a.key\" } ]",
        ),
        (
            "f",
            &EDGE_A.replace("5a5a\"", "5a5x\""),
            0o600,
            "line 7, column 3: character 64 of the key is not a hexadecimal digit",
        ),
        (
            "g",
            &EDGE_A.replace("key =", "file = \"/k\", key ="),
            0o600,
            "line 7, column 3: a key needs exactly one of `key`, `file` and `credential`",
        ),
    ];
    directory.write("clusters.d/a.toml", EDGE_A, 0o600);
    for (name, text, mode, _) in &invalid_files {
        directory.write(&format!("clusters.d/{name}.toml"), text, *mode);
    }
    let WitnessConfig { clusters, skipped_cluster_errors, .. } =
        directory.read("broker = \"mqtt://b\"\n").unwrap();
    assert_eq!(clusters.len(), 1);
    let skipped_cluster_errors: Vec<String> = skipped_cluster_errors
        .iter()
        .map(|error| error.to_string().replace(directory.0.to_str().unwrap(), "DIR"))
        .collect();
    let expected: Vec<String> = invalid_files
        .iter()
        .map(|(name, .., message)| format!("DIR/clusters.d/{name}.toml: {message}"))
        .collect();
    assert_eq!(skipped_cluster_errors, expected);
    // SAFE-6: the main file may be world-readable, so it must not contain a key.
    let error = directory.read(&format!("broker = \"mqtt://b\"\n[[cluster]]\n{EDGE_A}")).unwrap_err();
    assert!(
        error.starts_with("line 9, column 3: a key must not be in a configuration file")
            && !error.contains(&key),
        "{error}"
    );
}

#[test]
fn partial_tls_settings_are_rejected() {
    let directory = TempDir::new("tls");
    let error = |broker: &str| {
        directory.write("c.pem", "", 0o644);
        let text = VALID_CONFIG.replacen("broker = \"mqtt://127.0.0.1:1884\"", broker, 1);
        directory.write("password", "hunter2\n", 0o600);
        directory.write("none.pem", "hunter2", 0o600);
        directory.read(&text).unwrap_err()
    };
    let error_without_tls = error("broker = \"mqtt://b\"\nca = \"/ca\"");
    assert_eq!(
        error_without_tls,
        "line 2, column 6: `ca`, `certificate` and `key` cannot be used with a broker address that begins with mqtt://. Write mqtts://"
    );
    if !cfg!(feature = "tls") {
        let unsupported_error = error("broker = \"mqtts://b\"");
        assert!(
            unsupported_error.starts_with(
                "line 1, column 10: this program has no TLS support. Install palisade-witness-tls"
            )
        );
        return;
    }
    let cases = [
        ("", "line 1, column 10: TLS needs a CA"),
        ("ca = \"ca.pem\"", "line 2, column 6: \"ca.pem\" is not an absolute path"),
        ("ca = \"DIR/ca.pem\"", "line 2, column 6: DIR/ca.pem: No such file"),
        ("ca = \"DIR/none.pem\"", "line 2, column 6: the file has 0 certificates in PEM format"),
        ("ca = \"/c\"\ncertificate = \"/c\"", "line 3, column 15: `certificate` also needs its key"),
        ("ca = \"/c\"\nkey = { file = \"/k\" }", "line 3, column 7: `key` also needs its certificate"),
        (
            "ca = \"DIR/c.pem\"\ncertificate = \"DIR/c.pem\"\nkey = { file = \"DIR/c.pem\" }",
            "line 4, column 7: DIR/c.pem: other users can read or change the file",
        ),
    ];
    for (text, expected) in cases {
        let error = error(&format!("broker = \"mqtts://b\"\n{text}"));
        assert!(error.starts_with(expected) && !error.contains("hunter2"), "{text}: {error}");
    }
    assert!(error("broker = \"mqtts://[::1]\"\nca = \"/c\"").contains("cannot be an IPv6 address"));
}

#[test]
fn broker_addresses_are_parsed_with_an_optional_port() {
    let broker = |text: &str| values::parse_broker_address(text).map(|broker| broker.to_string()).ok();
    for (text, expected) in [
        ("mqtt://broker.example", "mqtt://broker.example:1883"),
        ("mqtt://10.0.0.9:1884/", "mqtt://10.0.0.9:1884"),
        ("mqtt://[fd00::9]", "mqtt://[fd00::9]:1883"),
        ("mqtt://[fd00::9]:1884", "mqtt://[fd00::9]:1884"),
        ("mqtts://broker.example", "mqtts://broker.example:8883"),
    ] {
        assert_eq!(broker(text).as_deref(), Some(expected));
    }
    for text in [
        "mqtt://",
        "mqtt://:1",
        "mqtt://a:0",
        "mqtt://a:x",
        "mqtt://a:1:2",
        "mqtt://fd00::9",
        "mqtt://a b",
        "mqtt://[x]",
    ] {
        assert_eq!(broker(text), None, "{text}");
    }
}
