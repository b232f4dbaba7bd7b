//! Tests of `[[backup]]`: the parsed settings, the probes that watch the backup jobs, and the error messages.

mod guests;

use super::*;
use crate::job::{JobProgress, JobStatus};
use crate::sample::JobSample;
use crate::sample::{ProbeSample, ProbeVerdict};

/// A backup table that can be appended to [`VALID_CONFIG`].
pub(super) const BACKUP: &str = r#"
[[backup]]
name = "shop"
workload = "db"
restic = { repository = "rest:https://backup.lan/shop", paths = ["/srv/shop/"], password = { file = "/etc/palisade/shop.pass" } }
every = "1h"
keep = { last = 3, daily = 30 }
"#;

/// Parses the valid configuration with [`BACKUP`], in which `from` is replaced by `to`.
fn parse_with_edit(from: &str, to: &str) -> Result<Cluster, String> {
    assert!(BACKUP.contains(from), "{from}");
    Cluster::parse(&format!("{VALID_CONFIG}{}", BACKUP.replacen(from, to, 1)), "x")
        .map_err(|error| error.to_string())
}

fn job_probe_names(cluster: &Cluster) -> Vec<&str> {
    cluster
        .probes
        .iter()
        .filter(|probe| probe.kind.name() == "job")
        .map(|probe| probe.name.as_str())
        .collect()
}

#[test]
fn backup_adds_probes_without_changing_the_digest() {
    let cluster = parse_with_edit("\"/srv/shop/\"", "\"/srv/shop/uploads\", \"/srv/shop/\"").unwrap();
    let [backup] = cluster.backups.as_slice() else { panic!("{:?}", cluster.backups) };
    let paths = vec!["/srv/shop".into()];
    assert_eq!((backup.workload, &backup.tool), (Some(WorkloadId(1)), &BackupTool::Restic { paths }));
    let jobs = |cluster: &Cluster| job_probe_names(cluster).join(" ");
    assert_eq!(jobs(&cluster), "backup-shop prove-shop verify-shop ready-for-backups clean-up");
    let probe = cluster.probes.iter().find(|probe| probe.name == "backup-shop").unwrap();
    assert_eq!(probe.recovery_threshold, 1, "one good run ends the alarm");
    let without_tests =
        parse_with_edit("every = \"1h\"", "prove = { every = \"Never\" }\nverify = false").unwrap();
    assert_eq!(jobs(&without_tests), "backup-shop ready-for-backups clean-up");
    let with_second_repository =
        parse_with_edit("every = \"1h\"", "second = { repository = \"/mnt/shop\" }").unwrap();
    let [first, second] = with_second_repository.backups[0].repositories.as_slice() else {
        panic!("{:?}", with_second_repository.backups)
    };
    assert_eq!(second.password, first.password);
    assert_eq!(
        (backup.schedule.longest_gap(), backup.timeout),
        (Duration::secs(3600), Duration::secs(24 * 3600))
    );
    let kept: Vec<_> = backup.retention.unwrap().counts.into_iter().filter(|(_, count)| *count > 0).collect();
    assert_eq!(kept, [("last", 3), ("daily", 30)]);
    let probe = cluster.probes.iter().find(|probe| probe.name == "backup-shop").unwrap();
    assert_eq!((probe.on_failure, probe.affects_host_health()), (FailurePolicy::Report, false));
    // A backup does not affect the digest, so hosts with and without it can form one cluster.
    assert_eq!(cluster.digest(), valid_cluster().digest());
}

#[test]
fn schedule_is_displayed_in_words() {
    for (settings, description, longest_gap_hours) in [
        ("every = \"90min\"", "every 90 minutes", 1),
        ("at = \"2:00\"", "every day at 02:00", 24),
        (
            "at = [\"14:00\", \"02:00\"]\ndays = [\"Fridays\", \"TUE\"]",
            "every Tuesday, Friday at 02:00, 14:00",
            84,
        ),
        ("at = \"02:00\"\nevery = \"28d\"", "every 28 days at 02:00", 672),
    ] {
        let schedule = parse_with_edit("every = \"1h\"", settings).unwrap().backups.remove(0).schedule;
        assert_eq!(
            (schedule.to_string().as_str(), schedule.longest_gap().0 / 3_600_000),
            (description, longest_gap_hours)
        );
    }
}

