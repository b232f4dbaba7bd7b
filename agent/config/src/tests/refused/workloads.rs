//! Checks the error messages for invalid `[[workload]]` tables.

use super::assert_refused;
use crate::Cluster;
use crate::part::KINDS;

#[test]
fn invalid_workload_settings_are_rejected() {
    assert_refused(
        "id = 7",
        "id = 1",
        r#"
cluster.toml:73:6: workload id 1 is already used in line 66
73 | id = 1
   |      ^
  fix: choose another id for the newer workload, since the older workload may be running with this id
"#,
    );
    assert_refused(
        "id = 7",
        "id = 256",
        r#"
cluster.toml:66:6: workload id 256 is out of range
66 | id = 256
   |      ^^^
  fix: write a number from 0 to 255
"#,
    );
    assert_refused(
        "name = \"dns\"",
        "name = \"db\"",
        r#"
cluster.toml:74:8: workload `db` is already used in line 67
74 | name = "db"
   |        ^^^^
  fix: choose another name
"#,
    );
    assert_refused(
        "hosts = [\"b\", \"a\"]",
        "hosts = [\"b\", \"z\"]",
        r#"
cluster.toml:68:15: there is no host `z`
68 | hosts = ["b", "z"]
   |               ^^^
  fix: add a [[host]] with the name `z`, or write one of: a, b, c
"#,
    );
    assert_refused(
        "hosts = [\"b\", \"a\"]",
        "hosts = [\"b\", \"b\"]",
        r#"
cluster.toml:68:15: host `b` is already used in line 68
68 | hosts = ["b", "b"]
   |               ^^^
  fix: list each host only once
"#,
    );
    assert_refused(
        "hosts = [\"b\", \"a\"]",
        "hosts = []",
        r#"
cluster.toml:68:9: workload `dns` has no host in `hosts`
68 | hosts = []
   |         ^^
  fix: write the hosts that may run the workload, the preferred one first
"#,
    );
    assert_refused(
        "storage = [\"images\"]",
        "storage = [\"image\"]",
        r#"
cluster.toml:78:12: there is no storage `image`
78 | storage = ["image"]
   |            ^^^^^^^
  fix: did you mean `images`? Otherwise, add a [[storage]] with the name `image`
"#,
    );
    assert_refused(
        "start_after = [\"dns\"]",
        "start_after = [\"ldap\"]",
        r#"
cluster.toml:77:16: there is no workload `ldap`
77 | start_after = ["ldap"]
   |                ^^^^^^
  fix: add a [[workload]] with the name `ldap`, or write one of: dns, db
"#,
    );
    assert_refused(
        "hosts = [\"b\", \"a\"]",
        "hosts = [\"b\", \"a\"]\nstart_after = [\"db\"]",
        r#"
cluster.toml:69:16: workload `dns` waits for itself, because of `start_after`
69 | start_after = ["db"]
   |                ^^^^
  fix: remove `start_after` from one of these workloads: dns, db
"#,
    );
    let kinds: Vec<String> = KINDS.iter().map(|kind| format!("`{}`", kind.name)).collect();
    assert_refused(
        "[workload.systemd]\nunit = \"dns.service\"",
        "",
        &format!(
            r#"
cluster.toml:67:8: workload `dns` needs exactly one of {}
67 | name = "dns"
   |        ^^^^^
  fix: write exactly one of the settings that define how the workload is started. To combine several of these settings, list them in `parts`
"#,
            kinds.join(", ")
        ),
    );
    assert_refused(
        "unit = \"dns.service\"",
        "unit = \"dns\"",
        r#"
cluster.toml:70:8: `dns` is not a valid service unit
70 | unit = "dns"
   |        ^^^^^
  fix: write the unit's full name, such as "dns.service"
"#,
    );
    assert_refused(
        "[\"/usr/local/bin/db\", \"stop\"]",
        "[\"db\", \"stop\"]",
        r#"
cluster.toml:82:9: `db` is not an absolute path
82 | stop = ["db", "stop"]
   |         ^^^^
  fix: write the full path, beginning with a slash
"#,
    );
    assert_refused(
        "[\"/usr/local/bin/db\", \"stop\"]",
        "[]",
        r#"
cluster.toml:82:8: the command is empty
82 | stop = []
   |        ^^
  fix: write the program's absolute path and its arguments, such as ["/bin/true"]
"#,
    );
    assert_refused(
        "path = \"/srv/images\"",
        "path = \"srv\"",
        r#"
cluster.toml:63:8: `srv` is not an absolute path
63 | path = "srv"
   |        ^^^^^
  fix: write the full path, beginning with a slash
"#,
    );
}

/// The state of all replicas must fit into heartbeats, which limits the number of replicated workloads and
/// their hosts. `max_loss` and `reads_from` only apply to replicated data.
#[test]
fn replication_settings_are_validated() {
    let text = |hosts: usize, workloads: &[String]| {
        let mut text = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n".to_owned();
        for id in 0..hosts {
            text += &format!(
                "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d{id:04x}\"\n\
                 links = [\"10.0.0.{}:1\"]\n",
                id + 1
            );
        }
        text + &workloads.concat()
    };
    let workload = |id: usize, hosts: usize, kind: &str| {
        let hosts: Vec<String> = (0..hosts).map(|id| format!("\"h{id}\"")).collect();
        format!("[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [{}]\n{kind}\n", hosts.join(", "))
    };
    let replicated_part = |id: usize| format!("postgres = \"15/w{id}\"\nmax_loss = \"{id}min\"");
    let all: Vec<String> = (0..129).map(|id| workload(id, 2, &replicated_part(id))).collect();
    let cluster = Cluster::parse(&text(2, &all[..8]), "f").unwrap();
    assert_eq!(cluster.workloads.iter().map(|workload| workload.max_data_loss.0).max(), Some(7 * 60_000));
    let other = text(2, &all[..8]).replace("\"7min\"", "\"8min\"");
    assert_ne!(cluster.digest(), Cluster::parse(&other, "f").unwrap().digest());
    for (text, message) in [
        (text(2, &all), "the file has more than 128 workloads whose hosts replicate their data"),
        (
            text(9, &[workload(0, 9, &replicated_part(0))]),
            "workload `w0` has more than 8 hosts, and each of them replicates its data",
        ),
        (
            text(2, &[workload(0, 2, "systemd = \"x.service\"\nmax_loss = \"1min\"")]),
            "workload `w0` has `max_loss`, but its hosts do not replicate its data",
        ),
        (
            text(2, &[workload(0, 2, "postgres = \"15/main\"\nreads_from = \"w0\"")]),
            "workload `w0` has data of its own that is replicated, so it cannot have `reads_from`",
        ),
        (
            text(2, &[workload(0, 2, "systemd = \"x.service\"\nreads_from = \"w0\"")]),
            "workload `w0` reads from `w0`, which has no `postgres` part",
        ),
        (
            text(
                2,
                &[
                    workload(0, 1, "postgres = \"15/main\""),
                    workload(1, 2, "systemd = \"x.service\"\nreads_from = \"w0\""),
                ],
            ),
            "workload `w1` reads from `w0`, which has no replica on host",
        ),
        (
            text(2, &[workload(0, 2, "postgres = \"15/main\"\nmax_loss = \"soon\"")]),
            "`soon` is not a valid time",
        ),
    ] {
        let error = Cluster::parse(&text, "f").unwrap_err().to_string();
        assert!(error.contains(message) && error.contains("fix: "), "{error}");
    }
}
