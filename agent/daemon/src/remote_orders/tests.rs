use std::path::Path;

use palisade_client::host_off_statement;
use palisade_client::order::UnresolvedOrder;
use palisade_client::order::signed::{SIGNATURE_NAMESPACE, SignableOrder, split_signatures};
use palisade_config::OrderKind;

use super::*;
use crate::remote_orders::verification::VerifiedOrder;
use crate::testing::{TempDir, keys, run_async};

const TEXT: &str = "palisade order, version 1\ncluster: edge-7\nto: h0\norder: fence\nabout: h1\nlength: -\nreason: its BMC burnt\n\
                    nonce: 000102030405060708090a0b0c0d0e0f\nmade: 2026-11-01T07:00:00Z\nexpires: 2026-11-01T07:05:00Z\n";

fn at(time: &str) -> SystemTime {
    humantime::parse_rfc3339(&format!("2026-11-01T{time}Z")).unwrap()
}

fn written() -> SignableOrder {
    let [cluster, to, about, reason, nonce] =
        ["edge-7", "h0", "h1", "its BMC burnt", "000102030405060708090a0b0c0d0e0f"].map(str::to_owned);
    let (made, expires) = (at("07:00:00"), at("07:05:00"));
    SignableOrder {
        cluster,
        recipient_host: to,
        kind: OrderKind::Fence,
        subject: about,
        duration_ms: 0,
        restore_point: None,
        question: None,
        reason,
        nonce,
        created_at: made,
        expires_at: expires,
    }
}

/// Two operators, of whom a fence and a disarming take both.
struct People {
    dir: TempDir,
    cluster: Arc<Cluster>,
}

impl People {
    fn new(two_operators: &str) -> Self {
        let dir = TempDir::new();
        let known = ["anna", "bert"].map(|name| (name, keys::generate_key(&dir, name, "ed25519")));
        keys::generate_key(&dir, "mallory", "ed25519");
        let mut file =
            keys::config_with_operators(&known.each_ref().map(|(name, key)| (*name, key.as_str())));
        file.push_str(&format!(
            "[telemetry]\nbroker = \"mqtt://127.0.0.1:1\"\n[orders]\ntwo_operators = [{two_operators}]\n"
        ));
        let cluster = Cluster::parse(&file, "test").unwrap_or_else(|error| panic!("{error}"));
        Self { dir, cluster: Arc::new(cluster) }
    }

    fn signed(&self, text: &str, by: &[&str]) -> String {
        let signatures = by.iter().map(|name| keys::sign(&self.dir, name, SIGNATURE_NAMESPACE, text));
        text.to_owned() + &signatures.collect::<String>()
    }

    fn judge(&self, message: &str, now: &str) -> OrderVerdict {
        verify_order(message.as_bytes(), &self.cluster, "h0", at(now))
    }

    fn refusal(&self, message: &str, now: &str) -> RemoteOrderError {
        match self.judge(message, now) {
            OrderVerdict::Refused { error: refusal, .. } => refusal,
            other @ (OrderVerdict::ForOtherHost | OrderVerdict::Verified(_)) => panic!("{other:?}"),
        }
    }
}

#[test]
fn the_text_is_written_and_read_letter_by_letter() {
    assert_eq!(written().text(), TEXT);
    assert_eq!(SignableOrder::parse(TEXT), Ok(written()));
    assert_eq!(written().describe(), "fence h1 (its BMC burnt)");
    let long = SignableOrder {
        kind: OrderKind::Disarm,
        subject: String::new(),
        duration_ms: 5_400_000,
        ..written()
    };
    assert_eq!(SignableOrder::parse(&long.text()), Ok(long.clone()));
    assert_eq!(long.describe(), "disarm for 1h 30m (its BMC burnt)");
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
        assert_eq!(SignableOrder::parse(&TEXT.replacen(from, to, 1)), Err(line), "{from:?} {to:?}");
    }
}

