//! Checks that certificates verify, and that damage and forgery are detected.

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

fn incarnation_of_b() -> NamedIncarnation {
    NamedIncarnation { host: "b".to_owned(), life: "0123456789abcdef".to_owned() }
}

fn events() -> Vec<Event> {
    let reason_text = "not heard for 1030 ms".to_owned();
    let evidence = "bmc-b acknowledged the off and then read off".to_owned();
    vec![
        Event::View(record::View {
            view: Vec::new(),
            lost: vec![LostHost { incarnation: incarnation_of_b(), silent_ms: 1020 }],
        }),
        Event::FenceDecided(record::FenceDecided { victim: incarnation_of_b(), reason_text, reason: None }),
        Event::Alarm(record::Alarm {
            message: "\u{fc}ber \"alles\"".to_owned(),
            code: None,
            subject: AlarmSubject::default(),
        }),
        Event::Dead(record::Dead {
            victim: incarnation_of_b(),
            proof_kind: "power_off".to_owned(),
            evidence,
            basis: None,
        }),
    ]
}

fn operator_statement(text: &str) -> Event {
    let ordered_by = "root".to_owned();
    let order_description = "confirm that b is dead (x)".to_owned();
    let outcome = "b is taken for dead by your word".to_owned();
    Event::Operator(record::Operator {
        ordered_by,
        order_description,
        outcome,
        statement: Some(text.to_owned()),
        order: None,
        refusal: None,
        subject: AlarmSubject::default(),
    })
}

/// Encodes `events` as journal lines. Also returns the number and hash of the last line.
fn lines(events: &[Event]) -> (Vec<Vec<u8>>, (u64, LineHash)) {
    let mut lines = Vec::new();
    let mut newest = (0, LineHash::NONE);
    for (event, number) in events.iter().zip(1..) {
        let draft =
            DraftRecord { time: UNIX_EPOCH, boot_ms: number, event: serde_json::to_vec(event).unwrap() };
        let mut line = Vec::new();
        newest = (number, encode(&mut line, number, &draft, "a", "0707070707070707", newest.1));
        lines.push(line.trim_ascii_end().to_vec());
    }
    (lines, newest)
}

fn certificate(lines: &[Vec<u8>], newest: (u64, LineHash)) -> Vec<u8> {
    create("b", "a", "b was fenced", lines, 1, newest, "2026-11-30T14:03:22Z").unwrap()
}

fn valid_certificate() -> Vec<u8> {
    static CERTIFICATE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let (lines, newest) = lines(&events());
        certificate(&lines, newest)
    });
    CERTIFICATE.clone()
}

#[test]
fn a_valid_certificate_yields_the_original_records() {
    let verified = verify(&valid_certificate(), &[]).unwrap();
    let kinds: Vec<_> =
        verified.records.iter().filter_map(|entry| entry.event.get("kind")?.as_str()).collect();
    assert_eq!(kinds, ["view", "fence_decided", "alarm", "dead"]);
    assert_eq!((verified.omitted_records(), verified.header.subject_host.as_str()), (0, "b"));
    assert!(is_certificate(&valid_certificate()) && !is_certificate(b"{\"n\":1}"));
    // Normalising undoes what mail programs and editors do to the file.
    let text = String::from_utf8(valid_certificate()).unwrap();
    for saved in
        [text.clone(), text.replace('\n', "\r\n"), format!("\u{feff}{text}\n"), text.trim_end().to_owned()]
    {
        assert_eq!(normalize(saved.as_bytes()), valid_certificate());
    }
}

/// Every byte is covered by the hash of its record, or by the seal.
#[test]
fn every_changed_byte_and_every_truncation_is_detected() {
    let original = valid_certificate();
    for index in 0..original.len() {
        for mask in [1, 0x20, 0x80] {
            let mut changed = original.clone();
            changed[index] ^= mask;
            assert!(verify(&changed, &[]).is_err(), "byte {index} changed by {mask}");
        }
        assert!(verify(&original[..index], &[]).is_err(), "cut at {index}");
    }
}

proptest! {
    #[test]
    fn any_inserted_removed_or_changed_byte_is_detected(index in any::<prop::sample::Index>(), byte in any::<u8>(), edit_kind in 0..3) {
        let mut changed = valid_certificate();
        let index = index.index(changed.len());
        match edit_kind {
            0 if changed[index] == byte => return Ok(()),
            0 => changed[index] = byte,
            1 => changed.insert(index, byte),
            _ => drop(changed.remove(index)),
        }
        // Skip an edit that has left the file unchanged.
        prop_assume!(changed != valid_certificate());
        prop_assert!(verify(&changed, &[]).is_err());
    }

    #[test]
    fn arbitrary_bytes_cause_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(verify(&bytes, &[]).is_err());
        let mut extended = valid_certificate();
        extended.extend(bytes);
        drop(verify(&extended, &[]));
    }
}