#[test]
fn invalid_backup_settings_are_rejected() {
    const RESTIC: &str = r#"restic = { repository = "rest:https://backup.lan/shop", paths = ["/srv/shop/"], password = { file = "/etc/palisade/shop.pass" } }"#;
    const COMMAND: &str = r#"command = { repository = "tape", paths = ["/srv"], save = ["/x"], list = ["/x"], restore = ["/x"] }"#;
    const DATABASE: &str = "[[workload]]\nid = 9\nname = \"pg\"\nhosts = [\"a\"]\npostgres = \"15/main\"\n";
    let database_backup = |repository: &str, extra: &str| {
        format!("\"pg\"\npgbackrest = {{ repository = \"{repository}\" }}\n{extra}")
    };
    for (from, to, expected) in [
        ("workload = \"db\"", "workload = \"dbb\"", "there is no workload `dbb`"),
        ("workload = \"db\"", "", "needs exactly one of `workload`, `guests = true` and `cluster = true`"),
        ("workload = \"db\"", "workload = \"db\"\ncluster = true", "needs exactly one of"),
        ("workload = \"db\"", "cluster = true", "cannot have both `cluster = true` and `paths`"),
        ("paths = [\"/srv/shop/\"], ", "", "backup `shop` has no `paths`"),
        ("every = \"1h\"", "prove = { boot_timeout = \"0s\" }", "`0s` is not a valid time here"),
        ("[\"/srv/shop/\"]", "[]", "`paths` has 0 entries"),
        ("[\"/srv/shop/\"]", "[\"srv\"]", "`srv` is not an absolute path"),
        ("[\"/srv/shop/\"]", "[\"/srv\", \"/srv/\"]", "the path `/srv` is already used"),
        ("rest:https://backup.lan/shop", "/srv/shop/backup", "is inside `/srv/shop`, which the backup saves"),
        ("rest:https://backup.lan/shop", "local:/srv/shop", "is inside `/srv/shop`, which the backup saves"),
        ("rest:https://backup.lan/shop", "backup", "`backup` is not a valid repository for restic"),
        (
            "rest:https://backup.lan",
            "rest:https://u:hunter2@backup.lan",
            "the address of the repository contains a password",
        ),
        ("{ file = \"/etc/palisade/shop.pass\" }", "\"hunter2\"", "a secret must not be written"),
        ("every = \"1h\"", "every = \"1s\"", "`1s` is not a valid time here"),
        ("every = \"1h\"", "every = \"90days\"", "`90days` is not a valid time here"),
        ("every = \"1h\"", "at = \"2\"", "`2` is not a valid time of day"),
        ("every = \"1h\"", "at = \"24:00\"", "`24:00` is not a valid time of day"),
        ("every = \"1h\"", "at = 02:00:00", "write at = \"02:00:00\""),
        ("every = \"1h\"", "at = []", "`at` has 0 times"),
        ("every = \"1h\"", "days = [\"mon\"]", "`days` needs a time of day"),
        ("every = \"1h\"", "at = \"02:00\"\ndays = [\"Montag\"]", "`montag` is not a valid day"),
        ("every = \"1h\"", "every = \"1h\"\nat = \"02:00\"", "with `at`, `every` must be whole days"),
        ("every = \"1h\"", "exclude = [\"srv\"]", "`srv` would exclude all of `/srv/shop`"),
        ("every = \"1h\"", "before = [\"dump\"]", "`dump` is not an absolute path"),
        ("last = 3, daily = 30", "last = 0", "`keep` would delete every backup"),
        ("last = 3", "last = -3", "last -3 is out of range"),
        (RESTIC, "", "needs exactly one of `restic`, `pgbackrest`, `virtnbdbackup` and `command`"),
        (
            RESTIC,
            "pgbackrest = { repository = \"/mnt\" }",
            "needs a workload with exactly one `postgres` part",
        ),
        (
            RESTIC,
            "virtnbdbackup = { repository = \"/mnt\" }",
            "needs a workload with exactly one `libvirt` part",
        ),
        (RESTIC, COMMAND, "has `keep`, but no program that deletes a backup"),
        (
            &format!("workload = \"db\"\n{RESTIC}"),
            &format!("cluster = true\n{COMMAND}"),
            "so it needs `restic`, which encrypts them",
        ),
        (
            &format!("\"db\"\n{RESTIC}"),
            &database_backup("backup.lan:/shop", ""),
            "only that host could run the backups",
        ),
        (
            &format!("\"db\"\n{RESTIC}"),
            &database_backup("/mnt", "second = { repository = \"/other\", append_only = true }"),
            "a repository of `pgbackrest` cannot have `append_only`",
        ),
        (
            &format!("\"db\"\n{RESTIC}"),
            &database_backup(
                "/mnt",
                "[[backup]]\nname = \"again\"\nworkload = \"pg\"\npgbackrest = { repository = \"/other\" }",
            ),
            "`pgbackrest` for this workload is already used",
        ),
        (
            "every = \"1h\"",
            "second = { repository = \"rest:https://backup.lan/shop\" }",
            "both repositories of backup `shop` are the same",
        ),
        (
            "every = \"1h\"",
            "prove = { folder = \"/srv/shop/tmp\" }",
            "the directory for restore tests is inside `/srv/shop`",
        ),
        ("every = \"1h\"", "prove = { space = \"20GB\" }", "write \"20GiB\""),
        ("every = \"1h\"", "scrub = { every = \"7d\" }", "`scrub` has no `program`"),
        ("\n[[backup]]", "\n[backup]", "`[backup]` needs two pairs of brackets"),
        (
            "\n[[backup]]",
            "\n[[probe]]\nname = \"x\"\nkind = \"job\"\njob = \"shop\"\n[[backup]]",
            "there is no job `shop`",
        ),
    ] {
        let text = format!("{VALID_CONFIG}{DATABASE}{}", BACKUP.replacen(from, to, 1));
        let error_text = Cluster::parse(&text, "x").err().map(|error| error.to_string()).unwrap_or_default();
        assert!(
            error_text.contains(expected) && error_text.contains("fix: ") && !error_text.contains("hunter2"),
            "{to}: {error_text}"
        );
    }
}