/// SAFE-7
#[test]
#[ignore = "needs openssh-client"]
fn the_time_of_a_restore_is_signed_by_as_many_operators_as_the_plan() {
    const TEXT: &str = "palisade order, version 2\ncluster: edge-7\nto: h0\norder: plan-next\nabout: restore-shop\nlength: -\nreason: a DELETE\n\
                        nonce: 000102030405060708090a0b0c0d0e0f\nmade: 2026-11-01T07:00:00Z\nexpires: 2026-11-01T07:05:00Z\nat: 2026-11-01T06:30:00Z\n";
    let (people, now) = (People::new("\"plan-run\""), "07:01:00");
    let message = people.signed(TEXT, &["anna", "bert"]);
    let OrderVerdict::Verified(VerifiedOrder { action: wanted, .. }) = people.judge(&message, now) else {
        panic!("refused")
    };
    assert_eq!(wanted.restore_point.unwrap().time(), Some(at("06:30:00")));
    assert!(matches!(
        people.refusal(&people.signed(TEXT, &["anna"]), now),
        RemoteOrderError::TooFewOperators { .. }
    ));
    assert!(matches!(
        people.refusal(&message.replace("06:30", "06:59"), now),
        RemoteOrderError::InvalidSignature(_)
    ));
    let fence = people.signed(&TEXT.replace("plan-next", "fence"), &["anna", "bert"]);
    assert!(matches!(people.refusal(&fence, now), RemoteOrderError::Incomplete(_)));
    for (from, to, line) in [("version 2", "version 1", 1), ("2026-11-01T06:30:00Z", "10 min ago", 11)] {
        assert_eq!(SignableOrder::parse(&TEXT.replace(from, to)), Err(line));
    }

    let answer = TEXT.replace("version 2", "version 3") + "question: 4.1.0\n";
    for text in [answer.replace("at: 2026-11-01T06:30:00Z\n", ""), answer.clone()] {
        let message = people.signed(&text, &["anna", "bert"]);
        let OrderVerdict::Verified(VerifiedOrder { action: wanted, .. }) = people.judge(&message, now) else {
            panic!("refused")
        };
        assert_eq!(wanted.question, "4.1.0".parse().ok());
        assert!(matches!(
            people.refusal(&message.replace("4.1.0", "4.2.1"), now),
            RemoteOrderError::InvalidSignature(_)
        ));
    }
    assert_eq!(SignableOrder::parse(&answer.replace("4.1.0", "4")), Err(12));
}