/// Simulates a forger who edits the records and then computes a correct seal.
fn verify_after_edit(edit: impl FnOnce(&mut Vec<Vec<u8>>)) -> Result<VerifiedCertificate, CertificateError> {
    let (mut lines, newest) = lines(&events());
    edit(&mut lines);
    verify(&certificate(&lines, newest), &[])
}

#[test]
fn removed_reordered_or_inserted_records_are_reported_with_their_line() {
    for index in 0..4 {
        let result = verify_after_edit(|lines| drop(lines.remove(index)));
        match (index, result) {
            // Without its newest record the certificate is still valid, and reports the omission.
            (3, result) => assert_eq!(result.unwrap().omitted_records(), 1),
            (index, result) => {
                let line = index as u64 + 2;
                let number = index as u64 + 1;
                let kind = CertificateErrorKind::UnexpectedNumber { expected: number, found: number + 1 };
                assert_eq!(result.unwrap_err(), CertificateError { line, kind });
            }
        }
    }
    for index in 0..3 {
        assert_eq!(
            verify_after_edit(|lines| lines.swap(index, index + 1)).unwrap_err().line,
            index as u64 + 2
        );
        let duplicated = verify_after_edit(|lines| lines.insert(index, lines[index].clone())).unwrap_err();
        assert_eq!(duplicated.line, index as u64 + 3, "{duplicated}");
    }
    // Substitute a record with the same number from another journal.
    let (others, _) = lines(&[
        Event::Away(record::Away {}),
        Event::Away(record::Away {}),
        Event::Away(record::Away {}),
        Event::Away(record::Away {}),
    ]);
    let result = verify_after_edit(|lines| lines[2] = others[2].clone()).unwrap_err();
    assert_eq!(result, CertificateError { line: 4, kind: CertificateErrorKind::BrokenChain });
    let result = verify_after_edit(|lines| lines[3] = others[3].clone()).unwrap_err();
    assert_eq!(result, CertificateError { line: 5, kind: CertificateErrorKind::BrokenChain });
}

#[test]
fn a_rewritten_chain_does_not_match_the_header() {
    let (_, newest) = lines(&events());
    let mut other = events();
    other[3] = Event::Away(record::Away {});
    let (rewritten, rewritten_newest) = lines(&other);
    let result = verify(&certificate(&rewritten, newest), &[]).unwrap_err();
    assert_eq!(result, CertificateError { line: 5, kind: CertificateErrorKind::WrongNewestRecord });
    // If the header is rewritten too, the certificate is valid. Only the certificates of other hosts can
    // expose that.
    assert!(verify(&certificate(&rewritten, rewritten_newest), &[]).is_ok());
    let wrong_host =
        create("b", "c", "b was fenced", &rewritten, 1, rewritten_newest, "2026-11-30T14:03:22Z").unwrap();
    assert_eq!(verify(&wrong_host, &[]).unwrap_err().kind, CertificateErrorKind::WrongHost("a".to_owned()));
}

