//! Compares encoded messages with the files in `golden/`, to keep the wire format stable.
//!
//! Hosts with different releases must understand each other during an upgrade. So never edit a golden file.
//! A change of the format needs a new wire version and a new file.

use palisade_proto::message::{
    AdminOrders, DesiredWorkloads, HealthClass, HeartbeatEcho, HostMaintenance, MemberPresence,
    NeighbourInfo, PendingPowerOffs, Placement, StorageLossNotice, UnmanagedWorkload, VoteGrant,
    WorkloadDoubts,
};
use palisade_proto::replication::{
    NoticeAge, ReplicaMigration, ReplicaNotice, ReplicaState, SuccessorSet, SyncSet,
};
use palisade_proto::wire::{
    MAX_DATAGRAM, decode_answer, decode_heartbeat, decode_request, encode_answer, encode_heartbeat,
    encode_request,
};
use palisade_proto::{
    ClockDrift, ColdStartId, Duration, Heartbeat, HostId, Incarnation, IncarnationSet, WitnessAnswer,
    WitnessRequest, WitnessRequestKind, WitnessVerdict, WorkloadId,
};

use crate::common::{full_heartbeat, incarnation, minimal_heartbeat};

/// Parses a golden file, which consists of hexadecimal digits, white space and `#` comments.
fn parse_golden(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text
        .lines()
        .flat_map(|line| line.split('#').next().unwrap().chars().filter(|digit| !digit.is_whitespace()))
        .map(|digit| u8::try_from(digit.to_digit(16).unwrap()).unwrap())
        .collect();
    digits.as_chunks().0.iter().map(|[high, low]| high << 4 | low).collect()
}

fn to_hex(bytes: &[u8]) -> String {
    let lines =
        bytes.chunks(32).map(|line| line.iter().map(|byte| format!("{byte:02x}")).collect::<String>());
    lines.collect::<Vec<_>>().join("\n")
}

/// Asserts that `written` equals the bytes in the golden file `text`, and returns those bytes.
#[track_caller]
fn assert_matches_golden(written: &[u8], text: &str) -> Vec<u8> {
    let golden = parse_golden(text);
    assert!(written == golden, "written:\n{}\ngolden:\n{}", to_hex(written), to_hex(&golden));
    golden
}

/// Returns the version 1 heartbeat of host A in a cluster of three, in which host C has been fenced.
fn member_heartbeat() -> Heartbeat {
    let host_a = incarnation(0, 0xa1);
    let host_b = incarnation(1, 0xb1);
    let host_c = incarnation(2, 0xc1);
    let set_of = |members: &[Incarnation]| members.iter().copied().collect::<IncarnationSet>();
    Heartbeat {
        presence: MemberPresence::Admitted,
        in_silent_period: false,
        quorate: true,
        lineage: Some(ColdStartId { decider: host_a, epoch: 8_000_000 }),
        electorate: set_of(&[host_a, host_b, host_c]),
        dead: set_of(&[host_c, incarnation(1, 0xb0)]),
        fenced: set_of(&[host_c]),
        isolated: set_of(&[host_b]),
        view: set_of(&[host_a, host_b]),
        recently_heard: set_of(&[host_a, host_b]),
        echoes: [
            HeartbeatEcho { sender: host_a, seq: 90_000_000 },
            HeartbeatEcho { sender: host_b, seq: 70_000_000 },
        ]
        .into_iter()
        .collect(),
        grants: [
            VoteGrant { grantee: host_a, seq: 90_000_000 },
            VoteGrant { grantee: host_b, seq: 69_999_990 },
        ]
        .into_iter()
        .collect(),
        cold_start_lock: Some(ColdStartId { decider: host_b, epoch: 5 }),
        busy_workloads: [1, 9].map(WorkloadId).into_iter().collect(),
        refused_workloads: [16].map(WorkloadId).into_iter().collect(),
        awaited_claim_echoes: set_of(&[host_b]),
        placements: [Placement { workload: WorkloadId(7), target: host_b }].into_iter().collect(),
        desired_workloads: DesiredWorkloads {
            version: 300,
            stopped: [0].map(WorkloadId).into_iter().collect(),
        },
        health: HealthClass::Degraded,
        guest_memory_units: 250,
        watchdog_bound: Duration::ms(32_300),
        ..minimal_heartbeat(host_a, 90_000_001)
    }
}

/// Checks both the encoding and the decoding of `heartbeat` against the golden file `text`.
#[track_caller]
fn check_heartbeat(heartbeat: &Heartbeat, text: &str) {
    let mut out = [0; MAX_DATAGRAM];
    let len = encode_heartbeat(heartbeat, &mut out).unwrap();
    let golden = assert_matches_golden(&out[..len], text);
    assert_eq!(decode_heartbeat(heartbeat.from, heartbeat.seq, &golden).as_ref(), Ok(heartbeat));
}