/// SAFE-7
#[test]
#[ignore = "needs openssh-client"]
fn what_an_operator_signed_just_now_for_this_host_is_taken() {
    let people = People::new("");
    let message = people.signed(TEXT, &["anna"]);
    for now in ["06:59:00", "07:00:00", "07:05:00"] {
        let OrderVerdict::Verified(VerifiedOrder { action: wanted, signer: by, signed_text: text, .. }) =
            people.judge(&message, now)
        else {
            panic!("{now}")
        };
        let name = "h1".to_owned();
        assert_eq!(
            wanted,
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
        assert_eq!((by.as_str(), text.as_str()), ("anna (signed order)", message.as_str()));
    }
    let elsewhere = people.signed(&TEXT.replacen("to: h0", "to: h1", 1), &["anna"]);
    assert_eq!(people.judge(&elsewhere, "07:01:00"), OrderVerdict::ForOtherHost);
    assert_eq!(split_signatures(&message).1.len(), 1);
}

/// SAFE-7: unsigned, wrongly signed, altered, of another purpose, another cluster, too old, too young: nothing of it is done.
#[test]
#[ignore = "needs openssh-client"]
fn everything_else_is_refused_by_name() {
    let people = People::new("");
    let sound = people.signed(TEXT, &["anna"]);
    let now = "07:01:00";
    assert_eq!(people.refusal(TEXT, now), RemoteOrderError::Unsigned);
    assert_eq!(people.refusal("", now), RemoteOrderError::Malformed { line: 1 });
    assert_eq!(people.refusal(&"x".repeat(7_000), now), RemoteOrderError::Malformed { line: 0 });
    let judged = verify_order(b"\xff", &people.cluster, "h0", at(now));
    assert!(matches!(judged, OrderVerdict::Refused { error: RemoteOrderError::Malformed { line: 0 }, .. }));
    let forged = sound.replacen("about: h1", "about: h0", 1);
    let anna = RemoteOrderError::InvalidSignature(host_off_statement::StatementError::Forged {
        operator: "anna".to_owned(),
    });
    assert_eq!(people.refusal(&forged, now), anna);
    let stranger = people.signed(TEXT, &["mallory"]);
    assert_eq!(
        people.refusal(&stranger, now),
        RemoteOrderError::InvalidSignature(host_off_statement::StatementError::UnknownSigner)
    );
    // One good signature does not carry a bad one.
    let both = people.signed(TEXT, &["anna", "mallory"]);
    assert_eq!(
        people.refusal(&both, now),
        RemoteOrderError::InvalidSignature(host_off_statement::StatementError::UnknownSigner)
    );
    let purpose =
        TEXT.to_owned() + &keys::sign(&people.dir, "anna", host_off_statement::STATEMENT_NAMESPACE, TEXT);
    assert!(people.refusal(&purpose, now).to_string().contains("made for another purpose"));
    let cut = &sound[..sound.len() - 40];
    assert!(matches!(
        people.refusal(cut, now),
        RemoteOrderError::InvalidSignature(host_off_statement::StatementError::InvalidSignature { .. })
    ));
    let elsewhere = people.signed(&TEXT.replacen("edge-7", "edge-8", 1), &["anna"]);
    assert_eq!(
        people.refusal(&elsewhere, now),
        RemoteOrderError::OtherCluster { cluster: "edge-8".to_owned() }
    );
    let nobody = people.signed(&TEXT.replacen("about: h1", "about: -", 1), &["anna"]);
    assert!(matches!(people.refusal(&nobody, now), RemoteOrderError::Incomplete(_)));
    let forever = people.signed(&TEXT.replacen("07:05:00", "07:11:00", 1), &["anna"]);
    assert_eq!(people.refusal(&forever, now), RemoteOrderError::ValidityTooLong);
    let backwards = people.signed(&TEXT.replacen("07:05:00", "06:59:00", 1), &["anna"]);
    assert!(matches!(people.refusal(&backwards, now), RemoteOrderError::Expired { .. }));
    // By the host's clock, which may be wrong by an hour: nothing is done, and that is why.
    for (now, says) in [
        ("07:05:01", "Make a new command, or set the clock"),
        ("08:01:00", "Make a new command, or set the clock"),
        ("06:58:59", "made at 2026-11-01T07:00:00Z, but this host's time is 2026-11-01T06:58:59Z"),
        ("06:01:00", "Set the clock that is wrong"),
    ] {
        let refusal = people.refusal(&sound, now).to_string();
        assert!(refusal.contains(says), "{now}: {refusal}");
    }
    let OrderVerdict::Refused { signer: by, signed_text: text, .. } = people.judge(&sound, "08:01:00") else {
        panic!()
    };
    assert_eq!(
        (by.as_deref(), text),
        (Some("anna (signed order)"), Some(sound.clone())),
        "it is on the record whole"
    );
    let OrderVerdict::Refused { signer: by, signed_text: text, order: written, .. } =
        people.judge(&stranger, now)
    else {
        panic!()
    };
    assert!(
        by.is_none() && text.is_none() && written.is_some(),
        "of a stranger's nothing is kept but what it asks"
    );
}

/// SAFE-7: two different people, where the policy says so.
#[test]
#[ignore = "needs openssh-client"]
fn two_operators_are_two() {
    let people = People::new("\"fence\", \"disarm\"");
    let now = "07:01:00";
    let too_few = RemoteOrderError::TooFewOperators { signer: "anna".to_owned(), kind: OrderKind::Fence };
    assert_eq!(people.refusal(&people.signed(TEXT, &["anna"]), now), too_few);
    assert_eq!(people.refusal(&people.signed(TEXT, &["anna", "anna"]), now), too_few, "and not one twice");
    let OrderVerdict::Verified(both) = people.judge(&people.signed(TEXT, &["anna", "bert"]), now) else {
        panic!()
    };
    assert_eq!(both.signer, "anna and bert (signed order)");
    let drain = TEXT.replacen("order: fence", "order: drain", 1);
    assert!(
        matches!(people.judge(&people.signed(&drain, &["bert"]), now), OrderVerdict::Verified(_)),
        "others take one"
    );
}

fn path(dir: &TempDir, name: &str) -> &'static Path {
    Box::leak(dir.path().join(name).into_boxed_path())
}

fn numbered(nonce: u32, made: &str) -> SignableOrder {
    let made = at(made);
    SignableOrder {
        nonce: format!("{nonce:032x}"),
        created_at: made,
        expires_at: made + Duration::from_secs(300),
        ..written()
    }
}

