//! Backups that something other than retention deletes or hides, and a restic that is killed, with the real restic.

use serde_json::Value;

use crate::backup_host::{Host, backup};

const PALISADE: &str = env!("CARGO_BIN_EXE_palisade");

fn host(keep: &str, options: &str) -> Host {
    let table = backup("shop", "workload = 'db'", "DIR/shop", &format!("paths = ['/run/shop'], {options}"));
    let host = Host::start(&table.replace("last = 2", keep).replace("verify = false\n", ""));
    host.create_repository("shop");
    host
}

/// All that a command prints. It has to succeed.
fn output(host: &Host, arguments: &str) -> String {
    host.shell(&format!("{PALISADE} {arguments} 2>&1"))
}

/// The short ids of the listed backups, the oldest first.
fn ids(host: &Host) -> Vec<String> {
    let all: Vec<Value> = serde_json::from_str(&host.palisade("backup list shop --json")).unwrap();
    all.iter().map(|one| one["id"].as_str().unwrap()[..8].to_owned()).collect()
}

/// From now on, restic runs the shell script /run/before-VERB first, if that exists.
fn wrap_restic(host: &Host) {
    host.shell(
        r#"restic=$(command -v restic); cp $restic DIR/restic
        printf '#!/bin/sh\n[ ! -e /run/before-$1 ] || . /run/before-$1\nexec DIR/restic "$@"' >DIR/wrapper
        chmod +x DIR/wrapper; mount --bind DIR/wrapper $restic"#,
    );
}

#[test]
#[ignore = "needs root and restic"]
fn vanished_backups_are_named_until_they_are_back_or_their_loss_is_accepted() {
    let host = host("last = 2", "");
    host.palisade("backup run shop --routine");
    host.palisade("backup pin shop --note audit");
    for _ in 0..3 {
        host.shell("restic -r DIR/shop tag --add $(date +%N)");
        let said = output(&host, "backup run shop --routine");
        assert!(!said.contains("warning"), "neither a tag nor retention is a loss: {said}");
    }
    let [pinned, kept, _] = &ids(&host)[..] else { panic!("{:?}", ids(&host)) };
    let remove = format!("mv DIR/shop/snapshots/{pinned}* DIR/shop/snapshots/{kept}* DIR/away");
    host.shell(&format!("mkdir DIR/away; {remove}"));
    let said = output(&host, "backup verify shop");
    assert!(said.contains(pinned) && said.contains("(pinned)") && said.contains(kept), "{said}");

    host.shell("mv DIR/away/* DIR/shop/snapshots");
    assert!(!output(&host, "backup verify shop").contains("warning"));
    host.palisade("backup run shop --routine");
    host.shell("restic -r DIR/shop forget --group-by host --keep-last 1");
    for _ in 0..2 {
        let said = output(&host, "backup run shop --routine");
        assert!(said.contains("2 backups that were to be kept are gone") && said.contains(pinned), "{said}");
    }
    assert!(host.palisade("backup accept shop --yes").contains(pinned));
    assert!(!output(&host, "backup run shop --routine").contains("warning"));
}

#[test]
#[ignore = "needs root and restic"]
fn added_snapshots_do_not_shorten_the_life_of_a_backup_on_an_append_only_server() {
    let host = host("daily = 2, monthly = 2", "append_only = true, ");
    wrap_restic(&host);
    for days in [70, 40, 10] {
        host.shell(&format!(
            r#"echo "shift; set -- backup --time '$(date -u -d '{days} days ago' '+%F 12:00:00')' \"\$@\"" >/run/before-backup"#
        ));
        host.palisade("backup run shop --routine");
    }
    host.shell("rm /run/before-backup");
    let real = ids(&host);
    host.shell(
        "tags=$(restic -r DIR/shop snapshots --json | jq -r '.[0].tags | join(\",\")')
         for day in '40 days ago' '10 days ago' yesterday '5 years'; do
             echo | TZ=UTC restic -r DIR/shop backup --stdin --host shop --tag $tags --time \"$(date -u -d \"$day\" '+%F 23:59:59')\"
         done",
    );
    let listing = host.palisade("backup list shop");
    let command = listing.lines().find(|line| line.contains("--repo DIRECTORY")).unwrap();
    host.shell(&command.replace("DIRECTORY", "DIR/shop").replace("FILE", "/etc/palisade/b.pass"));
    let left = ids(&host);
    assert_eq!(real.iter().map(|id| left.contains(id)).collect::<Vec<_>>(), [false, true, true]);
    let said = output(&host, "backup verify shop");
    assert!(!said.contains("warning"), "{said}");

    // An append-only server keeps the original of a snapshot that a host has changed.
    host.shell(&format!(
        "mkdir DIR/kept; cp DIR/shop/snapshots/* DIR/kept; restic -r DIR/shop tag --set palisade-cluster=other {}
         cp -f DIR/kept/* DIR/shop/snapshots",
        real[2]
    ));
    assert_eq!(ids(&host), left);

    host.shell(&format!("restic -r DIR/shop forget {}", real[1]));
    assert!(output(&host, "backup verify shop").contains(&real[1]));
}

#[test]
#[ignore = "needs root and restic"]
fn a_killed_restic_is_not_reported_as_damage() {
    let host = host("last = 2", "");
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
        let said = host.refused(command);
        assert!(said.contains("restic was killed") && !said.contains("damaged"), "{verb}: {said}");
    }
    assert!(!output(&host, "backup run shop").contains("warning"));
}
