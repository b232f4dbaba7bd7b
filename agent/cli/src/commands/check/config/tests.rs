//! Tests the output of `palisade check config` for valid and invalid configurations.

use std::os::unix::fs::PermissionsExt as _;

use palisade_agent::testing::TempDir;

use super::*;
use crate::keys;

const HOSTS: &str = r#"
[[host]]
id = 0
name = "a"
machine = "4c4c4544-0051-3510-8052-b4c04f4d3130"
links = ["10.77.1.1:7411"]
[[host]]
id = 1
name = "b"
machine = "4c4c4544-0051-3510-8052-b4c04f4d3131"
links = ["10.77.1.2:7411"]
"#;

fn write_config(dir: &TempDir, key: &str) -> std::path::PathBuf {
    let path = dir.path().join("cluster.toml");
    std::fs::write(&path, format!("[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, {key} }} ]\n{HOSTS}"))
        .unwrap();
    path
}

fn write_key(path: &Path) {
    std::fs::write(path, keys::generate_key().unwrap().as_bytes()).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

#[test]
fn a_valid_configuration_is_summarized() {
    let dir = TempDir::new();
    let key = dir.path().join("key");
    write_key(&key);
    let file = write_config(&dir, &format!("file = {key:?}"));
    assert_eq!(check_config_file(&file).unwrap(), ExitCode::SUCCESS);
    let text = summarize(&load_config_without_fallback(&file).unwrap());
    assert!(
        text.starts_with("cluster `x`: 2 hosts, no witness, 0 fence devices, 0 workloads; digest "),
        "{text}"
    );
    assert!(text.contains("  voter's lease      1011 ms"), "{text}");
    let (_, after_tolerance) = text.split_once("\nthis configuration tolerates ").unwrap();
    assert!(text.contains("\n  fence_delay  ") && after_tolerance.contains("\nnote: "), "{text}");
    let capacity = text.lines().find(|line| line.starts_with("capacity ")).unwrap();
    let cells: Vec<&str> = capacity.split("  ").filter(|cell| !cell.is_empty()).map(str::trim).collect();
    assert_eq!(cells, ["capacity", "l3", "capacity", "60 s", "190 s", "report"]);
}

#[test]
#[ignore = "needs root and openssh-client"]
fn each_unusable_secret_is_reported() {
    let dir = TempDir::new();
    let path = |name: &str| dir.path().join(name);
    write_key(&path("key"));
    std::fs::copy(path("key"), path("copy")).unwrap();
    std::fs::write(path("pass"), "x".repeat(21)).unwrap();
    std::fs::set_permissions(path("pass"), std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let file = write_config(&dir, &format!("file = {:?}", path("key")));
    let text = std::fs::read_to_string(&file).unwrap();
    let extra_tables = format!(
        "[witness]\nbroker = \"mqtt://10.0.0.9\"\nkeys = [ {{ id = 1, file = {:?} }} ]\n[[device]]\nname = \"bmc-a\"\n\
             kind = \"ipmi\"\nfences = \"a\"\naddress = \"10.0.1.1:623\"\nuser = \"u\"\npassword = {{ file = {:?} }}\n\
             guid = \"a123456789abcdefa123456789abcd01\"\n",
        path("copy"),
        path("pass")
    );
    for (key, passphrase) in [("locked", "words"), ("open", "")] {
        let keygen_status = std::process::Command::new("ssh-keygen")
            .args(["-q", "-t", "ed25519", "-N", passphrase, "-f"])
            .arg(path(key))
            .status();
        assert!(keygen_status.unwrap().success());
    }
    std::fs::write(path("known"), "").unwrap();
    let redfish = format!(
        "[[device]]\nname = \"bmc-b\"\nkind = \"redfish\"\nfences = \"b\"\naddress = \"10.0.1.2:443\"\nuser = \"u\"\n\
             password = {{ file = {:?} }}\nca = {:?}\n",
        path("pass"),
        path("pass")
    );
    let firewall_device = |host: &str, key: &str| {
        format!(
            "[[device]]\nname = \"wall-{host}\"\nkind = \"nft\"\nfences = \"{host}\"\nlevel = 2\nssh = \"p@10.0.0.9\"\n\
                 identity = {:?}\nknown_hosts = {:?}\naddresses = [\"10.0.0.{}\"]\n",
            path(key),
            path("known"),
            host.len() + usize::from(host == "b")
        )
    };
    let extra_tables =
        extra_tables + &redfish + &firewall_device("a", "locked") + &firewall_device("b", "open");
    std::fs::write(&file, text + &extra_tables).unwrap();
    let error = check_config_file(&file).unwrap_err();
    for expected in [
        "witness key 1 is a copy of cluster key 1",
        "password of device `bmc-a` has 21 bytes, but the device accepts at most 20",
        "device `bmc-b`: ca ",
        "the file has no certificate in PEM format",
        "device `wall-a`: identity ",
        "must be a private SSH key without a passphrase",
        "known has no host key for 10.0.0.9. Run `ssh-keyscan -p 22 10.0.0.9 >>",
    ] {
        assert!(error.message.contains(expected), "{}", error.message);
    }
}

#[test]
#[ignore = "needs root"]
fn unprivileged_user_is_advised_to_use_sudo() {
    let dir = TempDir::new();
    let key = dir.path().join("key");
    write_key(&key);
    let file = write_config(&dir, &format!("file = {key:?}"));
    let error =
        palisade_agent::testing::agent::run_unprivileged(move || check_config_file(&file)).unwrap_err();
    assert_eq!(
        (error.exit_status, error.message.as_str()),
        (
            2,
            "only root can read 1 of the keys and passwords that the configuration names. Run the same command with sudo"
        )
    );
}

#[test]
fn a_missing_key_or_configuration_exits_with_status_2() {
    let dir = TempDir::new();
    let error = check_config_file(&write_config(&dir, "file = \"/nonexistent/key\"")).unwrap_err();
    assert_eq!(
        error.message,
        "cluster key 1: secret /nonexistent/key: No such file or directory (os error 2). Write the secret into this file, or \
             correct the path"
    );
    assert_eq!(error.exit_status, 2);
    let error = check_config_file(&dir.path().join("none.toml")).unwrap_err();
    assert!(error.exit_status == 2 && error.message.contains("none.toml"), "{}", error.message);
}

/// Writes a configuration in which host `a` is this machine, with one workload and the given `tables`. `DIR`
/// in `tables` is replaced by the path of `dir`.
fn write_config_with_jobs(dir: &TempDir, tables: &str) -> std::path::PathBuf {
    let key = dir.path().join("key");
    write_key(&key);
    let file = write_config(dir, &format!("file = {key:?}"));
    let machine = identity::machine_uuid().expect("this test needs root").to_string();
    let text =
        std::fs::read_to_string(&file).unwrap().replace("4c4c4544-0051-3510-8052-b4c04f4d3130", &machine);
    let workload = "[[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"a\"]\nsystemd = \"shop.service\"\n";
    std::fs::write(&file, text + workload + &tables.replace("DIR", dir.path().to_str().unwrap())).unwrap();
    file
}

const JOBS: &str = r#"
[[backup]]
name = "shop"
workload = "shop"
restic = { repository = "/mnt/shop", paths = ["/srv"], password = { file = "DIR/key" }, environment = { file = "DIR/env" } }
at = "02:00"
days = ["Monday"]
keep = { last = 3, daily = 30 }
before = ["DIR/dump"]
after = ["/bin/true"]
prove = { every = "2 weeks", check = ["DIR/key"] }
[[notify]]
name = "chat"
webhook = { file = "DIR/url" }
[drills]
hours = "02:00-04:00"
days = ["tue"]
every = "90d"
[reminders]
keys = "365d"
"#;

fn write_secret(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

#[test]
#[ignore = "needs root"]
fn the_summary_describes_each_schedule() {
    let text =
        summarize(&load_config_without_fallback(&write_config_with_jobs(&TempDir::new(), JOBS)).unwrap());
    let schedules: Vec<&str> =
        text.lines().skip_while(|line| !line.starts_with("SCHEDULES")).skip(1).collect();
    assert_eq!(
        schedules,
        [
            "  backup `shop`: runs every Monday at 02:00; restore test every 14 days; keeps the last 3 and 30 daily",
            "  channel `chat`: sends an incident every 15 minutes until it is acknowledged or resolved",
            "  drills: a host fails every 90 days, from 02:00 to 04:00 on tue; announced 1 day in advance",
            "  reminders: for keys that are older than 365 days",
            "",
        ]
    );
}

#[test]
#[ignore = "needs root"]
fn the_secret_files_and_programs_of_jobs_are_validated() {
    let dir = TempDir::new();
    let cluster = load_config_without_fallback(&write_config_with_jobs(&dir, JOBS)).unwrap();
    let check_with = |environment: &str, url: &str| {
        write_secret(&dir.path().join("env"), environment);
        write_secret(&dir.path().join("url"), url);
        config_checks::check_config(&cluster, SecretFiles::CURRENT)
    };
    let findings =
        check_with("\u{feff}export A=\"b\" # id\r\nB=c\r\n", "\u{feff}# chat\r\nhttps://chat.lan/x\r\n");
    assert_eq!((findings.skipped, findings.errors), (vec![], vec![]));
    let [before, check] = findings.warnings.as_slice() else { panic!("{:?}", findings.warnings) };
    assert!(
        before.starts_with("`before` of backup `shop`") && before.contains("/dump is missing"),
        "{before}"
    );
    assert!(check.starts_with("`check` of backup `shop`") && check.contains("not an executable"), "{check}");
    for (environment, url, expected) in [
        ("A: b", "https://chat.lan/x", "env, line 1: write this line as NAME=VALUE"),
        ("RESTIC_REPOSITORY=/mnt/old", "https://chat.lan/x", "made with this line are in /mnt/old"),
        ("", "URL=https://chat.lan/x", "url does not contain one URL"),
    ] {
        let errors = check_with(environment, url).errors;
        assert!(matches!(errors.as_slice(), [fault] if fault.contains(expected)), "{errors:?}");
    }
}

/// When `palisade push` sends new files to a host, the host validates them while the old ones are still
/// installed. The validation must read the new environment file of a backup, and not the old one.
#[test]
#[ignore = "needs root"]
fn a_push_validates_the_new_environment_file() {
    let dir = TempDir::new();
    let config = write_config_with_jobs(&dir, JOBS);
    let text =
        std::fs::read_to_string(&config).unwrap().replace("systemd = \"shop.service\"", "podman = \"shop\"");
    let path = dir.path().join("env");
    let invalid = "RESTIC_REPOSITORY=/mnt/old";
    write_secret(&dir.path().join("url"), "https://chat.lan/x");
    for (installed, pushed) in [(invalid, "A=b"), ("A=b", invalid)] {
        write_secret(&path, installed);
        let bundle = [(&path, pushed), (&config, &text)].map(|(path, content)| {
            crate::file_bundle::BundledFile { path, mode: 0o600, content: content.as_bytes() }
        });
        assert_eq!(crate::staged_files::stage(&bundle, &config).is_err(), pushed == invalid, "{pushed}");
    }
}