/// SAFE-7: over a restart of the agent, and whatever its clock does.
#[test]
fn an_order_is_taken_once() {
    let dir = TempDir::new();
    let path = path(&dir, "orders");
    let mut used = UsedOrders::new(path);
    let now = at("07:01:00");
    used.mark_used(&numbered(1, "07:00:00"), now).unwrap();
    assert_eq!(used.mark_used(&numbered(1, "07:00:00"), now), Err(RemoteOrderError::Replayed));
    used.mark_used(&numbered(2, "07:01:30"), now).unwrap();
    let mut again = UsedOrders::new(path);
    for nonce in [1, 2] {
        assert_eq!(again.mark_used(&numbered(nonce, "07:00:00"), now), Err(RemoteOrderError::Replayed));
    }
    // A clock that runs away and comes back makes it forget nothing that could still count.
    assert_eq!(again.mark_used(&numbered(1, "07:00:00"), at("09:00:00")), Err(RemoteOrderError::Replayed));
    again.mark_used(&numbered(3, "07:30:00"), at("07:30:00")).unwrap();
    let kept = std::fs::read_to_string(path).unwrap();
    assert!(!kept.contains(&format!("{:032x}", 1)) && kept.contains(&format!("{:032x}", 3)), "{kept}");
    let back = again.mark_used(&numbered(1, "07:00:00"), at("07:01:00")).unwrap_err();
    assert!(matches!(back, RemoteOrderError::ClockWentBack { .. }), "{back}");
}

#[test]
fn an_order_that_cannot_be_noted_is_not_taken() {
    let dir = TempDir::new();
    let now = at("07:01:00");
    let mut nowhere = UsedOrders::new(path(&dir, "gone/orders"));
    let error = nowhere.mark_used(&numbered(1, "07:00:00"), now).unwrap_err().to_string();
    assert!(error.contains("could not be recorded as used") && error.contains("gone/orders"), "{error}");
    let torn = path(&dir, "torn");
    std::fs::write(torn, "{\"newest_ms\":1,").unwrap();
    let error = UsedOrders::new(torn).mark_used(&numbered(1, "07:00:00"), now).unwrap_err().to_string();
    assert!(error.contains("torn is damaged"), "{error}");
    let many = path(&dir, "many");
    let mut used = UsedOrders::new(many);
    for nonce in 0..256 {
        used.mark_used(&numbered(nonce, "07:00:00"), now).unwrap();
    }
    let full = used.mark_used(&numbered(256, "07:00:00"), now).unwrap_err();
    assert!(full.to_string().contains("the limit of 256 commands"), "{full}");
}

/// The orders that the run loop of the test received: the order, its signer, its words, and when it came.
type Handed = mpsc::UnboundedReceiver<(Result<UnresolvedOrder, String>, String, String, Time)>;

/// Takes these messages; what was handed to the run loop, what was said back, and the counters.
fn take(people: &People, messages: Vec<String>) -> (Handed, Vec<OrderAnswer>, Arc<Counters>) {
    run_async(async {
        let (requests, mut asked) = mpsc::channel(4);
        let (out, mut said) = mpsc::channel(256);
        let (hand, handed) = mpsc::unbounded_channel();
        let counters = Arc::new(Counters::default());
        let orders = RemoteOrderReceiver {
            cluster: people.cluster.clone(),
            host: "h0".to_owned(),
            used_orders: Arc::new(Mutex::new(UsedOrders::new(path(&people.dir, "orders")))),
            requests,
            outbox: out.downgrade(),
            counters: counters.clone(),
        };
        let (send, heard) = mpsc::channel(messages.len().max(1));
        for message in messages {
            send.send(message.into_bytes()).await.unwrap();
        }
        drop(send);
        let run_loop = async {
            while let Some(ApiRequest::RemoteOrder(ReceivedRemoteOrder {
                action: wanted,
                signer: by,
                description: order,
                received_at: given,
                reply,
                ..
            })) = asked.recv().await
            {
                let outcome = match &wanted {
                    Ok(_) => OrderResponse::Accepted { message: "the fence of h1 has begun".to_owned() },
                    Err(why) => OrderResponse::refused(why.clone()),
                };
                hand.send((wanted, by, order, given)).unwrap();
                reply.send(outcome).unwrap();
            }
        };
        tokio::join!(orders.run(heard), run_loop);
        drop((out, hand));
        let mut answers = Vec::new();
        while let Ok(TelemetryMessage::OrderAnswer(answer)) = said.try_recv() {
            answers.push(serde_json::from_slice(&answer).unwrap());
        }
        (handed, answers, counters)
    })
}

