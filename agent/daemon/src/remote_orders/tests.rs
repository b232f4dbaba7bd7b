//! Tests of *orders* (operators' signed commands that arrive through the MQTT broker): their text, their
//! verification, the protection against replays, and the receiver as a whole. The tests that sign orders need
//! `ssh-keygen`.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::path::Path;

use palisade_client::host_off_statement;
use palisade_client::order::UnresolvedOrder;
use palisade_client::order::signed::{SIGNATURE_NAMESPACE, SignableOrder, split_signatures};
use palisade_config::OrderKind;

use super::*;
use crate::remote_orders::verification::VerifiedOrder;
use crate::testing::{TempDir, keys, run_async};

const ORDER_TEXT: &str = "palisade order, version 1\ncluster: edge-7\nto: h0\norder: fence\nabout: h1\nlength: -\nreason: its BMC burnt\n\
                    nonce: 000102030405060708090a0b0c0d0e0f\nmade: 2026-11-01T07:00:00Z\nexpires: 2026-11-01T07:05:00Z\n";

fn time_of_day(time: &str) -> SystemTime {
    humantime::parse_rfc3339(&format!("2026-11-01T{time}Z")).unwrap()
}

/// The order that [`ORDER_TEXT`] describes.
fn example_order() -> SignableOrder {
    SignableOrder {
        cluster: "edge-7".to_owned(),
        recipient_host: "h0".to_owned(),
        kind: OrderKind::Fence,
        subject: "h1".to_owned(),
        duration_ms: 0,
        restore_point: None,
        question: None,
        reason: "its BMC burnt".to_owned(),
        nonce: "000102030405060708090a0b0c0d0e0f".to_owned(),
        created_at: time_of_day("07:00:00"),
        expires_at: time_of_day("07:05:00"),
    }
}

/// A cluster with the operators anna and bert. mallory has a key too, but is not an operator.
struct Fixture {
    dir: TempDir,
    cluster: Arc<Cluster>,
}

impl Fixture {
    /// `two_operators` lists the kinds of orders that need two signatures, in TOML syntax.
    fn new(two_operators: &str) -> Self {
        let dir = TempDir::new();
        let operators = ["anna", "bert"].map(|name| (name, keys::generate_key(&dir, name, "ed25519")));
        keys::generate_key(&dir, "mallory", "ed25519");
        let mut file =
            keys::config_with_operators(&operators.each_ref().map(|(name, key)| (*name, key.as_str())));
        file.push_str(&format!(
            "[telemetry]\nbroker = \"mqtt://127.0.0.1:1\"\n[orders]\ntwo_operators = [{two_operators}]\n"
        ));
        let cluster = Cluster::parse(&file, "test").unwrap_or_else(|error| panic!("{error}"));
        Self { dir, cluster: Arc::new(cluster) }
    }

    fn signed(&self, text: &str, signers: &[&str]) -> String {
        let signatures = signers.iter().map(|name| keys::sign(&self.dir, name, SIGNATURE_NAMESPACE, text));
        text.to_owned() + &signatures.collect::<String>()
    }

    fn verify(&self, message: &str, now: &str) -> OrderVerdict {
        verify_order(message.as_bytes(), &self.cluster, "h0", time_of_day(now))
    }

    fn refusal(&self, message: &str, now: &str) -> RemoteOrderError {
        match self.verify(message, now) {
            OrderVerdict::Refused { error, .. } => error,
            other @ (OrderVerdict::ForOtherHost | OrderVerdict::Verified(_)) => panic!("{other:?}"),
        }
    }
}