#[test]
fn heartbeats_of_version_1_match_their_golden_files() {
    check_heartbeat(&member_heartbeat(), include_str!("golden/heartbeat.hex"));
    let leave_heartbeat =
        Heartbeat { presence: MemberPresence::Left, ..minimal_heartbeat(incarnation(5, 0x50), 77) };
    check_heartbeat(&leave_heartbeat, include_str!("golden/heartbeat-left.hex"));
    check_heartbeat(&full_heartbeat(32, 32), include_str!("golden/heartbeat-full.hex"));
}

/// Each step adds the fields of the next wire version to the same heartbeat.
#[test]
fn heartbeats_of_versions_2_to_14_match_their_golden_files() {
    let mut heartbeat = member_heartbeat();
    heartbeat.firewall_blocks = [incarnation(1, 0xb1), incarnation(2, 0xc1)].into_iter().collect();
    heartbeat.verified_firewall_blocks = [incarnation(1, 0xb1)].into_iter().collect();
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-walls.hex"));

    heartbeat.failed_probes = [0x0102_0304, 0xdead_beef].into_iter().collect();
    heartbeat.admin_orders = AdminOrders {
        version: 300,
        drained_hosts_mask: 2,
        disarmed_for: Duration::secs(3600),
        ..AdminOrders::default()
    };
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-ails.hex"));

    let maintenance = [(0, 0), (3, 14_400)].map(|(host, remaining_secs)| HostMaintenance {
        host: HostId::new(host).unwrap(),
        remaining: Duration::secs(remaining_secs),
    });
    heartbeat.admin_orders.maintenance = maintenance.into_iter().collect();
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-maintenance.hex"));

    heartbeat.known_workloads = [0, 7].map(WorkloadId).into_iter().collect();
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-knows.hex"));

    heartbeat.fenced_secs_ago = heartbeat.fenced.iter().map(|_| 431).collect();
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-fenced-ago.hex"));

    let ethernet_mac = [2, 0x77, 0, 0, 1, 1].into_iter().collect();
    let infiniband_mac = [0x80; 20].into_iter().collect();
    heartbeat.neighbour_info = NeighbourInfo {
        macs: [ethernet_mac, infiniband_mac].into_iter().collect(),
        conflicting_addresses: [9].map(WorkloadId).into_iter().collect(),
    };
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-neighbour.hex"));

    heartbeat.replica_notices = [replica_notice()].into_iter().collect();
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-copies.hex"));

    heartbeat.replica_notices[0].sync_set.successors = SuccessorSet(0b1000_0011);
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-successors.hex"));

    heartbeat.replica_notices[0].migration = ReplicaMigration::InvitesTarget;
    heartbeat.notice_ages = [(2, 255), (9, 0)]
        .map(|(id, age)| NoticeAge { workload: WorkloadId(id), unchanged_heartbeats: age })
        .into_iter()
        .collect();
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-guests.hex"));

    heartbeat.pending_power_offs = PendingPowerOffs::from_orders(0b10, 1 << 31);
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-offs.hex"));

    // The golden files of versions 13 and 14 have no unmanaged workloads, so add them only to a clone.
    let mut with_unmanaged = heartbeat.clone();
    let unmanaged = UnmanagedWorkload { workload: WorkloadId(9), remaining_secs: 7200 };
    with_unmanaged.admin_orders.unmanaged = [unmanaged].into_iter().collect();
    with_unmanaged.admin_orders.is_disarm_acknowledged = true;
    check_heartbeat(&with_unmanaged, include_str!("golden/heartbeat-unmanaged.hex"));

    heartbeat.pending_power_offs.power_on_owed_mask = 0b100;
    heartbeat.pending_power_offs.confirmed_off_mask = 0b1000;
    heartbeat.pending_power_offs.no_exclusion_for_ms = 61_000;
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-owed.hex"));

    heartbeat.replica_notices[0].is_disk_unread = true;
    heartbeat.replica_notices[0].standby_timeout = Some(Duration::secs(30));
    check_heartbeat(&heartbeat, include_str!("golden/heartbeat-standby.hex"));
}

fn replica_notice() -> ReplicaNotice {
    ReplicaNotice {
        workload: WorkloadId(9),
        sync_set: SyncSet {
            generations: [0x0102_0304_0506_0708].into_iter().collect(),
            term: 300,
            version: 2,
            written_by: Some(incarnation(0, 0xa1)),
            complete_replicas: [incarnation(0, 0xa1), incarnation(1, 0xb1)].into_iter().collect(),
            successors: SuccessorSet::default(),
        },
        state: ReplicaState::Usable,
        max_lag: Some(Duration(90_000)),
        is_in_force: true,
        migration: ReplicaMigration::None,
        is_disk_unread: false,
        standby_timeout: None,
    }
}

