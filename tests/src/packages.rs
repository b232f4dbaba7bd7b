//! Tests `tests/packages.sh` with an `apt-get` that installs into a folder.

use std::fs;
use std::process::Command;

use crate::lab::shell;

/// Installing `new` removes `old`, and the package `hollow` brings nothing.
const APT_GET: &str = r#"#!/bin/sh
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
fn a_package_that_apt_removes_comes_back_and_one_that_stays_missing_is_named() {
    let dir = std::env::temp_dir().join(format!("palisade-packages-{}", std::process::id()));
    shell::make_dir(&dir).unwrap();
    for program in ["apt-get", "old-program"] {
        shell::write(&dir.join(program), APT_GET, 0o755).unwrap();
    }
    let install = |needs: &[&str]| {
        let mut script = Command::new("sh");
        script.args([concat!(env!("CARGO_MANIFEST_DIR"), "/packages.sh"), "test"]).args(needs);
        let ended = script.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).output().unwrap();
        (ended.status.success(), String::from_utf8([ended.stdout, ended.stderr].concat()).unwrap())
    };
    let both = ["old-program=old", "new-program=new"];
    assert_eq!(install(&both), (true, "test: installing new\ntest: installing old\n".to_owned()));
    assert_eq!(install(&both), (true, String::new()));
    let (succeeded, said) = install(&["/no/such/file=hollow"]);
    assert!(!succeeded && said.contains("still missing after 3 installations: /no/such/file"), "{said}");
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn a_system_without_apt_is_told_all_that_it_lacks() {
    let dir = std::env::temp_dir().join(format!("palisade-no-apt-{}", std::process::id()));
    shell::make_dir(&dir.join("17")).unwrap();
    // The script appends the folders of root's programs, and apt is in none of them.
    std::os::unix::fs::symlink("/bin/ls", dir.join("ls")).unwrap();
    let mut script = Command::new("/bin/sh");
    script.args([concat!(env!("CARGO_MANIFEST_DIR"), "/packages.sh"), "test", "one=new|old", "two=second"]);
    let ended = script.arg(format!("{}/1*=versioned", dir.display())).env("PATH", &dir).output().unwrap();
    let error = String::from_utf8(ended.stderr).unwrap();
    assert!(!ended.status.success() && error.contains("has no apt-get"), "{error}");
    assert!(error.ends_with("missing: one (package old), two (package second)\n"), "{error}");
    fs::remove_dir_all(dir).unwrap();
}