#[test]
fn only_the_exact_order_format_is_parsed() {
    assert_eq!(example_order().text(), ORDER_TEXT);
    assert_eq!(SignableOrder::parse(ORDER_TEXT), Ok(example_order()));
    assert_eq!(example_order().describe(), "fence h1 (its BMC burnt)");
    let disarm_order = SignableOrder {
        kind: OrderKind::Disarm,
        subject: String::new(),
        duration_ms: 5_400_000,
        ..example_order()
    };
    assert_eq!(SignableOrder::parse(&disarm_order.text()), Ok(disarm_order.clone()));
    assert_eq!(disarm_order.describe(), "disarm for 1h 30m (its BMC burnt)");
    for (from, to, line) in [
        ("version 1", "version 2", 1),
        ("cluster: edge-7\n", "", 2),
        ("to: h0", "to:", 3),
        ("order: fence", "order: confirm", 4),
        ("order: fence", "order: Fence", 4),
        ("length: -", "length: soon", 6),
        ("length: -", "length: 60s", 11),
        ("reason: its", "reason: its\u{1b}[2J", 7),
        ("0e0f", "0e0", 8),
        ("0e0f", "0E0F", 8),
        ("07:00:00Z", "noon", 9),
        ("07:05:00Z", "07:05:00.5Z", 11),
        ("07:05:00Z\n", "07:05:00Z", 11),
        ("07:05:00Z\n", "07:05:00Z\nmore\n", 11),
    ] {
        assert_eq!(SignableOrder::parse(&ORDER_TEXT.replacen(from, to, 1)), Err(line), "{from:?} {to:?}");
    }
}

/// SAFE-7: a restore plan (a runbook) overwrites data once an operator has chosen the point in time to
/// restore. The order that makes this choice must therefore need as many signatures as `plan-run`.
#[test]
#[ignore = "needs openssh-client"]
fn choosing_a_restore_point_needs_as_many_signatures_as_running_the_plan() {
    const ORDER_TEXT: &str = "palisade order, version 2\ncluster: edge-7\nto: h0\norder: plan-next\nabout: restore-shop\nlength: -\nreason: a DELETE\n\
                        nonce: 000102030405060708090a0b0c0d0e0f\nmade: 2026-11-01T07:00:00Z\nexpires: 2026-11-01T07:05:00Z\nat: 2026-11-01T06:30:00Z\n";
    let fixture = Fixture::new("\"plan-run\"");
    let now = "07:01:00";
    let message = fixture.signed(ORDER_TEXT, &["anna", "bert"]);
    let OrderVerdict::Verified(VerifiedOrder { action, .. }) = fixture.verify(&message, now) else {
        panic!("the order was refused")
    };
    assert_eq!(action.restore_point.unwrap().time(), Some(time_of_day("06:30:00")));
    assert!(matches!(
        fixture.refusal(&fixture.signed(ORDER_TEXT, &["anna"]), now),
        RemoteOrderError::TooFewOperators { .. }
    ));
    assert!(matches!(
        fixture.refusal(&message.replace("06:30", "06:59"), now),
        RemoteOrderError::InvalidSignature(_)
    ));
    let fence = fixture.signed(&ORDER_TEXT.replace("plan-next", "fence"), &["anna", "bert"]);
    assert!(matches!(fixture.refusal(&fence, now), RemoteOrderError::InvalidContent(_)));
    for (from, to, line) in [("version 2", "version 1", 1), ("2026-11-01T06:30:00Z", "10 min ago", 11)] {
        assert_eq!(SignableOrder::parse(&ORDER_TEXT.replace(from, to)), Err(line));
    }

    // An order that answers a question of a running plan has the id of that question in its signed text.
    let order_with_question = ORDER_TEXT.replace("version 2", "version 3") + "question: 4.1.0\n";
    for text in [order_with_question.replace("at: 2026-11-01T06:30:00Z\n", ""), order_with_question.clone()] {
        let message = fixture.signed(&text, &["anna", "bert"]);
        let OrderVerdict::Verified(VerifiedOrder { action, .. }) = fixture.verify(&message, now) else {
            panic!("the order was refused")
        };
        assert_eq!(action.question, "4.1.0".parse().ok());
        assert!(matches!(
            fixture.refusal(&message.replace("4.1.0", "4.2.1"), now),
            RemoteOrderError::InvalidSignature(_)
        ));
    }
    assert_eq!(SignableOrder::parse(&order_with_question.replace("4.1.0", "4")), Err(12));
}

