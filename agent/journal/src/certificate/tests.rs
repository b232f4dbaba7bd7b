use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use palisade_client::host_off_statement::{HostOffStatement, STATEMENT_NAMESPACE};
use palisade_client::order::signed::{SIGNATURE_NAMESPACE, SignableOrder};
use palisade_config::OrderKind;
use palisade_core::record::{self, AlarmSubject, Event, LostHost, NamedIncarnation};
use palisade_testing::{TempDir, keys};
use proptest::prelude::*;

use super::*;
use crate::line::{DraftRecord, encode};

fn b() -> NamedIncarnation {
    NamedIncarnation { host: "b".to_owned(), life: "0123456789abcdef".to_owned() }
}

fn events() -> Vec<Event> {
    let because = "not heard for 1030 ms".to_owned();
    let evidence = "bmc-b acknowledged the off and then read off".to_owned();
    vec![
        Event::View(record::View {
            view: Vec::new(),
            lost: vec![LostHost { incarnation: b(), silent_ms: 1020 }],
        }),
        Event::FenceDecided(record::FenceDecided { victim: b(), reason_text: because, reason: None }),
        Event::Alarm(record::Alarm {
            message: "\u{fc}ber \"alles\"".to_owned(),
            code: None,
            subject: AlarmSubject::default(),
        }),
        Event::Dead(record::Dead { victim: b(), proof_kind: "power_off".to_owned(), evidence, basis: None }),
    ]
}

fn stated(text: &str) -> Event {
    let (by, asked) = ("root".to_owned(), "confirm that b is dead (x)".to_owned());
    let outcome = "b is taken for dead by your word".to_owned();
    Event::Operator(record::Operator {
        ordered_by: by,
        order_description: asked,
        outcome,
        statement: Some(text.to_owned()),
        order: None,
        refusal: None,
        subject: AlarmSubject::default(),
    })
}

/// The lines that a real journal has of these events, and its newest.
fn lines(events: &[Event]) -> (Vec<Vec<u8>>, (u64, LineHash)) {
    let (mut lines, mut newest) = (Vec::new(), (0, LineHash::NONE));
    for (event, n) in events.iter().zip(1..) {
        let draft = DraftRecord { time: UNIX_EPOCH, boot_ms: n, event: serde_json::to_vec(event).unwrap() };
        let mut line = Vec::new();
        newest = (n, encode(&mut line, n, &draft, "a", "0707070707070707", newest.1));
        lines.push(line.trim_ascii_end().to_vec());
    }
    (lines, newest)
}

fn certificate(lines: &[Vec<u8>], newest: (u64, LineHash)) -> Vec<u8> {
    create("b", "a", "b was fenced", lines, 1, newest, "2026-11-30T14:03:22Z").unwrap()
}

fn sound() -> Vec<u8> {
    static SOUND: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let (lines, newest) = lines(&events());
        certificate(&lines, newest)
    });
    SOUND.clone()
}

#[test]
fn a_certificate_holds_and_shows_the_records_as_they_were() {
    let shown = verify(&sound(), &[]).unwrap();
    let kinds: Vec<_> = shown.records.iter().filter_map(|entry| entry.event.get("kind")?.as_str()).collect();
    assert_eq!(kinds, ["view", "fence_decided", "alarm", "dead"]);
    assert_eq!((shown.omitted_records(), shown.header.subject_host.as_str()), (0, "b"));
    assert!(is_certificate(&sound()) && !is_certificate(b"{\"n\":1}"));
    // As mail programs and editors save it.
    let text = String::from_utf8(sound()).unwrap();
    for saved in
        [text.clone(), text.replace('\n', "\r\n"), format!("\u{feff}{text}\n"), text.trim_end().to_owned()]
    {
        assert_eq!(normalize(saved.as_bytes()), sound());
    }
}

/// Every byte is under a hash: of its record, or of the seal. None is harmless.
#[test]
fn each_byte_that_is_changed_or_cut_off_is_found() {
    let sound = sound();
    for at in 0..sound.len() {
        for with in [1, 0x20, 0x80] {
            let mut changed = sound.clone();
            changed[at] ^= with;
            assert!(verify(&changed, &[]).is_err(), "byte {at} changed by {with}");
        }
        assert!(verify(&sound[..at], &[]).is_err(), "cut at {at}");
    }
}

proptest! {
    #[test]
    fn any_byte_put_in_taken_out_or_changed_is_found(at in any::<prop::sample::Index>(), byte in any::<u8>(), how in 0..3) {
        let mut changed = sound();
        let at = at.index(changed.len());
        match how {
            0 if changed[at] == byte => return Ok(()),
            0 => changed[at] = byte,
            1 => changed.insert(at, byte),
            _ => drop(changed.remove(at)),
        }
        // Put in beside the same one, it is the same file.
        prop_assume!(changed != sound());
        prop_assert!(verify(&changed, &[]).is_err());
    }

    #[test]
    fn no_bytes_at_all_make_it_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(verify(&bytes, &[]).is_err());
        let mut after = sound();
        after.extend(bytes);
        drop(verify(&after, &[]));
    }
}