#[test]
fn job_probe_grades_the_last_run() {
    let cluster = parse_with_edit("", "").unwrap();
    let probe = cluster.probes.iter().find(|probe| probe.name == "backup-shop").unwrap();
    const HOUR: u64 = 3_600_000;
    let healthy = JobStatus {
        name: "backup-shop".to_owned(),
        interval_ms: HOUR,
        last_success_ago_ms: Some(HOUR),
        ..JobStatus::default()
    };
    let some_reason = || Some("no".to_owned());
    let stalled_for =
        |minutes: u64| Some(JobProgress { unchanged_ms: Some(minutes * 60_000), ..JobProgress::default() });
    let overdue = JobStatus { last_success_ago_ms: Some(4 * HOUR), ..healthy.clone() };
    for (job, has_scheduler, verdict, reason) in [
        (healthy.clone(), true, ProbeVerdict::Healthy, ""),
        (JobStatus { last_success_ago_ms: None, ..healthy.clone() }, true, ProbeVerdict::Healthy, ""),
        (JobStatus { failure: some_reason(), ..healthy.clone() }, true, ProbeVerdict::Failed, "no"),
        (JobStatus { warning: some_reason(), ..healthy.clone() }, true, ProbeVerdict::Degraded, "no"),
        (
            JobStatus { not_run_here_reason: some_reason(), failure: some_reason(), ..healthy.clone() },
            true,
            ProbeVerdict::Healthy,
            "",
        ),
        (
            overdue.clone(),
            true,
            ProbeVerdict::Failed,
            "the last successful run began 4 h ago, but the job should run every 60 min",
        ),
        (JobStatus { progress: stalled_for(14), ..overdue }, true, ProbeVerdict::Healthy, ""),
        (
            JobStatus { progress: stalled_for(15), ..healthy.clone() },
            true,
            ProbeVerdict::Failed,
            "the run has made no progress for 15 min",
        ),
        (
            JobStatus { not_run_here_reason: some_reason(), ..healthy },
            false,
            ProbeVerdict::Failed,
            "no jobs run on this host, because palisade-jobs is not running",
        ),
    ] {
        let finding = probe.grade(&ProbeSample::Job(JobSample { has_scheduler, status: Box::new(job) }));
        assert_eq!((finding.verdict, finding.reason.split(". ").next()), (verdict, Some(reason)));
    }
}
