//! Where a restore puts its files, with the real restic.

use serde_json::json;

use crate::backup_host::{Host, backup};

#[test]
fn a_restore_overwrites_nothing() {
    let host = Host::start(&backup("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    host.palisade("backup run shop --init");
    let read = |path: &str| std::fs::read_to_string(host.path(path)).unwrap_or_default();
    std::fs::write(host.path("/run/shop/orders"), "second").unwrap();

    host.runs_workload("b");
    let said = host.refused("restore shop --replace --yes");
    assert!(said.contains("workload db is running on b. Run this command there"), "{said}");
    host.palisade("restore shop --as /run/other --yes");
    assert_eq!([read("/run/other/run/shop/orders"), read("/run/shop/orders")], ["first\n", "second"]);
    let said = host.refused("restore shop --as /run/other --yes");
    assert!(
        said.contains("/run/other/run/shop exists, and was not changed. Choose an empty directory"),
        "{said}"
    );

    host.agent.says("workloads", json!([]));
    let said = host.refused("restore shop --yes");
    assert!(said.contains("/run/shop exists, and was not changed"), "{said}");
    let said = host.refused("restore shop --yes --replace --at 2020-01-01T00:00Z");
    assert!(said.contains("the oldest backup is from 20"), "{said}");
    let said = host.refused("restore shop --yes --replace --only /run/else");
    assert!(said.contains("/run/else is not a part of the backup, which has /run/shop"), "{said}");
    for arguments in ["--only /run/shop/orders", ""] {
        std::fs::write(host.path("/run/shop/orders"), "second").unwrap();
        let said = host.palisade(&format!("restore shop --replace --yes {arguments}"));
        assert_eq!(read("/run/shop/orders"), "first\n");
        let kept =
            said.lines().find_map(|line| line.trim().strip_prefix("The present files are kept as ")).unwrap();
        assert!(read(kept) == "second" || read(&format!("{kept}/orders")) == "second", "{said}");
        assert!(host.path("/run/shop/empty").is_dir());
    }
    // A mount point stays where it is.
    assert!(host.command("mount", "-t tmpfs tmpfs /run/shop").status().unwrap().success());
    std::fs::write(host.path("/run/shop/orders"), "third").unwrap();
    let said = host.palisade("restore shop --replace --yes");
    let kept =
        said.lines().find_map(|line| line.trim().strip_prefix("The present files are kept as ")).unwrap();
    assert_eq!([read("/run/shop/orders"), read(&format!("{kept}/orders"))], ["first\n", "third"]);
    let left = std::fs::read_dir(host.path("/run/shop")).unwrap().count();
    assert_eq!(left, 3, "orders, empty, and what was there before");
}
