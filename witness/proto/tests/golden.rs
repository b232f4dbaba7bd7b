//! Golden bytes of each wire version, one file a message. They are never edited: other bytes are another version.

use palisade_proto::message::{
    AdminOrders, DesiredWorkloads, HealthClass, HeartbeatEcho, HostMaintenance, MemberPresence,
    NeighbourInfo, PendingPowerOffs, Placement, VoteGrant,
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

use crate::common::{bare, full, name};

/// The bytes of a golden file: hexadecimal digits, white space between them, `#` starts a comment.
fn golden(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text
        .lines()
        .flat_map(|line| line.split('#').next().unwrap().chars().filter(|digit| !digit.is_whitespace()))
        .map(|digit| u8::try_from(digit.to_digit(16).unwrap()).unwrap())
        .collect();
    digits.chunks_exact(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}

fn hex(bytes: &[u8]) -> String {
    let lines =
        bytes.chunks(32).map(|line| line.iter().map(|byte| format!("{byte:02x}")).collect::<String>());
    lines.collect::<Vec<_>>().join("\n")
}

#[track_caller]
fn same(written: &[u8], text: &str) -> Vec<u8> {
    let golden = golden(text);
    assert!(written == golden, "written:\n{}\ngolden:\n{}", hex(written), hex(&golden));
    golden
}

/// A member of three that grants, echoes, places and knows of a death.
fn heartbeat() -> Heartbeat {
    let (a, b, c) = (name(0, 0xa1), name(1, 0xb1), name(2, 0xc1));
    let names = |list: &[Incarnation]| list.iter().copied().collect::<IncarnationSet>();
    Heartbeat {
        presence: MemberPresence::Admitted,
        in_silent_period: false,
        quorate: true,
        lineage: Some(ColdStartId { decider: a, epoch: 8_000_000 }),
        electorate: names(&[a, b, c]),
        dead: names(&[c, name(1, 0xb0)]),
        fenced: names(&[c]),
        isolated: names(&[b]),
        view: names(&[a, b]),
        recently_heard: names(&[a, b]),
        echoes: [HeartbeatEcho { sender: a, seq: 90_000_000 }, HeartbeatEcho { sender: b, seq: 70_000_000 }]
            .into_iter()
            .collect(),
        grants: [VoteGrant { grantee: a, seq: 90_000_000 }, VoteGrant { grantee: b, seq: 69_999_990 }]
            .into_iter()
            .collect(),
        cold_start_lock: Some(ColdStartId { decider: b, epoch: 5 }),
        busy_workloads: [1, 9].map(WorkloadId).into_iter().collect(),
        refused_workloads: [16].map(WorkloadId).into_iter().collect(),
        awaited_claim_echoes: names(&[b]),
        placements: [Placement { workload: WorkloadId(7), target: b }].into_iter().collect(),
        desired_workloads: DesiredWorkloads {
            version: 300,
            stopped: [0].map(WorkloadId).into_iter().collect(),
        },
        health: HealthClass::Degraded,
        guest_memory_units: 250,
        watchdog_bound: Duration::ms(32_300),
        ..bare(a, 90_000_001)
    }
}

#[test]
fn heartbeats() {
    let (left, full) =
        (Heartbeat { presence: MemberPresence::Left, ..bare(name(5, 0x50), 77) }, full(32, 32));
    let walls = [name(1, 0xb1), name(2, 0xc1)].into_iter().collect();
    let walls = Heartbeat {
        firewall_blocks: walls,
        verified_firewall_blocks: [name(1, 0xb1)].into_iter().collect(),
        ..heartbeat()
    };
    let admin_orders = AdminOrders {
        version: 300,
        drained_hosts_mask: 2,
        disarmed_for: Duration::secs(3600),
        ..AdminOrders::default()
    };
    let failed_probes = [0x0102_0304, 0xdead_beef].into_iter().collect();
    let failed_probes = Heartbeat { failed_probes, admin_orders, ..walls.clone() };
    let maintained = [(0, 0), (3, 14_400)].map(|(id, left)| HostMaintenance {
        host: HostId::new(id).unwrap(),
        remaining: Duration::secs(left),
    });
    let admin_orders =
        AdminOrders { maintenance: maintained.into_iter().collect(), ..failed_probes.admin_orders.clone() };
    let maintenance = Heartbeat { admin_orders, ..failed_probes.clone() };
    let knows = [0, 7].map(WorkloadId).into_iter().collect();
    let knows = Heartbeat { known_workloads: knows, ..maintenance.clone() };
    let fenced_ago = knows.fenced.iter().map(|_| 431).collect();
    let fenced_ago = Heartbeat { fenced_secs_ago: fenced_ago, ..knows.clone() };
    // Ethernet, and InfiniBand.
    let macs = [vec![2, 0x77, 0, 0, 1, 1], vec![0x80; 20]].into_iter().map(|mac| mac.into_iter().collect());
    let neighbour = NeighbourInfo {
        macs: macs.collect(),
        conflicting_addresses: [9].map(WorkloadId).into_iter().collect(),
    };
    let neighbour = Heartbeat { neighbour_info: neighbour, ..fenced_ago.clone() };
    let copy = ReplicaNotice {
        workload: WorkloadId(9),
        sync_set: SyncSet {
            generations: [0x0102_0304_0506_0708].into_iter().collect(),
            term: 300,
            version: 2,
            written_by: Some(name(0, 0xa1)),
            complete_replicas: [name(0, 0xa1), name(1, 0xb1)].into_iter().collect(),
            successors: SuccessorSet::default(),
        },
        state: ReplicaState::Usable,
        max_lag: Some(Duration(90_000)),
        is_in_force: true,
        migration: ReplicaMigration::None,
        is_disk_unread: false,
        standby_timeout: None,
    };
    let copies = Heartbeat { replica_notices: [copy].into_iter().collect(), ..neighbour.clone() };
    let mut successors = copies.clone();
    successors.replica_notices[0].sync_set.successors = SuccessorSet(0b1000_0011);
    let mut guests = successors.clone();
    guests.replica_notices[0].migration = ReplicaMigration::InvitesTarget;
    guests.notice_ages = [(2, 255), (9, 0)]
        .map(|(id, age)| NoticeAge { workload: WorkloadId(id), unchanged_heartbeats: age })
        .into_iter()
        .collect();
    let offs =
        Heartbeat { pending_power_offs: PendingPowerOffs::from_orders(0b10, 1 << 31), ..guests.clone() };
    let mut unmanaged = offs.clone();
    let one = palisade_proto::message::UnmanagedWorkload { workload: WorkloadId(9), remaining_secs: 7200 };
    unmanaged.admin_orders.unmanaged = [one].into_iter().collect();
    unmanaged.admin_orders.is_disarm_acknowledged = true;
    let owed = Heartbeat {
        pending_power_offs: PendingPowerOffs {
            power_on_owed_mask: 0b100,
            confirmed_off_mask: 0b1000,
            no_exclusion_for_ms: 61_000,
            ..offs.pending_power_offs
        },
        ..offs.clone()
    };
    let mut standby = owed.clone();
    standby.replica_notices[0].is_disk_unread = true;
    standby.replica_notices[0].standby_timeout = Some(Duration::secs(30));
    let notice = palisade_proto::message::StorageLossNotice {
        has_stranded_guests: true,
        requests_fence: true,
        consent_mask: 0b10,
        reboot_order_mask: 0b100,
    };
    let storage_loss = Heartbeat { storage_loss: notice, ..heartbeat() };
    for (heartbeat, text) in [
        (heartbeat(), include_str!("golden/heartbeat.hex")),
        (left, include_str!("golden/heartbeat-left.hex")),
        (full, include_str!("golden/heartbeat-full.hex")),
        (walls, include_str!("golden/heartbeat-walls.hex")),
        (failed_probes, include_str!("golden/heartbeat-ails.hex")),
        (maintenance, include_str!("golden/heartbeat-maintenance.hex")),
        (knows, include_str!("golden/heartbeat-knows.hex")),
        (fenced_ago, include_str!("golden/heartbeat-fenced-ago.hex")),
        (neighbour, include_str!("golden/heartbeat-neighbour.hex")),
        (copies, include_str!("golden/heartbeat-copies.hex")),
        (successors, include_str!("golden/heartbeat-successors.hex")),
        (guests, include_str!("golden/heartbeat-guests.hex")),
        (offs, include_str!("golden/heartbeat-offs.hex")),
        (unmanaged, include_str!("golden/heartbeat-unmanaged.hex")),
        (owed, include_str!("golden/heartbeat-owed.hex")),
        (standby, include_str!("golden/heartbeat-standby.hex")),
        (storage_loss, include_str!("golden/heartbeat-storage-loss.hex")),
    ] {
        let mut out = [0; MAX_DATAGRAM];
        let len = encode_heartbeat(&heartbeat, &mut out).unwrap();
        let golden = same(&out[..len], text);
        assert_eq!(decode_heartbeat(heartbeat.from, heartbeat.seq, &golden), Ok(heartbeat));
    }
}

#[test]
fn asks() {
    let (a, b) = (name(0, 0xa1), name(1, 0xb1));
    let ask = |kind, view: &[Incarnation]| WitnessRequest {
        from: a,
        seq: 90_000_002,
        kind,
        view: view.iter().copied().collect(),
        lease: Duration::ms(1000),
        drift: ClockDrift { ppm: 10_000 },
    };
    for (ask, text) in [
        (
            ask(WitnessRequestKind::QuorumVote { is_incumbent: false }, &[a, b]),
            include_str!("golden/ask.hex"),
        ),
        (
            ask(WitnessRequestKind::QuorumVote { is_incumbent: true }, &[a]),
            include_str!("golden/ask-incumbent.hex"),
        ),
        (ask(WitnessRequestKind::ColdStartConsent, &[a, b]), include_str!("golden/ask-cold.hex")),
        (ask(WitnessRequestKind::Beacon, &[]), include_str!("golden/ask-beacon.hex")),
        (ask(WitnessRequestKind::VoteHistoryQuery, &[]), include_str!("golden/ask-votes.hex")),
    ] {
        let mut out = [0; MAX_DATAGRAM];
        let len = encode_request(&ask, &mut out).unwrap();
        let golden = same(&out[..len], text);
        assert_eq!(decode_request(ask.from, ask.seq, &golden), Ok(ask));
    }
}

#[test]
fn answers() {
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
    same(&written_answers(&verdicts), include_str!("golden/answers.hex"));
    same(
        &written_answers(&[WitnessVerdict::NotExcludedForMs(61_000)]),
        include_str!("golden/answer-voted.hex"),
    );
}

fn written_answers(verdicts: &[WitnessVerdict]) -> Vec<u8> {
    let mut written = Vec::new();
    for &verdict in verdicts {
        let answer = WitnessAnswer {
            witness_start_id: [0x77; 8],
            seq: 3,
            requester: name(0, 0xa1),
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
fn sealed_datagrams() {
    use palisade_proto::seal::{Keyring, MessageKind, MessageSender, Opener, RootKey, Sealer};
    use palisade_proto::{HostId, IncarnationId};

    let root = RootKey::parse(b"000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n").unwrap();
    let ring = || Keyring::new("edge-a", [(5, root.clone())]).unwrap();
    let host = MessageSender::Host(HostId::new(3).unwrap());
    for (kind, sender, text) in [
        (MessageKind::Heartbeat, host, include_str!("golden/sealed-heartbeat.hex")),
        (MessageKind::WitnessRequest, host, include_str!("golden/sealed-ask.hex")),
        (MessageKind::WitnessAnswer, MessageSender::Witness, include_str!("golden/sealed-answer.hex")),
    ] {
        let life = IncarnationId(*b"lifename");
        let mut out = [0; MAX_DATAGRAM];
        let mut sealer = Sealer::new(&ring(), kind, sender, life).unwrap();
        let len = sealer.seal(0x0102_0304_0506, b"\x01the message", &mut out).unwrap();
        let golden = same(&out[..len], text);
        let opened = Opener::<1>::new(ring(), kind).open(&golden, &mut out).unwrap().message.to_vec();
        assert_eq!(opened, b"\x01the message");
    }
}

/// A whole exchange between two hosts, in the order in which it goes over the wire.
#[cfg(feature = "seal")]
#[test]
fn an_exchange_between_hosts_has_these_bytes() {
    use palisade_proto::seal::{ExchangeHello, HELLO_LEN, Keyring, OneTimeKey, RootKey};

    let host = |id| HostId::new(id).unwrap();
    let keyring = Keyring::new("edge-a", [(3, RootKey::new([7; 32]))]).unwrap();
    let opening = ExchangeHello::new(&keyring, host(0), host(2), [0x11; 32]).unwrap();
    let reply = [0x22; 32];
    let keys = opening.derive_keys(&keyring, &reply).unwrap();
    let message = |key: OneTimeKey, text: &[u8]| {
        let mut message = text.to_vec();
        let tag = key.seal(&mut message).unwrap();
        [message, tag.to_vec()].concat()
    };
    let framed =
        |sealed: Vec<u8>| [&u32::try_from(sealed.len()).unwrap().to_le_bytes(), &sealed[..]].concat();
    let request = b"{\"path\":\"/v1/arm\",\"uid\":0,\"pid\":7}\n{\"reason\":\"done\"}";
    let answer = b"\xca\x00{\"outcome\":\"accepted\",\"message\":\"armed\"}\n";
    let written = [
        opening.to_bytes().to_vec(),
        reply.to_vec(),
        message(keys.greeting, b""),
        framed(message(keys.request, request)),
        framed(message(keys.answer, answer)),
    ]
    .concat();
    let golden = same(&written, include_str!("golden/exchange.hex"));

    let opening = ExchangeHello::parse(golden[..HELLO_LEN].try_into().unwrap()).unwrap();
    assert_eq!((opening.from, opening.to), (host(0), host(2)));
    // The keys of another exchange, of another cluster, and of the other direction open nothing.
    let sealed = &golden[HELLO_LEN + 32 + 16 + 4..][..request.len() + 16];
    let opens = |key: OneTimeKey| key.open(&mut sealed.to_vec()).map(|text| text.to_vec()).ok();
    let other = Keyring::new("edge-b", [(3, RootKey::new([7; 32]))]).unwrap();
    assert_eq!(opens(opening.derive_keys(&keyring, &reply).unwrap().request).as_deref(), Some(&request[..]));
    assert_eq!(opens(opening.derive_keys(&keyring, &reply).unwrap().answer), None);
    assert_eq!(opens(opening.derive_keys(&keyring, &[0x23; 32]).unwrap().request), None);
    assert_eq!(opens(opening.derive_keys(&other, &reply).unwrap().request), None);
}