/// SAFE-7: an order is accepted when it is authentic, has not expired, and is addressed to this host.
#[test]
#[ignore = "needs openssh-client"]
fn a_fresh_signed_order_for_this_host_is_accepted() {
    let fixture = Fixture::new("");
    let message = fixture.signed(ORDER_TEXT, &["anna"]);
    for now in ["06:59:00", "07:00:00", "07:05:00"] {
        let OrderVerdict::Verified(VerifiedOrder { action, ordered_by, signed_text, .. }) =
            fixture.verify(&message, now)
        else {
            panic!("{now}")
        };
        let name = "h1".to_owned();
        assert_eq!(
            action,
            UnresolvedOrder {
                kind: OrderKind::Fence,
                subject: name,
                target_host: String::new(),
                duration_ms: 0,
                restore_point: None,
                question: None,
                reason: "its BMC burnt".to_owned()
            }
        );
        assert_eq!((ordered_by.as_str(), signed_text.as_str()), ("anna (signed order)", message.as_str()));
    }
    let for_other_host = fixture.signed(&ORDER_TEXT.replacen("to: h0", "to: h1", 1), &["anna"]);
    assert_eq!(fixture.verify(&for_other_host, "07:01:00"), OrderVerdict::ForOtherHost);
    assert_eq!(split_signatures(&message).1.len(), 1);
}

/// SAFE-7: an order is refused if it is unsigned, wrongly signed, altered, signed for another purpose, meant
/// for another cluster, expired, or dated in the future.
#[test]
#[ignore = "needs openssh-client"]
fn invalid_orders_are_refused_with_a_specific_error() {
    let fixture = Fixture::new("");
    let valid = fixture.signed(ORDER_TEXT, &["anna"]);
    let now = "07:01:00";
    assert_eq!(fixture.refusal(ORDER_TEXT, now), RemoteOrderError::Unsigned);
    assert_eq!(fixture.refusal("", now), RemoteOrderError::Malformed { line: 1 });
    assert_eq!(fixture.refusal(&"x".repeat(7_000), now), RemoteOrderError::Malformed { line: 0 });
    let verdict = verify_order(b"\xff", &fixture.cluster, "h0", time_of_day(now));
    assert!(matches!(verdict, OrderVerdict::Refused { error: RemoteOrderError::Malformed { line: 0 }, .. }));
    let forged = valid.replacen("about: h1", "about: h0", 1);
    let forged_error = RemoteOrderError::InvalidSignature(host_off_statement::StatementError::Forged {
        operator: "anna".to_owned(),
    });
    assert_eq!(fixture.refusal(&forged, now), forged_error);
    let stranger = fixture.signed(ORDER_TEXT, &["mallory"]);
    assert_eq!(
        fixture.refusal(&stranger, now),
        RemoteOrderError::InvalidSignature(host_off_statement::StatementError::UnknownSigner)
    );
    // A valid signature does not make up for an invalid one.
    let with_stranger = fixture.signed(ORDER_TEXT, &["anna", "mallory"]);
    assert_eq!(
        fixture.refusal(&with_stranger, now),
        RemoteOrderError::InvalidSignature(host_off_statement::StatementError::UnknownSigner)
    );
    let other_purpose = ORDER_TEXT.to_owned()
        + &keys::sign(&fixture.dir, "anna", host_off_statement::STATEMENT_NAMESPACE, ORDER_TEXT);
    assert!(fixture.refusal(&other_purpose, now).to_string().contains("made for another purpose"));
    let truncated = &valid[..valid.len() - 40];
    assert!(matches!(
        fixture.refusal(truncated, now),
        RemoteOrderError::InvalidSignature(host_off_statement::StatementError::InvalidSignature { .. })
    ));
    let other_cluster = fixture.signed(&ORDER_TEXT.replacen("edge-7", "edge-8", 1), &["anna"]);
    assert_eq!(
        fixture.refusal(&other_cluster, now),
        RemoteOrderError::OtherCluster { cluster: "edge-8".to_owned() }
    );
    let no_subject = fixture.signed(&ORDER_TEXT.replacen("about: h1", "about: -", 1), &["anna"]);
    assert!(matches!(fixture.refusal(&no_subject, now), RemoteOrderError::InvalidContent(_)));
    let too_long = fixture.signed(&ORDER_TEXT.replacen("07:05:00", "07:11:00", 1), &["anna"]);
    assert_eq!(fixture.refusal(&too_long, now), RemoteOrderError::ValidityTooLong);
    let expires_before_creation = fixture.signed(&ORDER_TEXT.replacen("07:05:00", "06:59:00", 1), &["anna"]);
    assert!(matches!(fixture.refusal(&expires_before_creation, now), RemoteOrderError::Expired { .. }));
    // If the host's clock is wrong, the order is refused, and the message points to the clock.
    for (now, expected) in [
        ("07:05:01", "Create a new command, or correct whichever clock"),
        ("08:01:00", "Create a new command, or correct whichever clock"),
        ("06:58:59", "created at 2026-11-01T07:00:00Z, but this host's time is 2026-11-01T06:58:59Z"),
        ("06:01:00", "Correct whichever clock is wrong"),
    ] {
        let refusal = fixture.refusal(&valid, now).to_string();
        assert!(refusal.contains(expected), "{now}: {refusal}");
    }
    let OrderVerdict::Refused { ordered_by, signed_text, .. } = fixture.verify(&valid, "08:01:00") else {
        panic!()
    };
    assert_eq!(
        (ordered_by.as_deref(), signed_text),
        (Some("anna (signed order)"), Some(valid.clone())),
        "the full text of an operator's refused order must be kept"
    );
    let OrderVerdict::Refused { ordered_by, signed_text, order, .. } = fixture.verify(&stranger, now) else {
        panic!()
    };
    assert!(
        ordered_by.is_none() && signed_text.is_none() && order.is_some(),
        "the signer and the text of an unauthenticated order must not be kept"
    );
}