#[test]
#[ignore = "needs openssh-client"]
fn a_signed_statement_is_checked_against_its_text_and_the_keys() {
    let dir = TempDir::new();
    let key = |name: &str| {
        let file = dir.path().join(name);
        let keygen_status = Command::new("ssh-keygen")
            .args(["-q", "-N", "", "-C", name, "-t", "ed25519", "-f"])
            .arg(&file)
            .status();
        assert!(keygen_status.expect("ssh-keygen (package openssh-client)").success());
        Operator::from_public_key(name, &std::fs::read_to_string(file.with_extension("pub")).unwrap())
            .unwrap()
    };
    let anna = key("anna");
    let bert = key("bert");
    let statement = HostOffStatement {
        cluster: "edge".to_owned(),
        host: "b".to_owned(),
        incarnation: incarnation_of_b().life,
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
    let verify_statement = |text: &str, operators: &[Operator]| {
        let (lines, newest) = lines(&[operator_statement(text)]);
        verify(&certificate(&lines, newest), operators)
    };
    let signer_of = |text: &str, operators: &[Operator]| {
        let action = verify_statement(text, operators).unwrap().operator_actions.remove(0);
        (action.signer, action.has_unknown_key)
    };
    let signed_text = format!("{text}{signature}");
    let both = [anna, bert.clone()];
    assert_eq!(signer_of(&signed_text, &both), (Some("anna".to_owned()), false));
    assert_eq!(signer_of(&signed_text, &[bert]), (None, true), "whose key that is cannot be told");
    assert_eq!(signer_of(&text, &both), (None, false));
    // SAFE-7: a forger can rebuild the chain, but the altered text no longer matches the operator's
    // signature.
    let forged = signed_text.replace("both cords are out", "no cord is out");
    let result = verify_statement(&forged, &both).unwrap_err();
    assert!(result.line == 2 && result.to_string().contains("anna"), "{result}");
}

/// A remote order is recorded exactly as it was signed.
#[test]
#[ignore = "needs openssh-client"]
fn a_remote_order_is_checked_against_its_signatures() {
    let dir = TempDir::new();
    let operators = ["anna", "bert"]
        .map(|name| Operator::from_public_key(name, &keys::generate_key(&dir, name, "ed25519")).unwrap());
    let created_at = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
    let [cluster, recipient_host, subject, reason] = ["edge", "a", "b", "hangs"].map(str::to_owned);
    let order = SignableOrder {
        cluster,
        recipient_host,
        kind: OrderKind::Fence,
        subject,
        duration_ms: 0,
        restore_point: None,
        question: None,
        reason,
        nonce: "0".repeat(32),
        created_at,
        expires_at: created_at + Duration::from_secs(60),
    };
    let text = order.text();
    let sign = |name: &str| keys::sign(&dir, name, SIGNATURE_NAMESPACE, &text);
    let signed_text = format!("{text}{}{}", sign("anna"), sign("bert"));
    let verify_order = |text: &str, operators: &[Operator]| {
        let (lines, newest) = lines(&[operator_statement(text)]);
        verify(&certificate(&lines, newest), operators).map(|verified| verified.operator_actions)
    };
    let actions = verify_order(&signed_text, &operators).unwrap();
    assert_eq!(actions[0].signer.as_deref(), Some("anna and bert"));
    assert_eq!(actions[0].description, "gave the command `fence b (hangs)`");
    assert!(verify_order(&signed_text.replace("about: b", "about: c"), &operators).is_err());
}

#[test]
fn a_reported_proof_is_checked_against_the_provers_certificate() {
    let certificate_with_death =
        |host: &str, victim: NamedIncarnation, proof: &str, evidence: &str, ms: u64| {
            let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string();
            let proof = proof.to_owned();
            let evidence = evidence.to_owned();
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
            let header = CertificateHeader {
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
                header,
                records: vec![entry],
                last_hash: LineHash::NONE,
                operator_actions: Vec::new(),
            }
        };
    let any_incarnation = || NamedIncarnation { life: "0".repeat(16), ..incarnation_of_b() };
    let proof = |victim| certificate_with_death("a", victim, "power_off", "bmc-b read off", 1_000_000);
    let peer_report = |victim, ms| certificate_with_death("c", victim, "gossiped", "a holds the proof", ms);
    let reporter = "c".to_owned();
    let prover = "a".to_owned();
    let victim = "b".to_owned();
    let agree = cross_check::CrossCheckResult::Agree {
        reporter: reporter.clone(),
        prover: prover.clone(),
        victim: victim.clone(),
        proof: "power_off".to_owned(),
    };
    let contradict = cross_check::CrossCheckResult::Contradict {
        reporter: reporter.clone(),
        prover: prover.clone(),
        victim: victim.clone(),
    };
    // For a specific incarnation the time is ignored, because a clock may have been wrong and an incarnation
    // ends only once.
    for (incarnation, ms, expected) in [
        (incarnation_of_b(), 1_000_020, &agree),
        (incarnation_of_b(), 9_000_000, &agree),
        (any_incarnation(), 1_000_020, &agree),
        (any_incarnation(), 9_000_000, &contradict),
    ] {
        assert_eq!(
            cross_check::cross_check(&[proof(incarnation.clone()), peer_report(incarnation, ms)]),
            std::slice::from_ref(expected)
        );
    }
    assert_eq!(
        cross_check::cross_check(&[proof(any_incarnation()), peer_report(incarnation_of_b(), 0)]),
        [contradict]
    );
    assert_eq!(
        cross_check::cross_check(&[peer_report(incarnation_of_b(), 0)]),
        [cross_check::CrossCheckResult::ProverCertificateMissing { reporter, prover, victim }]
    );
}
