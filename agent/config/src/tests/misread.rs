//! Settings that an earlier release accepted, and that mean another thing than they seem to say. An agent starts with them, `check config`
//! and a reload reject them.

use super::*;

const W: WorkloadId = WorkloadId(20);
const OTHER: WorkloadId = WorkloadId(21);

/// Two workloads with these parts, on hosts `a` and `b`.
fn two(first: &str, second: &str) -> Cluster {
    on([(first, "\"a\", \"b\""), (second, "\"b\", \"a\"")])
}

fn on(workloads: [(&str, &str); 2]) -> Cluster {
    let mut text = SOUND.to_owned();
    for ((parts, hosts), id) in workloads.iter().zip([W.0, OTHER.0]) {
        text += &format!("[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [{hosts}]\n{parts}\n");
    }
    Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}"))
}

fn agent(agent: &str, options: &str) -> String {
    format!("ocf = {{ agent = \"{agent}\", options = {{ {options} }} }}")
}

#[test]
fn safe_1_one_thing_that_two_workloads_write_in_two_ways_is_a_hazard() {
    let disk = "device = \"/dev/sdb1\", directory = \"/srv\", fstype = \"ext4\"";
    let filesystem = |options: &str| agent("heartbeat:Filesystem", options);
    let shared =
        |fstype: &str| format!("device = \"10.0.0.9:/srv\", directory = \"/srv\", fstype = \"{fstype}\"");
    let address = "address = \"10.0.0.50/24\"".to_owned();
    for (first, second, what) in [
        (filesystem(disk), agent("ocf:heartbeat:Filesystem", disk), Some("file system `/dev/sdb1`")),
        (filesystem(disk), filesystem(&disk.replace("/srv", "/mnt")), Some("file system `/dev/sdb1`")),
        (filesystem(disk), filesystem(&disk.replace("sdb1", "sdb2")), None),
        (filesystem(&shared("nfs")), filesystem(&shared("nfs").replace("\"/srv", "\"/mnt")), None),
        (address.clone(), agent("heartbeat:IPaddr2", "ip = \"10.0.0.50\""), Some("address `10.0.0.50`")),
        (
            agent("heartbeat:IPaddr2", "ip = \"10.0.0.50\", nic = \"br0\""),
            address.clone(),
            Some("address `10.0.0.50`"),
        ),
        (address, agent("heartbeat:IPaddr2", "ip = \"10.0.0.51\""), None),
        (
            "address = \"fd00::50/64\"".to_owned(),
            agent("heartbeat:IPv6addr", "ipv6addr = \"fd00:0::50/64\""),
            Some("address `fd00::50`"),
        ),
        (
            "podman = \"web\"".to_owned(),
            agent("heartbeat:podman", "image = \"x\", name = \"web\""),
            Some("container `web`"),
        ),
        (
            "libvirt = { domain = \"vm\", xml = \"/srv/vm.xml\" }".to_owned(),
            agent("heartbeat:VirtualDomain", "config = \"/srv/vm.xml\""),
            Some("virtual machine `/srv/vm.xml`"),
        ),
        (
            agent("heartbeat:LVM-activate", "vgname = \"v\""),
            agent("heartbeat:LVM-activate", "vgname = \"v\", tag = \"x\""),
            Some("volume `v`"),
        ),
    ] {
        let cluster = two(&first, &second);
        let Some(what) = what else {
            assert_eq!(cluster.hazards, [], "{first} {second}");
            continue;
        };
        let [hazard] = cluster.hazards.as_slice() else { panic!("{first} {second}: {:?}", cluster.hazards) };
        let said = hazard.error().to_string();
        assert!(
            said.contains(&format!("{what} is already used in line 88")) && said.contains("x:93:"),
            "{said}"
        );
        assert!([W, OTHER].iter().all(|id| cluster.workload_hazard(*id).is_some()));
    }
    // Each host has a disk of this name, and one workload may mount a disk twice.
    let local = |directory: &str| filesystem(&disk.replace("/srv", directory));
    assert_eq!(on([(&local("/srv"), "\"a\""), (&local("/mnt"), "\"b\"")]).hazards, []);
    let listed = |directory: &str| {
        format!("{{ ocf = \"heartbeat:Filesystem\", options = {{ {} }} }}", disk.replace("/srv", directory))
    };
    let twice = format!("parts = [ {}, {} ]", listed("/srv"), listed("/mnt"));
    assert_eq!(two(&twice, "systemd = \"x.service\"").hazards, []);
    // SAFE-1: the address of a host.
    let taken = two(&agent("heartbeat:IPaddr2", "ip = \"10.77.1.2\""), "systemd = \"x.service\"");
    assert!(
        taken.workload_hazard(W).unwrap().error().message().contains("is already the address of host `b`")
    );
}

