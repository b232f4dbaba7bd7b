//! The verdicts that follow from samples of each kind of probe.

use std::collections::BTreeMap;

use super::*;
use crate::sample::{Capacity, Finding, Sample, Verdict};

/// A probe of each kind, by its name.
fn probes() -> BTreeMap<String, Probe> {
    let written = [
        "process\"\nprocess = \"x\"",
        "unit\"\nunit = \"x.service\"",
        "tcp\"\naddress = \"127.0.0.1:3\"",
        "http\"\nurl = \"http://127.0.0.1:3/ready\"",
        "command\"\ncommand = [\"/bin/true\"]",
        "storage\"\nstorage = \"images\"",
        "gateway\"\naddress = \"127.0.0.1\"",
        "libvirt\"\nuri = \"qemu:///system\"",
        "postgres\"\nconnection = \"host=127.0.0.1\"",
    ];
    let probe = |(at, kind)| format!("[[probe]]\nname = \"p{at}\"\nslow = \"100ms\"\nkind = \"{kind}\n");
    let text: String = written.iter().enumerate().map(probe).collect();
    let cluster = Cluster::parse(&format!("{SOUND}{text}"), "t").unwrap_or_else(|error| panic!("{error}"));
    cluster.probes.into_iter().map(|probe| (probe.kind.name().to_owned(), probe)).collect()
}

fn grade(kind: &str, sample: &Sample) -> (Verdict, String) {
    let Finding { grade, why } = probes()[kind].judge(sample);
    (grade, why)
}

#[test]
fn only_a_command_says_by_3_that_it_does_not_know() {
    let exit = |code| Sample::Exit { code: Some(code), took_us: 5, said: String::new() };
    for (kind, sample, lacking) in [
        ("command", exit(3), true),
        ("command", exit(2), false),
        ("libvirt", exit(3), false),
        ("libvirt", Sample::Untaken("no virsh".to_owned()), true),
        ("tcp", Sample::Refused("refused".to_owned()), false),
    ] {
        assert_eq!(probes()[kind].has_no_means(&sample), lacking, "{kind}: {sample:?}");
    }
}

#[test]
fn each_kind_has_a_sample_that_is_healthy_and_one_that_is_not() {
    use Verdict::{Degraded, Failed, Healthy, Unknown};
    let exit = |code, said: &str| Sample::Exit { code, took_us: 5, said: said.to_owned() };
    let unit = |state: &str| Sample::Unit { state: state.to_owned() };
    let http = |status| Sample::Http { status, took_us: 7 };
    let clock = |synchronised, error_us| Sample::Clock { synchronised, error_us };
    let table: [(&str, Sample, Verdict, &str); 31] = [
        ("process", Sample::Processes(2), Healthy, ""),
        ("process", Sample::Processes(0), Failed, "the process is not running"),
        ("unit", unit("active"), Healthy, ""),
        ("unit", unit("activating"), Degraded, "the systemd unit is activating"),
        ("unit", unit("failed"), Failed, "the systemd unit is failed"),
        ("unit", unit("elsewhere"), Unknown, "the systemd unit has the unknown state `elsewhere`"),
        ("tcp", Sample::Answered { took_us: 100_000 }, Healthy, ""),
        ("tcp", Sample::Answered { took_us: 100_001 }, Degraded, "the check took 100 ms, more than 100 ms"),
        ("tcp", Sample::Refused("refused".to_owned()), Failed, "refused"),
        ("postgres", exit(Some(0), ""), Healthy, ""),
        ("postgres", Sample::Refused("the disk is full".to_owned()), Failed, "the disk is full"),
        ("http", http(204), Healthy, ""),
        ("http", http(503), Failed, "the server answers with HTTP status 503"),
        ("command", exit(Some(0), "fine"), Healthy, ""),
        ("command", exit(Some(1), ""), Degraded, "the program ended with exit status 1"),
        ("command", exit(Some(2), "lost"), Failed, "lost"),
        ("command", exit(Some(3), ""), Unknown, "the program ended with exit status 3"),
        ("command", exit(None, ""), Failed, "a signal killed the program"),
        ("storage", Sample::Written { took_us: 9 }, Healthy, ""),
        (
            "storage",
            Sample::Written { took_us: 900_000 },
            Degraded,
            "the check took 900 ms, more than 100 ms",
        ),
        ("storage", Sample::Hung { for_ms: 30_000 }, Failed, "the check has not finished after 30000 ms"),
        ("gateway", Sample::Answered { took_us: 9 }, Healthy, ""),
        ("gateway", Sample::Untaken("no ping".to_owned()), Unknown, "no ping"),
        ("libvirt", exit(Some(0), ""), Healthy, ""),
        ("libvirt", exit(Some(1), "gone"), Failed, "the hypervisor does not answer: gone"),
        ("clock", clock(true, 20), Healthy, ""),
        // systemd-timesyncd has found an error of 500 ms, and asks again only now, 2048 s later.
        ("clock", clock(true, 500_000 + 2048 * 500), Healthy, ""),
        (
            "clock",
            clock(true, 501_000 + 2048 * 500),
            Degraded,
            "this host's clock may be off by 1525 ms, more than 500 ms",
        ),
        (
            "clock",
            clock(true, 3_600_000_000),
            Degraded,
            "this host's clock may be off by 3600000 ms, more than 500 ms",
        ),
        ("process", clock(true, 20), Unknown, "the agent got the result of another kind of probe"),
        (
            "clock",
            clock(false, 0),
            Degraded,
            "no time service synchronises this host's clock: install or repair chrony or systemd-timesyncd",
        ),
    ];
    for (kind, sample, verdict, why) in table {
        assert_eq!(grade(kind, &sample), (verdict, why.to_owned()), "{kind}: {sample:?}");
    }
}

#[test]
fn what_is_short_is_told_together() {
    let full = |disk, memory| {
        Sample::Capacity(Capacity {
            memory_permille: Some(memory),
            disk_permille: [("/".to_owned(), disk)].into(),
            pressure_permille: [("io".to_owned(), 700)].into(),
            temperature_millicelsius: [("cpu".to_owned(), (45_000, Some(90_000)))].into(),
            ..Capacity::default()
        })
    };
    let waited = "tasks waited for io 70.0 % of the time";
    assert_eq!(grade("capacity", &full(100, 100)), (Verdict::Degraded, waited.to_owned()));
    let both = format!("99.9 % of / is in use, 95.1 % of memory is in use, {waited}");
    assert_eq!(grade("capacity", &full(999, 951)), (Verdict::Failed, both));
    let hot = Capacity {
        temperature_millicelsius: [("cpu".to_owned(), (95_000, Some(90_000)))].into(),
        ..Capacity::default()
    };
    let why = "cpu is at 95 °C, which is critical according to the manufacturer".to_owned();
    assert_eq!(grade("capacity", &Sample::Capacity(hot)), (Verdict::Failed, why));
    assert_eq!(grade("capacity", &Sample::Capacity(Capacity::default())).0, Verdict::Healthy);
}