#[test]
fn a_heartbeat_of_version_15_matches_its_golden_file() {
    let storage_loss = StorageLossNotice {
        has_stranded_guests: true,
        requests_fence: true,
        consent_mask: 0b10,
        reboot_order_mask: 0b100,
    };
    check_heartbeat(
        &Heartbeat { storage_loss, ..member_heartbeat() },
        include_str!("golden/heartbeat-storage-loss.hex"),
    );
}

#[test]
fn heartbeats_of_versions_16_and_17_match_their_golden_files() {
    let doubts = WorkloadDoubts {
        all: [WorkloadId(0), WorkloadId(65)].into_iter().collect(),
        silent_network: [WorkloadId(65)].into_iter().collect(),
    };
    check_heartbeat(&Heartbeat { doubts, ..member_heartbeat() }, include_str!("golden/heartbeat-doubts.hex"));
    check_heartbeat(
        &Heartbeat { doubts, restore_notes_version: 300, ..member_heartbeat() },
        include_str!("golden/heartbeat-restore-notes.hex"),
    );
}

#[test]
fn doubts_are_left_out_of_a_heartbeat_that_has_no_room_for_them() {
    let doubts = WorkloadDoubts { all: [WorkloadId(0)].into_iter().collect(), ..WorkloadDoubts::default() };
    let without_doubts = parse_golden(include_str!("golden/heartbeat.hex"));
    let mut out = vec![0; without_doubts.len() + 1];
    let len = encode_heartbeat(&Heartbeat { doubts, ..member_heartbeat() }, &mut out).unwrap();
    assert_eq!(out[..len], without_doubts);

    // There is room for either prefix, and the doubts give way.
    let heartbeat = Heartbeat { restore_notes_version: u64::MAX, ..member_heartbeat() };
    let mut out = vec![0; without_doubts.len() + 11];
    let len = encode_heartbeat(&Heartbeat { doubts, ..heartbeat.clone() }, &mut out).unwrap();
    assert_eq!(decode_heartbeat(heartbeat.from, heartbeat.seq, &out[..len]), Ok(heartbeat));
}

#[test]
fn witness_requests_match_their_golden_files() {
    let host_a = incarnation(0, 0xa1);
    let host_b = incarnation(1, 0xb1);
    let request = |kind, view: &[Incarnation]| WitnessRequest {
        from: host_a,
        seq: 90_000_002,
        kind,
        view: view.iter().copied().collect(),
        lease: Duration::ms(1000),
        drift: ClockDrift { ppm: 10_000 },
    };
    for (request, text) in [
        (
            request(WitnessRequestKind::QuorumVote { is_incumbent: false }, &[host_a, host_b]),
            include_str!("golden/ask.hex"),
        ),
        (
            request(WitnessRequestKind::QuorumVote { is_incumbent: true }, &[host_a]),
            include_str!("golden/ask-incumbent.hex"),
        ),
        (
            request(WitnessRequestKind::ColdStartConsent, &[host_a, host_b]),
            include_str!("golden/ask-cold.hex"),
        ),
        (request(WitnessRequestKind::Beacon, &[]), include_str!("golden/ask-beacon.hex")),
        (request(WitnessRequestKind::VoteHistoryQuery, &[]), include_str!("golden/ask-votes.hex")),
    ] {
        let mut out = [0; MAX_DATAGRAM];
        let len = encode_request(&request, &mut out).unwrap();
        let golden = assert_matches_golden(&out[..len], text);
        assert_eq!(decode_request(request.from, request.seq, &golden), Ok(request));
    }
}

#[test]
fn witness_answers_match_their_golden_files() {
    let verdicts = [
        WitnessVerdict::Granted,
        WitnessVerdict::BeaconNoted,
        WitnessVerdict::SilentPeriod,
        WitnessVerdict::IncumbentsOnly,
        WitnessVerdict::ConflictingView,
        WitnessVerdict::ElectorateMayBeAlive,
        WitnessVerdict::TimingMismatch,
        WitnessVerdict::CapacityExceeded,
    ];
    assert_matches_golden(&encode_answers(&verdicts), include_str!("golden/answers.hex"));
    assert_matches_golden(
        &encode_answers(&[WitnessVerdict::NotExcludedForMs(61_000)]),
        include_str!("golden/answer-voted.hex"),
    );
}