/// SAFE-7: where the policy requires two signatures, they must come from different operators.
#[test]
#[ignore = "needs openssh-client"]
fn two_signatures_must_come_from_different_operators() {
    let fixture = Fixture::new("\"fence\", \"disarm\"");
    let now = "07:01:00";
    let too_few = RemoteOrderError::TooFewOperators { signer: "anna".to_owned(), kind: OrderKind::Fence };
    assert_eq!(fixture.refusal(&fixture.signed(ORDER_TEXT, &["anna"]), now), too_few);
    assert_eq!(
        fixture.refusal(&fixture.signed(ORDER_TEXT, &["anna", "anna"]), now),
        too_few,
        "two signatures of the same operator must count as one"
    );
    let OrderVerdict::Verified(both) = fixture.verify(&fixture.signed(ORDER_TEXT, &["anna", "bert"]), now)
    else {
        panic!()
    };
    assert_eq!(both.ordered_by, "anna and bert (signed order)");
    let drain = ORDER_TEXT.replacen("order: fence", "order: drain", 1);
    assert!(
        matches!(fixture.verify(&fixture.signed(&drain, &["bert"]), now), OrderVerdict::Verified(_)),
        "other kinds of orders must need only one signature"
    );
}

fn static_path(dir: &TempDir, name: &str) -> &'static Path {
    Box::leak(dir.path().join(name).into_boxed_path())
}

fn numbered_order(nonce: u32, created_at: &str) -> SignableOrder {
    let created_at = time_of_day(created_at);
    SignableOrder {
        nonce: format!("{nonce:032x}"),
        created_at,
        expires_at: created_at + Duration::from_secs(300),
        ..example_order()
    }
}

/// SAFE-7: a replay is detected even after a restart of the agent, or after a jump of the host's clock.
#[test]
fn an_order_can_be_used_only_once() {
    let dir = TempDir::new();
    let path = static_path(&dir, "orders");
    let mut used = UsedOrders::new(path);
    let now = time_of_day("07:01:00");
    used.mark_used(&numbered_order(1, "07:00:00"), now).unwrap();
    assert_eq!(used.mark_used(&numbered_order(1, "07:00:00"), now), Err(RemoteOrderError::Replayed));
    used.mark_used(&numbered_order(2, "07:01:30"), now).unwrap();
    let mut restarted = UsedOrders::new(path);
    for nonce in [1, 2] {
        assert_eq!(
            restarted.mark_used(&numbered_order(nonce, "07:00:00"), now),
            Err(RemoteOrderError::Replayed)
        );
    }
    // If the clock jumps ahead, the nonce must be kept. Otherwise the order could be replayed once the clock
    // is corrected.
    assert_eq!(
        restarted.mark_used(&numbered_order(1, "07:00:00"), time_of_day("09:00:00")),
        Err(RemoteOrderError::Replayed)
    );
    restarted.mark_used(&numbered_order(3, "07:30:00"), time_of_day("07:30:00")).unwrap();
    let stored = std::fs::read_to_string(path).unwrap();
    assert!(!stored.contains(&format!("{:032x}", 1)) && stored.contains(&format!("{:032x}", 3)), "{stored}");
    let error = restarted.mark_used(&numbered_order(1, "07:00:00"), time_of_day("07:01:00")).unwrap_err();
    assert!(matches!(error, RemoteOrderError::ClockWentBack { .. }), "{error}");
}

