//! Tests of the `[[backup]]` with `guests = true`, which expands into one backup for each virtual machine
//! (guest).

use super::*;
use crate::ConfigEditor;

const TABLE: &str = r#"
[[backup]]
name = "all"
guests = true
restic = { repository = "/mnt/vms", password = { file = "/p" } }
"#;

/// Returns a configuration with two hosts and one workload for each name. The workload's libvirt domain has
/// the same name in upper case.
fn config_text(guests: &[&str]) -> String {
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

fn parse(guests: &[&str], tables: &str) -> Cluster {
    Cluster::parse(&(config_text(guests) + tables), "x").unwrap_or_else(|error| panic!("{error}"))
}

fn repository_locations(cluster: &Cluster) -> Vec<&str> {
    cluster
        .backups
        .iter()
        .flat_map(|backup| &backup.repositories)
        .map(|repository| repository.location.as_str())
        .collect()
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
    let cluster = parse(&["erp", "scratch", "test", "mail", "web"], &format!("{TABLE}{others}"));
    assert_eq!(repository_locations(&cluster), ["/mnt/own", "/mnt/vms/erp", "/mnt/vms/web"]);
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
fn guest_repository_is_a_subdirectory_of_the_configured_location() {
    for (configured, expected) in [
        ("/mnt/vms/", "/mnt/vms/erp"),
        ("sftp:backup@nas:", "sftp:backup@nas:erp"),
        ("rest:https://nas/vms", "rest:https://nas/vms/erp"),
    ] {
        let table = TABLE.replace("/mnt/vms", configured) + "second = { repository = \"/usb\" }";
        assert_eq!(repository_locations(&parse(&["erp"], &table)), [expected, "/usb/erp"]);
    }
}

#[test]
fn probes_and_secrets_do_not_grow_with_the_number_of_guests() {
    let names: Vec<String> = (0..palisade_proto::MAX_WORKLOADS).map(|number| format!("vm{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let cluster = parse(&names, TABLE);
    assert_eq!(cluster.backups.len(), names.len());
    let probes = ["ready-for-backups", "clean-up", "backup-all", "prove-all", "verify-all"];
    assert_eq!(job_probe_names(&cluster), probes);
    assert_eq!(cluster.digest(), parse(&names, "").digest());
    // Every host has the password before the first guest is added.
    for cluster in [cluster, parse(&[], TABLE)] {
        let secrets: Vec<String> = crate::referenced_files::all_secrets(&cluster)
            .into_iter()
            .map(|(description, ..)| description)
            .collect();
        assert_eq!(secrets, ["cluster key 1", "password of backup `all`"]);
    }
}

#[test]
fn probe_lists_the_guests_with_the_worst_verdict() {
    let cluster = parse(&["a", "b", "c", "d", "e", "f", "g", "h"], TABLE);
    let probe = cluster.probes.iter().find(|probe| probe.name == "backup-all").unwrap();
    // Each character stands for one guest's job: `f` failed, `w` warning, `u` unknown, and `.` healthy.
    let sample = |letter| {
        let job = match letter {
            'f' => JobStatus { failure: Some("no room".to_owned()), ..JobStatus::default() },
            'w' => JobStatus { warning: Some("shrunk".to_owned()), ..JobStatus::default() },
            'u' => return ProbeSample::NotMeasurable("unread".to_owned()),
            _ => JobStatus::default(),
        };
        ProbeSample::Job(JobSample { has_scheduler: true, status: Box::new(job) })
    };
    let two_failures = "backup-a: no room. `palisade backup list` also shows problems with backup-b";
    for (letters, verdict, reason) in [
        ("........", ProbeVerdict::Healthy, String::new()),
        ("..u.....", ProbeVerdict::Unknown, "backup-c: unread".to_owned()),
        ("u..w....", ProbeVerdict::Degraded, "backup-d: shrunk".to_owned()),
        ("uw.....f", ProbeVerdict::Failed, "backup-h: no room".to_owned()),
        ("ff......", ProbeVerdict::Failed, two_failures.to_owned()),
        (
            "ffffffff",
            ProbeVerdict::Failed,
            format!("{two_failures}, backup-c, backup-d, backup-e, backup-f and 2 more"),
        ),
    ] {
        let finding = probe.grade(&ProbeSample::GuestJobs(letters.chars().map(sample).collect()));
        assert_eq!((finding.verdict, finding.reason), (verdict, reason), "{letters}");
    }
}

#[test]
fn invalid_guest_backup_is_rejected() {
    for (tables, expected) in [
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
        (TABLE.replace("all", "erp").replace("guests", "cluster") + TABLE, "VM `erp` needs this name"),
    ] {
        let error = Cluster::parse(&(config_text(&["erp"]) + &tables), "x").unwrap_err().to_string();
        assert!(error.contains(expected), "{tables}\n{error}");
    }
}

#[test]
fn table_added_by_the_editor_is_valid() {
    let text = config_text(&["erp", "scratch"]);
    let mut edit = ConfigEditor::parse(&text).unwrap();
    edit.add_guest_backup("/mnt/\"all\" vms", "/p", Some("/e"), &["scratch".to_owned()]);
    let cluster = Cluster::parse(&edit.edited_text(), "x").unwrap();
    assert_eq!(repository_locations(&cluster), ["/mnt/\"all\" vms/erp"]);
    assert!(cluster.backups[0].repositories[0].environment_file.is_some());
}
