//! The `[[backup]]` with `guests = true`.

use super::*;
use crate::ConfigEditor;

const TABLE: &str = r#"
[[backup]]
name = "all"
guests = true
restic = { repository = "/mnt/vms", password = { file = "/p" } }
"#;

/// Two hosts, and a workload for each name. Its guest has that name in capitals.
fn file(guests: &[&str]) -> String {
    let host = |id: u8| {
        format!(
            "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\nlinks = [\"10.0.0.{id}:1\"]\n"
        )
    };
    let workload = |(id, name): (usize, &&str)| {
        let domain = name.to_uppercase();
        format!(
            "[[workload]]\nid = {id}\nname = \"{name}\"\nhosts = [\"h1\", \"h2\"]\nlibvirt = {{ domain = \"{domain}\" }}\n"
        )
    };
    let workloads: String = guests.iter().enumerate().map(workload).collect();
    format!(
        "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{}{}{workloads}",
        host(1),
        host(2)
    )
}

fn parsed(guests: &[&str], tables: &str) -> Cluster {
    Cluster::parse(&(file(guests) + tables), "x").unwrap_or_else(|error| panic!("{error}"))
}

fn places(cluster: &Cluster) -> Vec<&str> {
    cluster.backups.iter().flat_map(|backup| &backup.repositories).map(|one| one.location.as_str()).collect()
}

#[test]
fn each_guest_gets_one_backup_unless_it_is_excepted_or_has_its_own() {
    let others = r#"
except = ["scratch", "TEST", "removed"]
keep = { daily = 3 }
[[backup]]
name = "own"
workload = "mail"
virtnbdbackup = { repository = "/mnt/own" }
[[workload]]
id = 20
name = "dns"
hosts = ["h1"]
systemd = "dns.service"
[[workload]]
id = 21
name = "pair"
hosts = ["h1"]
parts = [{ libvirt = { domain = "one" } }, { libvirt = { domain = "two" } }]
"#;
    let cluster = parsed(&["erp", "scratch", "test", "mail", "web"], &format!("{TABLE}{others}"));
    assert_eq!(places(&cluster), ["/mnt/own", "/mnt/vms/erp", "/mnt/vms/web"]);
    let web = &cluster.backups[2];
    let tool = BackupTool::ResticGuest { domain: "WEB".to_owned() };
    assert_eq!((web.name.as_str(), web.workload, &web.tool), ("web", Some(WorkloadId(4)), &tool));
    assert!(web.retention.is_some() && web.is_guest_backup() && !cluster.backups[0].is_guest_backup());
    assert!(cluster.hazards.is_empty(), "a name that is gone keeps no agent from starting or reloading");
    let warnings = cluster.ineffective_settings();
    let [removed, pair] = warnings.as_slice() else { panic!("{warnings:?}") };
    assert!(
        removed.contains("`except` has `removed`") && pair.contains("`pair` is not saved"),
        "{warnings:?}"
    );
}

#[test]
fn the_repository_of_a_guest_is_below_the_written_place() {
    for (written, place) in [
        ("/mnt/vms/", "/mnt/vms/erp"),
        ("sftp:backup@nas:", "sftp:backup@nas:erp"),
        ("rest:https://nas/vms", "rest:https://nas/vms/erp"),
    ] {
        let table = TABLE.replace("/mnt/vms", written) + "second = { repository = \"/usb\" }";
        assert_eq!(places(&parsed(&["erp"], &table)), [place, "/usb/erp"]);
    }
}