#[test]
fn an_order_that_cannot_be_recorded_as_used_is_refused() {
    let dir = TempDir::new();
    let now = time_of_day("07:01:00");
    let mut in_missing_dir = UsedOrders::new(static_path(&dir, "gone/orders"));
    let error = in_missing_dir.mark_used(&numbered_order(1, "07:00:00"), now).unwrap_err().to_string();
    assert!(error.contains("could not be recorded as used") && error.contains("gone/orders"), "{error}");
    let torn = static_path(&dir, "torn");
    std::fs::write(torn, "{\"newest_ms\":1,").unwrap();
    let error = UsedOrders::new(torn).mark_used(&numbered_order(1, "07:00:00"), now).unwrap_err().to_string();
    assert!(error.contains("torn is damaged"), "{error}");
    let full_file = static_path(&dir, "many");
    let mut used = UsedOrders::new(full_file);
    for nonce in 0..256 {
        used.mark_used(&numbered_order(nonce, "07:00:00"), now).unwrap();
    }
    let full = used.mark_used(&numbered_order(256, "07:00:00"), now).unwrap_err();
    assert!(full.to_string().contains("the limit of 256 commands"), "{full}");
}

/// An order as received by the fake run loop, which stands in for the agent's main loop.
struct SubmittedOrder {
    action: Result<UnresolvedOrder, String>,
    ordered_by: String,
    description: String,
    received_at: Time,
}

/// Passes `messages` to a receiver. Returns the orders that reached the run loop, the answers to the broker,
/// and the counters.
fn receive(
    fixture: &Fixture,
    messages: Vec<String>,
) -> (mpsc::UnboundedReceiver<SubmittedOrder>, Vec<OrderAnswer>, Arc<Counters>) {
    run_async(async {
        let (requests, mut request_receiver) = mpsc::channel(4);
        let (outbox, mut outbox_receiver) = mpsc::channel(256);
        let (submit, submitted) = mpsc::unbounded_channel();
        let counters = Arc::new(Counters::default());
        let receiver = RemoteOrderReceiver {
            cluster: fixture.cluster.clone(),
            host: "h0".to_owned(),
            used_orders: Arc::new(Mutex::new(UsedOrders::new(static_path(&fixture.dir, "orders")))),
            requests,
            outbox: outbox.downgrade(),
            counters: counters.clone(),
        };
        let (message_sender, message_receiver) = mpsc::channel(messages.len().max(1));
        for message in messages {
            message_sender.send(message.into_bytes()).await.unwrap();
        }
        drop(message_sender);
        let run_loop = async {
            while let Some(ApiRequest::RemoteOrder(ReceivedRemoteOrder {
                action,
                ordered_by,
                description,
                received_at,
                reply,
                ..
            })) = request_receiver.recv().await
            {
                let outcome = match &action {
                    Ok(_) => OrderResponse::Accepted { message: "the fence of h1 has begun".to_owned() },
                    Err(reason) => OrderResponse::refused(reason.clone()),
                };
                submit.send(SubmittedOrder { action, ordered_by, description, received_at }).unwrap();
                reply.send(outcome).unwrap();
            }
        };
        tokio::join!(receiver.run(message_receiver), run_loop);
        drop((outbox, submit));
        let mut answers = Vec::new();
        while let Ok(TelemetryMessage::OrderAnswer(answer)) = outbox_receiver.try_recv() {
            answers.push(serde_json::from_slice(&answer).unwrap());
        }
        (submitted, answers, counters)
    })
}

fn fresh_order_text() -> String {
    let created_at = SystemTime::now();
    SignableOrder { created_at, expires_at: created_at + Duration::from_secs(300), ..example_order() }.text()
}

