//! Tests `tests/packages.sh` with a fake `apt-get` that installs into a temporary directory.

use std::fs;
use std::process::Command;

use crate::lab::shell;

/// Installing `new` removes `old`. Any other package, such as `hollow`, installs no files.
const FAKE_APT_GET: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
for word; do
    case $word in
        new) cp apt-get new-program && rm old-program ;;
        old) cp apt-get old-program ;;
    esac
done
"#;

#[test]
#[ignore = "needs root"]
fn installation_is_retried_and_files_still_missing_are_reported() {
    let dir = std::env::temp_dir().join(format!("palisade-packages-{}", std::process::id()));
    shell::make_dir(&dir).unwrap();
    for program in ["apt-get", "old-program"] {
        shell::write(&dir.join(program), FAKE_APT_GET, 0o755).unwrap();
    }
    let install = |requirements: &[&str]| {
        let mut script = Command::new("sh");
        script.args([concat!(env!("CARGO_MANIFEST_DIR"), "/packages.sh"), "test"]).args(requirements);
        let output = script.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).output().unwrap();
        (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let both = ["old-program=old", "new-program=new"];
    assert_eq!(install(&both), (true, "test: installing new\ntest: installing old\n".to_owned()));
    assert_eq!(install(&both), (true, String::new()));
    let (succeeded, message) = install(&["/no/such/file=hollow"]);
    assert!(
        !succeeded && message.contains("still missing after 3 installations: /no/such/file"),
        "{message}"
    );
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn all_missing_packages_are_listed_without_apt() {
    let dir = std::env::temp_dir().join(format!("palisade-no-apt-{}", std::process::id()));
    shell::make_dir(&dir.join("17")).unwrap();
    // The script adds the `sbin` directories to `PATH`, but `apt-get` is not in any of them.
    std::os::unix::fs::symlink("/bin/ls", dir.join("ls")).unwrap();
    let mut script = Command::new("/bin/sh");
    script.args([concat!(env!("CARGO_MANIFEST_DIR"), "/packages.sh"), "test", "one=new|old", "two=second"]);
    let output = script.arg(format!("{}/1*=versioned", dir.display())).env("PATH", &dir).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && error.contains("has no apt-get"), "{error}");
    assert!(error.ends_with("missing: one (package old), two (package second)\n"), "{error}");
    fs::remove_dir_all(dir).unwrap();
}