#[test]
fn the_most_guests_need_no_more_probes_or_secrets_than_one() {
    let names: Vec<String> = (0..palisade_proto::MAX_WORKLOADS).map(|number| format!("vm{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let cluster = parsed(&names, TABLE);
    assert_eq!(cluster.backups.len(), names.len());
    let probes = ["ready-for-backups", "clean-up", "backup-all", "prove-all", "verify-all"];
    assert_eq!(probes_of_jobs(&cluster), probes);
    assert_eq!(cluster.digest(), parsed(&names, "").digest());
    // Every host has the password before the first guest is added.
    for cluster in [cluster, parsed(&[], TABLE)] {
        let secrets: Vec<String> =
            crate::referenced_files::all_secrets(&cluster).into_iter().map(|(whose, ..)| whose).collect();
        assert_eq!(secrets, ["cluster key 1", "password of backup `all`"]);
    }
}

#[test]
fn one_probe_names_the_guests_whose_jobs_are_worst() {
    let cluster = parsed(&["a", "b", "c", "d", "e", "f", "g", "h"], TABLE);
    let probe = cluster.probes.iter().find(|probe| probe.name == "backup-all").unwrap();
    // A letter for each guest: its job has failed, warns, is unknown, or is well.
    let sample = |letter| {
        let job = match letter {
            'f' => JobStatus { failure: Some("no room".to_owned()), ..JobStatus::default() },
            'w' => JobStatus { warning: Some("shrunk".to_owned()), ..JobStatus::default() },
            'u' => return ProbeSample::NotMeasurable("unread".to_owned()),
            _ => JobStatus::default(),
        };
        ProbeSample::Job(JobSample { has_scheduler: true, status: Box::new(job) })
    };
    let also = "backup-a: no room. `palisade backup list` also shows trouble with backup-b";
    for (letters, grade, why) in [
        ("........", ProbeVerdict::Healthy, String::new()),
        ("..u.....", ProbeVerdict::Unknown, "backup-c: unread".to_owned()),
        ("u..w....", ProbeVerdict::Degraded, "backup-d: shrunk".to_owned()),
        ("uw.....f", ProbeVerdict::Failed, "backup-h: no room".to_owned()),
        ("ff......", ProbeVerdict::Failed, also.to_owned()),
        (
            "ffffffff",
            ProbeVerdict::Failed,
            format!("{also}, backup-c, backup-d, backup-e, backup-f and 2 more"),
        ),
    ] {
        let found = probe.grade(&ProbeSample::GuestJobs(letters.chars().map(sample).collect()));
        assert_eq!((found.verdict, found.reason), (grade, why), "{letters}");
    }
}

#[test]
fn a_mistake_in_the_table_is_named() {
    for (tables, what) in [
        (format!("{TABLE}workload = \"erp\""), "needs exactly one of `workload`, `guests = true` and"),
        (format!("{TABLE}cluster = true"), "needs exactly one of `workload`, `guests = true` and"),
        (format!("{TABLE}exclude = [\"*.tmp\"]"), "cannot have `exclude`"),
        (format!("{TABLE}virtnbdbackup = {{ repository = \"/x\" }}"), "needs `restic` without `paths`"),
        (TABLE.replace("password", "paths = [\"/srv\"], password"), "needs `restic` without `paths`"),
        (
            TABLE.replace("guests = true", "workload = \"erp\"\nexcept = []"),
            "`except` without `guests = true`",
        ),
        (TABLE.replace("all", "other") + TABLE, "`guests = true`"),
        (TABLE.replace("all", "erp").replace("guests", "cluster") + TABLE, "guest `erp` needs this name"),
    ] {
        let error = Cluster::parse(&(file(&["erp"]) + &tables), "x").unwrap_err().to_string();
        assert!(error.contains(what), "{tables}\n{error}");
    }
}

#[test]
fn the_added_table_loads() {
    let text = file(&["erp", "scratch"]);
    let mut edit = ConfigEditor::parse(&text).unwrap();
    edit.add_guest_backup("/mnt/\"all\" vms", "/p", Some("/e"), &["scratch".to_owned()]);
    let cluster = Cluster::parse(&edit.edited_text(), "x").unwrap();
    assert_eq!(places(&cluster), ["/mnt/\"all\" vms/erp"]);
    assert!(cluster.backups[0].repositories[0].environment_file.is_some());
}