/// A forgery by somebody who can compute hashes: the seal is always right.
fn resealed(edit: impl FnOnce(&mut Vec<Vec<u8>>)) -> Result<VerifiedCertificate, CertificateError> {
    let (mut lines, newest) = lines(&events());
    edit(&mut lines);
    verify(&certificate(&lines, newest), &[])
}

#[test]
fn records_taken_out_moved_or_put_in_are_found_and_the_first_is_named() {
    for at in 0..4 {
        let found = resealed(|lines| drop(lines.remove(at)));
        match (at, found) {
            // Without its newest record it holds, and says that one is missing.
            (3, found) => assert_eq!(found.unwrap().omitted_records(), 1),
            (at, found) => {
                let (line, n) = (at as u64 + 2, at as u64 + 1);
                let what = CertificateErrorKind::UnexpectedNumber { expected: n, found: n + 1 };
                assert_eq!(found.unwrap_err(), CertificateError { line, kind: what });
            }
        }
    }
    for at in 0..3 {
        assert_eq!(resealed(|lines| lines.swap(at, at + 1)).unwrap_err().line, at as u64 + 2);
        let twice = resealed(|lines| lines.insert(at, lines[at].clone())).unwrap_err();
        assert_eq!(twice.line, at as u64 + 3, "{twice}");
    }
    // One of another journal with the same number.
    let (others, _) = lines(&[
        Event::Away(record::Away {}),
        Event::Away(record::Away {}),
        Event::Away(record::Away {}),
        Event::Away(record::Away {}),
    ]);
    let found = resealed(|lines| lines[2] = others[2].clone()).unwrap_err();
    assert_eq!(found, CertificateError { line: 4, kind: CertificateErrorKind::BrokenChain });
    let found = resealed(|lines| lines[3] = others[3].clone()).unwrap_err();
    assert_eq!(found, CertificateError { line: 5, kind: CertificateErrorKind::BrokenChain });
}

#[test]
fn another_chain_from_the_beginning_is_not_that_of_the_head() {
    let (_, newest) = lines(&events());
    let mut other = events();
    other[3] = Event::Away(record::Away {});
    let (rewritten, its_own) = lines(&other);
    let found = verify(&certificate(&rewritten, newest), &[]).unwrap_err();
    assert_eq!(found, CertificateError { line: 5, kind: CertificateErrorKind::WrongNewestRecord });
    // With the head rewritten as well it holds: that is what a certificate cannot show, and what other hosts' are for.
    assert!(verify(&certificate(&rewritten, its_own), &[]).is_ok());
    let of_c = create("b", "c", "b was fenced", &rewritten, 1, its_own, "2026-11-30T14:03:22Z").unwrap();
    assert_eq!(verify(&of_c, &[]).unwrap_err().kind, CertificateErrorKind::WrongHost("a".to_owned()));
}

#[test]
#[ignore = "needs openssh-client"]
fn an_operators_signature_is_held_against_the_words_and_the_keys() {
    let dir = TempDir::new();
    let key = |name: &str| {
        let file = dir.path().join(name);
        let made = Command::new("ssh-keygen")
            .args(["-q", "-N", "", "-C", name, "-t", "ed25519", "-f"])
            .arg(&file)
            .status();
        assert!(made.expect("ssh-keygen (package openssh-client)").success());
        Operator::from_public_key(name, &std::fs::read_to_string(file.with_extension("pub")).unwrap())
            .unwrap()
    };
    let (anna, bert) = (key("anna"), key("bert"));
    let statement = HostOffStatement {
        cluster: "edge".to_owned(),
        host: "b".to_owned(),
        incarnation: b().life,
        evidence: "both cords are out".to_owned(),
        reason: "burnt".to_owned(),
        time: UNIX_EPOCH + Duration::from_secs(1_800_000_000),
    };
    let text = statement.text();
    let message = dir.path().join("message");
    std::fs::write(&message, &text).unwrap();
    let mut signing = Command::new("ssh-keygen");
    signing.args(["-q", "-Y", "sign", "-n", STATEMENT_NAMESPACE, "-f"]).arg(dir.path().join("anna"));
    let signed =
        signing.stdin(std::fs::File::open(&message).unwrap()).stderr(Stdio::inherit()).output().unwrap();
    let signature = String::from_utf8(signed.stdout).unwrap();
    let shown = |text: &str, operators: &[Operator]| {
        let (lines, newest) = lines(&[stated(text)]);
        verify(&certificate(&lines, newest), operators)
    };
    let word = |text: &str, operators: &[Operator]| {
        let word = shown(text, operators).unwrap().operator_actions.remove(0);
        (word.signer, word.has_unknown_key)
    };
    let whole = format!("{text}{signature}");
    let both = [anna, bert.clone()];
    assert_eq!(word(&whole, &both), (Some("anna".to_owned()), false));
    assert_eq!(word(&whole, &[bert]), (None, true), "whose key that is cannot be told");
    assert_eq!(word(&text, &both), (None, false));
    // SAFE-7: rewritten with a new chain, the words are no longer those that were signed.
    let forged = whole.replace("both cords are out", "no cord is out");
    let found = shown(&forged, &both).unwrap_err();
    assert!(found.line == 2 && found.to_string().contains("anna"), "{found}");
}

