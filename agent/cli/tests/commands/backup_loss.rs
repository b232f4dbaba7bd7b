//! Tests how Palisade reacts if something other than its retention policy deletes or hides backups, and if
//! restic is killed. These tests use the real restic.

use serde_json::Value;

use crate::backup_host::{Host, backup_table};

const PALISADE: &str = env!("CARGO_BIN_EXE_palisade");

fn start_host(keep: &str, options: &str) -> Host {
    let table =
        backup_table("shop", "workload = 'db'", "DIR/shop", &format!("paths = ['/run/shop'], {options}"));
    let host = Host::start(&table.replace("last = 2", keep).replace("verify = false\n", ""));
    host.create_repository("shop");
    host
}

/// Runs `palisade`, asserts that it succeeds, and returns its standard output and standard error.
fn combined_output(host: &Host, arguments: &str) -> String {
    host.shell(&format!("{PALISADE} {arguments} 2>&1"))
}

/// Returns the short ids of the listed backups, oldest first.
fn backup_ids(host: &Host) -> Vec<String> {
    let backups: Vec<Value> = serde_json::from_str(&host.palisade("backup list shop --json")).unwrap();
    backups.iter().map(|backup| backup["id"].as_str().unwrap()[..8].to_owned()).collect()
}

/// Replaces restic with a wrapper. For `restic VERB`, the wrapper first sources the shell script
/// `/run/before-VERB`, if that file exists.
fn wrap_restic(host: &Host) {
    host.shell(
        r#"restic=$(command -v restic); cp $restic DIR/restic
        printf '#!/bin/sh\n[ ! -e /run/before-$1 ] || . /run/before-$1\nexec DIR/restic "$@"' >DIR/wrapper
        chmod +x DIR/wrapper; mount --bind DIR/wrapper $restic"#,
    );
}

#[test]
#[ignore = "needs root and restic"]
fn vanished_backups_are_reported_until_restored_or_accepted() {
    let host = start_host("last = 2", "");
    host.palisade("backup run shop --routine");
    host.palisade("backup pin shop --note audit");
    for _ in 0..3 {
        host.shell("restic -r DIR/shop tag --add $(date +%N)");
        let output = combined_output(&host, "backup run shop --routine");
        assert!(!output.contains("warning"), "neither a tag nor retention is a loss: {output}");
    }
    let [pinned, kept, _] = &backup_ids(&host)[..] else { panic!("{:?}", backup_ids(&host)) };
    let remove = format!("mv DIR/shop/snapshots/{pinned}* DIR/shop/snapshots/{kept}* DIR/away");
    host.shell(&format!("mkdir DIR/away; {remove}"));
    let output = combined_output(&host, "backup verify shop");
    assert!(output.contains(pinned) && output.contains("(pinned)") && output.contains(kept), "{output}");

    host.shell("mv DIR/away/* DIR/shop/snapshots");
    assert!(!combined_output(&host, "backup verify shop").contains("warning"));
    host.palisade("backup run shop --routine");
    host.shell("restic -r DIR/shop forget --group-by host --keep-last 1");
    for _ in 0..2 {
        let output = combined_output(&host, "backup run shop --routine");
        assert!(
            output.contains("2 backups that should have been kept are gone") && output.contains(pinned),
            "{output}"
        );
    }
    assert!(host.palisade("backup accept shop --yes").contains(pinned));
    assert!(!combined_output(&host, "backup run shop --routine").contains("warning"));
}

#[test]
#[ignore = "needs root and restic"]
fn forged_snapshots_do_not_expire_real_ones_on_an_append_only_server() {
    let host = start_host("daily = 2, monthly = 2", "append_only = true, ");
    wrap_restic(&host);
    for days in [70, 40, 10] {
        host.shell(&format!(
            r#"echo "shift; set -- backup --time '$(date -u -d '{days} days ago' '+%F 12:00:00')' \"\$@\"" >/run/before-backup"#
        ));
        host.palisade("backup run shop --routine");
    }
    host.shell("rm /run/before-backup");
    let real_ids = backup_ids(&host);
    host.shell(
        "tags=$(restic -r DIR/shop snapshots --json | jq -r '.[0].tags | join(\",\")')
         for day in '40 days ago' '10 days ago' yesterday '5 years'; do
             echo | TZ=UTC restic -r DIR/shop backup --stdin --host shop --tag $tags --time \"$(date -u -d \"$day\" '+%F 23:59:59')\"
         done",
    );
    let listing = host.palisade("backup list shop");
    let command = listing.lines().find(|line| line.contains("--repo DIRECTORY")).unwrap();
    host.shell(&command.replace("DIRECTORY", "DIR/shop").replace("FILE", "/etc/palisade/b.pass"));
    let remaining_ids = backup_ids(&host);
    assert_eq!(real_ids.iter().map(|id| remaining_ids.contains(id)).collect::<Vec<_>>(), [false, true, true]);
    let output = combined_output(&host, "backup verify shop");
    assert!(!output.contains("warning"), "{output}");

    // An append-only server keeps the original of a snapshot that a host has changed.
    host.shell(&format!(
        "mkdir DIR/kept; cp DIR/shop/snapshots/* DIR/kept; restic -r DIR/shop tag --set palisade-cluster=other {}
         cp -f DIR/kept/* DIR/shop/snapshots",
        real_ids[2]
    ));
    assert_eq!(backup_ids(&host), remaining_ids);

    host.shell(&format!("restic -r DIR/shop forget {}", real_ids[1]));
    assert!(combined_output(&host, "backup verify shop").contains(&real_ids[1]));
}

#[test]
#[ignore = "needs root and restic"]
fn a_backup_whose_job_is_killed_before_the_check_is_incomplete() {
    let host = start_host("last = 5", "");
    let complete_flags = || {
        let backups: Vec<Value> = serde_json::from_str(&host.palisade("backup list shop --json")).unwrap();
        backups.iter().map(|backup| backup["complete"] == true).collect::<Vec<_>>()
    };
    host.palisade("backup run shop --routine");
    wrap_restic(&host);

    // The data disappears during the backup, and the job dies before it can notice.
    host.shell(
        r#"echo 'mv /run/shop/orders /run/orders; DIR/restic "$@"; kill -KILL $PPID; exit' >/run/before-backup"#,
    );
    host.command(PALISADE, "backup run shop --routine").output().unwrap();
    assert_eq!(complete_flags(), [true, false]);
    host.palisade("restore shop --as /run/copy --yes");
    host.shell("grep first /run/copy/run/shop/orders");

    host.shell("rm /run/before-backup; mv /run/orders /run/shop/orders");
    host.palisade("backup run shop --routine");
    assert_eq!(complete_flags(), [true, false, true]);
}

#[test]
#[ignore = "needs root and restic"]
fn a_killed_restic_is_not_reported_as_damage() {
    let host = start_host("last = 2", "");
    host.palisade("backup run shop");
    wrap_restic(&host);
    for (verb, command) in [
        ("check", "backup verify shop"),
        ("ls", "restore shop --as /run/first --yes"),
        ("restore", "restore shop --as /run/second --yes"),
    ] {
        host.shell(&format!(
            "rm -f /run/before-*; echo '[ $2 = --help ] || {{ echo Fatal: repository contains errors >&2; kill -KILL $$; }}' >/run/before-{verb}"
        ));
        let output = host.palisade_fails(command);
        assert!(output.contains("restic was killed") && !output.contains("damaged"), "{verb}: {output}");
    }
    assert!(!combined_output(&host, "backup run shop").contains("warning"));
}