/// Nothing is held back: the cluster does what it did before the upgrade.
#[test]
fn what_does_another_thing_than_it_says_is_rejected_before_it_is_used() {
    let command = |start: &str| {
        format!("command = {{ start = [{start}], stop = [\"/s\", \"stop\"], status = [\"/s\", \"status\"] }}")
    };
    let workload =
        |parts: &str| format!("[[workload]]\nid = 20\nname = \"w\"\nhosts = [\"a\", \"b\"]\n{parts}\n");
    let probe =
        |command: &str| format!("[[probe]]\nname = \"p\"\nkind = \"command\"\ncommand = [{command}]\n");
    let device = "[[device]]\nname = \"pdu\"\nkind = \"agent\"\nfences = \"a\"\n";
    for (more, what) in [
        (
            workload(&command("\"/usr/bin/db start\"")),
            Some("the program /usr/bin/db and its arguments are written as one text"),
        ),
        (
            workload(&command("\"/usr/bin/db --password=geheim\"")),
            Some("the program /usr/bin/db and its arguments"),
        ),
        (workload(&command("\"/bin/sh /srv/geheim\"")), Some("the program /bin/sh and its arguments")),
        (workload(&command("\"/srv/my app/run\"")), None),
        (workload(&command("\"/usr/bin/db\", \"--name\", \"a b\"")), None),
        (probe("\"/usr/lib/check_load -w 5\""), Some("the program /usr/lib/check_load and its arguments")),
        (
            format!("{device}agent = \"/usr/sbin/fence_apc -v\"\n"),
            Some("the program /usr/sbin/fence_apc and its arguments"),
        ),
        (
            format!("{device}agent = \"fence_x\"\noptions = {{ url = \"https://u:geheim@10.0.0.1/\" }}\n"),
            Some("the value of `url` contains a password"),
        ),
        (workload(&agent("heartbeat:mysql", "test_passwd = \"geheim\"")), Some("`test_passwd` is a secret")),
        (
            workload(&agent("heartbeat:apache", "statusurl = \"http://u:geheim@10.0.0.1/\"")),
            Some("`statusurl` is a secret"),
        ),
        (workload(&agent("heartbeat:crypt", "key_file = \"/etc/x.key\"")), None),
    ] {
        let cluster =
            Cluster::parse(&format!("{SOUND}{more}"), "x").unwrap_or_else(|error| panic!("{error}"));
        let said: Vec<String> = cluster.hazards.iter().map(|hazard| hazard.error().to_string()).collect();
        assert_eq!(said.len(), usize::from(what.is_some()), "{more}: {said:?}");
        // SAFE-6
        assert!(
            said.iter().all(|said| what.is_some_and(|what| said.contains(what)) && !said.contains("geheim")),
            "{said:?}"
        );
        assert!(cluster.hazards.iter().all(ConfigHazard::blocks_nothing));
    }
}

#[test]
fn a_link_that_the_other_hosts_cannot_reach_is_rejected() {
    let with = |from: &str, to: &str| Cluster::parse(&SOUND.replace(from, to), "x").unwrap().hazards;
    let [hazard] = &*with("10.77.1.2", "127.0.0.1") else { panic!("one hazard") };
    assert_eq!(hazard.error().message(), "the other hosts cannot reach host `b` at 127.0.0.1:7411");
    assert!(hazard.blocks_nothing() && hazard.error().line_column() == Some((33, 10)));
    // All hosts on one machine, for a trial.
    assert_eq!(with("\"10.77.1.", "\"127.0.0."), []);
}