/// A remote order stands in the record as its signers signed it.
#[test]
#[ignore = "needs openssh-client"]
fn a_remote_order_is_held_against_its_signatures() {
    let dir = TempDir::new();
    let operators = ["anna", "bert"]
        .map(|name| Operator::from_public_key(name, &keys::generate_key(&dir, name, "ed25519")).unwrap());
    let made = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
    let [cluster, to, about, reason] = ["edge", "a", "b", "hangs"].map(str::to_owned);
    let written = SignableOrder {
        cluster,
        recipient_host: to,
        kind: OrderKind::Fence,
        subject: about,
        duration_ms: 0,
        restore_point: None,
        question: None,
        reason,
        nonce: "0".repeat(32),
        created_at: made,
        expires_at: made + Duration::from_secs(60),
    };
    let text = written.text();
    let sign = |name: &str| keys::sign(&dir, name, SIGNATURE_NAMESPACE, &text);
    let whole = format!("{text}{}{}", sign("anna"), sign("bert"));
    let shown = |text: &str, operators: &[Operator]| {
        let (lines, newest) = lines(&[stated(text)]);
        verify(&certificate(&lines, newest), operators).map(|shown| shown.operator_actions)
    };
    let words = shown(&whole, &operators).unwrap();
    assert_eq!(words[0].signer.as_deref(), Some("anna and bert"));
    assert_eq!(words[0].description, "gave the command `fence b (hangs)`");
    assert!(shown(&whole.replace("about: b", "about: c"), &operators).is_err());
}

#[test]
fn hosts_that_heard_of_a_proof_are_held_against_the_one_that_had_it() {
    let of = |host: &str, victim: NamedIncarnation, proof: &str, evidence: &str, ms: u64| {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string();
        let (proof, evidence) = (proof.to_owned(), evidence.to_owned());
        let event = Event::Dead(record::Dead { victim, proof_kind: proof, evidence, basis: None });
        let event = serde_json::to_value(event).unwrap();
        let entry = JournalLine {
            number: 1,
            time,
            boot_ms: ms,
            host: host.to_owned(),
            incarnation: "x".to_owned(),
            event,
        };
        let head = CertificateHeader {
            kind: KIND.to_owned(),
            version: VERSION,
            subject_host: "b".to_owned(),
            journal_host: host.to_owned(),
            headline: String::new(),
            first_record_number: 1,
            newest_record_number: 1,
            newest_hash: String::new(),
            created_at: String::new(),
        };
        VerifiedCertificate {
            header: head,
            records: vec![entry],
            last_hash: LineHash::NONE,
            operator_actions: Vec::new(),
        }
    };
    let any_life = || NamedIncarnation { life: "0".repeat(16), ..b() };
    let proof = |victim| of("a", victim, "power_off", "bmc-b read off", 1_000_000);
    let word = |victim, ms| of("c", victim, "gossiped", "a holds the proof", ms);
    let (teller, prover, victim) = ("c".to_owned(), "a".to_owned(), "b".to_owned());
    let agree = cross_check::CrossCheckResult::Agree {
        reporter: teller.clone(),
        prover: prover.clone(),
        victim: victim.clone(),
        proof: "power_off".to_owned(),
    };
    let contradict = cross_check::CrossCheckResult::Contradict {
        reporter: teller.clone(),
        prover: prover.clone(),
        victim: victim.clone(),
    };
    // The clock of a host may have been wrong, and a life ends only once.
    for (life, ms, finding) in [
        (b(), 1_000_020, &agree),
        (b(), 9_000_000, &agree),
        (any_life(), 1_000_020, &agree),
        (any_life(), 9_000_000, &contradict),
    ] {
        assert_eq!(
            cross_check::cross_check(&[proof(life.clone()), word(life, ms)]),
            std::slice::from_ref(finding)
        );
    }
    assert_eq!(cross_check::cross_check(&[proof(any_life()), word(b(), 0)]), [contradict]);
    assert_eq!(
        cross_check::cross_check(&[word(b(), 0)]),
        [cross_check::CrossCheckResult::ProverCertificateMissing { reporter: teller, prover, victim }]
    );
}