fn fresh() -> String {
    let made = SystemTime::now();
    SignableOrder { created_at: made, expires_at: made + Duration::from_secs(300), ..written() }.text()
}

#[test]
#[ignore = "needs openssh-client"]
fn an_order_is_done_once_and_each_answer_says_why() {
    let people = People::new("");
    let message = people.signed(&fresh(), &["anna"]);
    let old = people.signed(TEXT, &["bert"]);
    let (mut handed, answers, counters) = take(&people, vec![message.clone(), message, old, fresh()]);
    let taken = handed.try_recv().unwrap();
    assert!(taken.0.is_ok() && taken.1 == "anna (signed order)");
    for (why, by, order) in [
        ("this command was accepted before", "anna (signed order)", "fence h1 (its BMC burnt)"),
        ("expired at", "bert (signed order)", "fence h1 (its BMC burnt)"),
        ("the command is not signed", "unknown", "a command without an operator's signature"),
    ] {
        let (wanted, who, asked, _) = handed.try_recv().unwrap();
        let refused = wanted.unwrap_err();
        assert!(refused.contains(why) && who == by && asked == order, "{refused} {who} {asked}");
    }
    assert!(handed.try_recv().is_err());
    let said: Vec<(bool, &str)> =
        answers.iter().map(|answer| (answer.accepted, answer.message.as_str())).collect();
    assert_eq!(said[0], (true, "the fence of h1 has begun"));
    assert!(said[1..].iter().all(|(accepted, _)| !accepted) && said.len() == 4, "{said:?}");
    assert!(answers.iter().all(|answer| answer.nonce == written().nonce && answer.schema == SCHEMA_VERSION));
    assert_eq!(counters.remote_orders_accepted.value(), 1);
    for why in [OrderRefusalKind::Replayed, OrderRefusalKind::Expired, OrderRefusalKind::Unsigned] {
        assert_eq!(counters.refused_orders(why), 1, "{why:?}");
    }
}

/// SAFE-12: who may write to the broker fills no journal, and everything is counted.
#[test]
#[ignore = "needs openssh-client"]
fn a_flood_is_counted_and_told_a_few_times() {
    let people = People::new("");
    let (mut handed, answers, counters) = take(&people, vec![fresh(); 200]);
    let mut told = 0;
    while handed.try_recv().is_ok() {
        told += 1;
    }
    assert_eq!((told, answers.len()), (16, 16));
    assert_eq!(counters.refused_orders(OrderRefusalKind::Unsigned), 200);
}

#[test]
fn refusals_are_told_again_after_a_while_with_how_many_there_were() {
    let begin = Instant::now();
    let mut refusals = RefusalReportLimiter { remaining_reports: 1, refilled_at: begin, suppressed_count: 0 };
    assert_eq!(refusals.try_report(begin), Some(0));
    assert_eq!([(); 3].map(|()| refusals.try_report(begin)), [None; 3]);
    assert_eq!(refusals.try_report(begin + Duration::from_secs(11)), Some(3));
}

/// SAFE-7: neither after its end nor, by the run loop's own rule, long after it came.
#[test]
#[ignore = "needs openssh-client"]
fn an_order_that_the_disk_held_back_past_its_end_is_refused() {
    let people = People::new("");
    let made = SystemTime::now();
    let expires = made + Duration::from_secs(2);
    let message = people
        .signed(&SignableOrder { created_at: made, expires_at: expires, ..written() }.text(), &["anna"]);
    // Reading it blocks until somebody writes.
    let disk = path(&people.dir, "orders");
    nix::unistd::mkfifo(disk, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let hung = std::thread::spawn(move || {
        while SystemTime::now() <= expires {
            std::thread::yield_now();
        }
        let until = Time(boottime_ms());
        std::fs::write(disk, "{\"newest_ms\":0,\"taken\":[]}").unwrap();
        until
    });
    let (mut handed, answers, counters) = take(&people, vec![message]);
    let (wanted, by, _, given) = handed.try_recv().unwrap();
    let why = wanted.unwrap_err();
    assert!(why.contains("the command expired at") && by == "anna (signed order)", "{why} {by}");
    assert!(given < hung.join().unwrap(), "it came before the disk answered");
    assert!(!answers[0].accepted);
    assert_eq!(counters.refused_orders(OrderRefusalKind::Expired), 1);
}