#[test]
#[ignore = "needs openssh-client"]
fn the_receiver_refuses_replayed_expired_and_unsigned_orders_with_a_reason() {
    let fixture = Fixture::new("");
    let message = fixture.signed(&fresh_order_text(), &["anna"]);
    let expired = fixture.signed(ORDER_TEXT, &["bert"]);
    let (mut submitted, answers, counters) =
        receive(&fixture, vec![message.clone(), message, expired, fresh_order_text()]);
    let accepted_order = submitted.try_recv().unwrap();
    assert!(accepted_order.action.is_ok() && accepted_order.ordered_by == "anna (signed order)");
    for (reason, expected_signer, expected_description) in [
        ("this command was already accepted", "anna (signed order)", "fence h1 (its BMC burnt)"),
        ("expired at", "bert (signed order)", "fence h1 (its BMC burnt)"),
        ("the command is not signed", "unknown", "a command without an operator's signature"),
    ] {
        let SubmittedOrder { action, ordered_by: signer, description, .. } = submitted.try_recv().unwrap();
        let refused = action.unwrap_err();
        assert!(
            refused.contains(reason) && signer == expected_signer && description == expected_description,
            "{refused} {signer} {description}"
        );
    }
    assert!(submitted.try_recv().is_err());
    let outcomes: Vec<(bool, &str)> =
        answers.iter().map(|answer| (answer.accepted, answer.message.as_str())).collect();
    assert_eq!(outcomes[0], (true, "the fence of h1 has begun"));
    assert!(outcomes[1..].iter().all(|(accepted, _)| !accepted) && outcomes.len() == 4, "{outcomes:?}");
    assert!(
        answers.iter().all(|answer| answer.nonce == example_order().nonce && answer.schema == SCHEMA_VERSION)
    );
    assert_eq!(counters.remote_orders_accepted.value(), 1);
    for reason in [OrderRefusalKind::Replayed, OrderRefusalKind::Expired, OrderRefusalKind::Unsigned] {
        assert_eq!(counters.refused_orders(reason), 1, "{reason:?}");
    }
}

/// SAFE-12: a client of the broker cannot fill the audit log, but all its messages are counted.
#[test]
#[ignore = "needs openssh-client"]
fn reports_of_invalid_orders_are_rate_limited() {
    let fixture = Fixture::new("");
    let (mut submitted, answers, counters) = receive(&fixture, vec![fresh_order_text(); 200]);
    let mut reported = 0;
    while submitted.try_recv().is_ok() {
        reported += 1;
    }
    assert_eq!((reported, answers.len()), (16, 16));
    assert_eq!(counters.refused_orders(OrderRefusalKind::Unsigned), 200);
}

#[test]
fn reporting_resumes_after_a_pause_with_the_number_of_suppressed_refusals() {
    let start = Instant::now();
    let mut refusals = RefusalReportLimiter { remaining_reports: 1, refilled_at: start, suppressed_count: 0 };
    assert_eq!(refusals.try_report(start), Some(0));
    assert_eq!([(); 3].map(|()| refusals.try_report(start)), [None; 3]);
    assert_eq!(refusals.try_report(start + Duration::from_secs(11)), Some(3));
}

/// SAFE-7: the expiry is checked again after the order has been recorded as used on the disk. `received_at`
/// must be taken before that write, so that the run loop (the agent's main loop) can reject an order that has
/// waited too long.
#[test]
#[ignore = "needs openssh-client"]
fn an_order_that_expires_while_waiting_for_the_disk_is_refused() {
    let fixture = Fixture::new("");
    let created_at = SystemTime::now();
    let expires_at = created_at + Duration::from_secs(2);
    let message =
        fixture.signed(&SignableOrder { created_at, expires_at, ..example_order() }.text(), &["anna"]);
    // The file of used orders is a FIFO, so reading it blocks until the other thread writes.
    let fifo = static_path(&fixture.dir, "orders");
    nix::unistd::mkfifo(fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let slow_disk = std::thread::spawn(move || {
        while SystemTime::now() <= expires_at {
            std::thread::yield_now();
        }
        let unblocked_at = Time(boottime_ms());
        std::fs::write(fifo, "{\"newest_ms\":0,\"taken\":[]}").unwrap();
        unblocked_at
    });
    let (mut submitted, answers, counters) = receive(&fixture, vec![message]);
    let SubmittedOrder { action, ordered_by: signer, received_at, .. } = submitted.try_recv().unwrap();
    let reason = action.unwrap_err();
    assert!(
        reason.contains("the command expired at") && signer == "anna (signed order)",
        "{reason} {signer}"
    );
    assert!(
        received_at < slow_disk.join().unwrap(),
        "the order must have arrived while the disk was still blocked"
    );
    assert!(!answers[0].accepted);
    assert_eq!(counters.refused_orders(OrderRefusalKind::Expired), 1);
}