/// Returns the concatenated encodings of one answer for each verdict, and checks that each decodes again.
fn encode_answers(verdicts: &[WitnessVerdict]) -> Vec<u8> {
    let mut written = Vec::new();
    for &verdict in verdicts {
        let answer = WitnessAnswer {
            witness_start_id: [0x77; 8],
            seq: 3,
            requester: incarnation(0, 0xa1),
            request_seq: 90_000_002,
            verdict,
        };
        let mut out = [0; MAX_DATAGRAM];
        let len = encode_answer(&answer, &mut out).unwrap();
        assert_eq!(decode_answer(answer.witness_start_id, answer.seq, &out[..len]), Ok(answer));
        written.extend_from_slice(&out[..len]);
    }
    written
}

#[cfg(feature = "seal")]
#[test]
fn sealed_datagrams_match_their_golden_files() {
    use palisade_proto::IncarnationId;
    use palisade_proto::seal::{Keyring, MessageKind, MessageSender, Opener, RootKey, Sealer};

    let root_key =
        RootKey::parse(b"000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n").unwrap();
    let keyring = || Keyring::new("edge-a", [(5, root_key.clone())]).unwrap();
    let host = MessageSender::Host(HostId::new(3).unwrap());
    for (kind, sender, text) in [
        (MessageKind::Heartbeat, host, include_str!("golden/sealed-heartbeat.hex")),
        (MessageKind::WitnessRequest, host, include_str!("golden/sealed-ask.hex")),
        (MessageKind::WitnessAnswer, MessageSender::Witness, include_str!("golden/sealed-answer.hex")),
    ] {
        let incarnation_id = IncarnationId(*b"lifename");
        let mut out = [0; MAX_DATAGRAM];
        let mut sealer = Sealer::new(&keyring(), kind, sender, incarnation_id).unwrap();
        let len = sealer.seal(0x0102_0304_0506, b"\x01the message", &mut out).unwrap();
        let golden = assert_matches_golden(&out[..len], text);
        let opened = Opener::<1>::new(keyring(), kind).open(&golden, &mut out).unwrap().message.to_vec();
        assert_eq!(opened, b"\x01the message");
    }
}

/// An exchange is an encrypted request from one host to another, with its handshake and its answer. The file
/// has the bytes of both directions in the order in which they are sent.
#[cfg(feature = "seal")]
#[test]
fn an_exchange_between_hosts_matches_its_golden_file() {
    use palisade_proto::seal::{ExchangeHello, HELLO_LEN, Keyring, OneTimeKey, RootKey};
    use palisade_proto::wire::TAG_LEN;

    let host = |id| HostId::new(id).unwrap();
    let keyring = Keyring::new("edge-a", [(3, RootKey::new([7; 32]))]).unwrap();
    let hello = ExchangeHello::new(&keyring, host(0), host(2), [0x11; 32]).unwrap();
    let server_random = [0x22; 32];
    let keys = hello.derive_keys(&keyring, &server_random).unwrap();
    let seal = |key: OneTimeKey, text: &[u8]| {
        let mut message = text.to_vec();
        let tag = key.seal(&mut message).unwrap();
        [message, tag.to_vec()].concat()
    };
    let with_length_prefix =
        |sealed: Vec<u8>| [&u32::try_from(sealed.len()).unwrap().to_le_bytes(), &sealed[..]].concat();
    let request = b"{\"path\":\"/v1/arm\",\"uid\":0,\"pid\":7}\n{\"reason\":\"done\"}";
    let answer = b"\xca\x00{\"outcome\":\"accepted\",\"message\":\"armed\"}\n";
    let written = [
        hello.to_bytes().to_vec(),
        server_random.to_vec(),
        seal(keys.greeting, b""),
        with_length_prefix(seal(keys.request, request)),
        with_length_prefix(seal(keys.answer, answer)),
    ]
    .concat();
    let golden = assert_matches_golden(&written, include_str!("golden/exchange.hex"));

    let hello = ExchangeHello::parse(golden[..HELLO_LEN].try_into().unwrap()).unwrap();
    assert_eq!((hello.from, hello.to), (host(0), host(2)));

    // The request must not open with a key of the other direction, another exchange or another cluster.
    let request_offset = HELLO_LEN + server_random.len() + TAG_LEN + size_of::<u32>();
    let sealed = &golden[request_offset..][..request.len() + TAG_LEN];
    let open_request = |key: OneTimeKey| key.open(&mut sealed.to_vec()).map(|text| text.to_vec()).ok();
    let other_cluster = Keyring::new("edge-b", [(3, RootKey::new([7; 32]))]).unwrap();
    assert_eq!(
        open_request(hello.derive_keys(&keyring, &server_random).unwrap().request).as_deref(),
        Some(&request[..])
    );
    assert_eq!(open_request(hello.derive_keys(&keyring, &server_random).unwrap().answer), None);
    assert_eq!(open_request(hello.derive_keys(&keyring, &[0x23; 32]).unwrap().request), None);
    assert_eq!(open_request(hello.derive_keys(&other_cluster, &server_random).unwrap().request), None);
}
