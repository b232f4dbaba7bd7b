//! Tests of how each kind of probe grades its samples as healthy, degraded, failed or unknown.

use std::collections::BTreeMap;

use super::*;
use crate::sample::{CapacitySample, ProbeFinding, ProbeSample, ProbeVerdict};

/// Returns the test probes and the default probes, keyed by their kind.
fn probes() -> BTreeMap<String, Probe> {
    let kind_settings = [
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
    let probe =
        |(index, kind)| format!("[[probe]]\nname = \"p{index}\"\nslow = \"100ms\"\nkind = \"{kind}\n");
    let text: String = kind_settings.iter().enumerate().map(probe).collect();
    let cluster =
        Cluster::parse(&format!("{VALID_CONFIG}{text}"), "t").unwrap_or_else(|error| panic!("{error}"));
    cluster.probes.into_iter().map(|probe| (probe.kind.name().to_owned(), probe)).collect()
}

fn grade(kind: &str, sample: &ProbeSample) -> (ProbeVerdict, String) {
    let ProbeFinding { verdict, reason } = probes()[kind].grade(sample);
    (verdict, reason)
}

#[test]
fn exit_status_3_means_unavailable_only_for_command_probes() {
    let exit = |code| ProbeSample::Exit { code: Some(code), took_us: 5, first_line: String::new() };
    for (kind, sample, is_unavailable) in [
        ("command", exit(3), true),
        ("command", exit(2), false),
        ("libvirt", exit(3), false),
        ("libvirt", ProbeSample::NotMeasurable("no virsh".to_owned()), true),
        ("tcp", ProbeSample::Refused("refused".to_owned()), false),
    ] {
        assert_eq!(probes()[kind].is_unavailable(&sample), is_unavailable, "{kind}: {sample:?}");
    }
}

#[test]
fn samples_of_each_kind_are_graded() {
    use ProbeVerdict::{Degraded, Failed, Healthy, Unknown};
    let exit = |code, output: &str| ProbeSample::Exit { code, took_us: 5, first_line: output.to_owned() };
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
        // An error of 500 ms, plus the 500 µs per second that the kernel adds during the longest poll
        // interval of systemd-timesyncd (2048 s), is still healthy.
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
            "no time service is synchronising this host's clock: install or repair chrony or systemd-timesyncd",
        ),
    ];
    for (kind, sample, verdict, reason) in table {
        assert_eq!(grade(kind, &sample), (verdict, reason.to_owned()), "{kind}: {sample:?}");
    }
}

#[test]
fn capacity_probe_reports_every_exceeded_limit() {
    let usage = |disk, memory| {
        ProbeSample::Capacity(CapacitySample {
            memory_permille: Some(memory),
            disk_permille: [("/".to_owned(), disk)].into(),
            pressure_permille: [("io".to_owned(), 700)].into(),
            temperature_millicelsius: [("cpu".to_owned(), (45_000, Some(90_000)))].into(),
            ..CapacitySample::default()
        })
    };
    let waited = "tasks waited for io 70.0 % of the time";
    assert_eq!(grade("capacity", &usage(100, 100)), (ProbeVerdict::Degraded, waited.to_owned()));
    let all_reasons = format!("99.9 % of / is in use, 95.1 % of memory is in use, {waited}");
    assert_eq!(grade("capacity", &usage(999, 951)), (ProbeVerdict::Failed, all_reasons));
    let hot = CapacitySample {
        temperature_millicelsius: [("cpu".to_owned(), (95_000, Some(90_000)))].into(),
        ..CapacitySample::default()
    };
    let reason = "cpu is at 95 °C, which is critical according to the manufacturer".to_owned();
    assert_eq!(grade("capacity", &ProbeSample::Capacity(hot)), (ProbeVerdict::Failed, reason));
    for (temperature, critical) in [(127_000, 90_000), (255_000, 90_000), (40_000, 0)] {
        let broken = CapacitySample {
            temperature_millicelsius: [("cpu".to_owned(), (temperature, Some(critical)))].into(),
            ..CapacitySample::default()
        };
        assert_eq!(
            grade("capacity", &ProbeSample::Capacity(broken)).0,
            ProbeVerdict::Healthy,
            "{temperature}"
        );
    }
    assert_eq!(grade("capacity", &ProbeSample::Capacity(CapacitySample::default())).0, ProbeVerdict::Healthy);
}
