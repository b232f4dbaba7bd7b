//! The verdicts that follow from samples of each kind of probe.

use std::collections::BTreeMap;

use super::*;
use crate::sample::{CapacitySample, ProbeFinding, ProbeSample, ProbeVerdict};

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

fn grade(kind: &str, sample: &ProbeSample) -> (ProbeVerdict, String) {
    let ProbeFinding { verdict: grade, reason: why } = probes()[kind].grade(sample);
    (grade, why)
}

#[test]
fn only_a_command_says_by_3_that_it_does_not_know() {
    let exit = |code| ProbeSample::Exit { code: Some(code), took_us: 5, first_line: String::new() };
    for (kind, sample, lacking) in [
        ("command", exit(3), true),
        ("command", exit(2), false),
        ("libvirt", exit(3), false),
        ("libvirt", ProbeSample::NotMeasurable("no virsh".to_owned()), true),
        ("tcp", ProbeSample::Refused("refused".to_owned()), false),
    ] {
        assert_eq!(probes()[kind].is_unavailable(&sample), lacking, "{kind}: {sample:?}");
    }
}

#[test]
fn each_kind_has_a_sample_that_is_healthy_and_one_that_is_not() {
    use ProbeVerdict::{Degraded, Failed, Healthy, Unknown};
    let exit = |code, said: &str| ProbeSample::Exit { code, took_us: 5, first_line: said.to_owned() };
    let unit = |state: &str| ProbeSample::UnitState { state: state.to_owned() };
    let http = |status| ProbeSample::Http { status, took_us: 7 };
    let clock = |synchronised, error_us| ProbeSample::Clock { synchronised, max_error_us: error_us };
    let table: [(&str, ProbeSample, ProbeVerdict, &str); 31] = [
        ("process", ProbeSample::ProcessCount(2), Healthy, ""),
        ("process", ProbeSample::ProcessCount(0), Failed, "the process is not running"),
        ("unit", unit("active"), Healthy, ""),
        ("unit", unit("activating"), Degraded, "the systemd unit is activating"),
        ("unit", unit("failed"), Failed, "the systemd unit is failed"),
        ("unit", unit("elsewhere"), Unknown, "the systemd unit has the unknown state `elsewhere`"),
        ("tcp", ProbeSample::Answered { took_us: 100_000 }, Healthy, ""),
        (
            "tcp",
            ProbeSample::Answered { took_us: 100_001 },
            Degraded,
            "the check took 100 ms, more than 100 ms",
        ),
        ("tcp", ProbeSample::Refused("refused".to_owned()), Failed, "refused"),
        ("postgres", exit(Some(0), ""), Healthy, ""),
        ("postgres", ProbeSample::Refused("the disk is full".to_owned()), Failed, "the disk is full"),
        ("http", http(204), Healthy, ""),
        ("http", http(503), Failed, "the server answers with HTTP status 503"),
        ("command", exit(Some(0), "fine"), Healthy, ""),
        ("command", exit(Some(1), ""), Degraded, "the program ended with exit status 1"),
        ("command", exit(Some(2), "lost"), Failed, "lost"),
        ("command", exit(Some(3), ""), Unknown, "the program ended with exit status 3"),
        ("command", exit(None, ""), Failed, "a signal killed the program"),
        ("storage", ProbeSample::FileWritten { took_us: 9 }, Healthy, ""),
        (
            "storage",
            ProbeSample::FileWritten { took_us: 900_000 },
            Degraded,
            "the check took 900 ms, more than 100 ms",
        ),
        (
            "storage",
            ProbeSample::Hung { duration_ms: 30_000 },
            Failed,
            "the check has not finished after 30000 ms",
        ),
        ("gateway", ProbeSample::Answered { took_us: 9 }, Healthy, ""),
        ("gateway", ProbeSample::NotMeasurable("no ping".to_owned()), Unknown, "no ping"),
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
        ProbeSample::Capacity(CapacitySample {
            memory_permille: Some(memory),
            disk_permille: [("/".to_owned(), disk)].into(),
            pressure_permille: [("io".to_owned(), 700)].into(),
            temperature_millicelsius: [("cpu".to_owned(), (45_000, Some(90_000)))].into(),
            ..CapacitySample::default()
        })
    };
    let waited = "tasks waited for io 70.0 % of the time";
    assert_eq!(grade("capacity", &full(100, 100)), (ProbeVerdict::Degraded, waited.to_owned()));
    let both = format!("99.9 % of / is in use, 95.1 % of memory is in use, {waited}");
    assert_eq!(grade("capacity", &full(999, 951)), (ProbeVerdict::Failed, both));
    let hot = CapacitySample {
        temperature_millicelsius: [("cpu".to_owned(), (95_000, Some(90_000)))].into(),
        ..CapacitySample::default()
    };
    let why = "cpu is at 95 °C, which is critical according to the manufacturer".to_owned();
    assert_eq!(grade("capacity", &ProbeSample::Capacity(hot)), (ProbeVerdict::Failed, why));
    for (now, critical) in [(127_000, 90_000), (255_000, 90_000), (40_000, 0)] {
        let broken = CapacitySample {
            temperature_millicelsius: [("cpu".to_owned(), (now, Some(critical)))].into(),
            ..CapacitySample::default()
        };
        assert_eq!(grade("capacity", &ProbeSample::Capacity(broken)).0, ProbeVerdict::Healthy, "{now}");
    }
    assert_eq!(grade("capacity", &ProbeSample::Capacity(CapacitySample::default())).0, ProbeVerdict::Healthy);
}
