//! Requests that must be refused, and texts that must stay text.

use std::time::SystemTime;

use palisade_os::sync::lock;
use palisade_testing::run_async;

use super::*;
use crate::access::{AUTH_FAILURE_PERIOD, Authenticator, MAX_AUTH_FAILURES};
use crate::certificate::{fingerprint, self_signed_names};
use crate::middleware::MAX_BODY_BYTES;
use crate::server::{ClientAddress, MAX_ANONYMOUS_PER_CLIENT};

const FENCE: &str = r#"{"order":"fence","about":"b","reason":"x"}"#;

#[test]
fn what_may_not_be_is_refused_and_counted_and_a_stranger_learns_nothing() {
    run_async(async {
        let server = Server::with(well("secret-name", "a")).await;
        let (viewer, anna) = (server.log_in("viewer").await, server.log_in("+AN-NA%0D%0A").await);
        let page = server.ask("GET /orders/new?order=fence+b", &[&anna], "").await.text;
        let [form, forecast] =
            ["form", "forecast"].map(|name| between(&page, &format!("name=\"{name}\" value=\""), "\""));
        let order = format!("order=fence&about=b&reason=x&form={form}&forecast={forecast}");
        let guess = format!("cookie: {}=guess", lock(&server.app.authenticator).sessions.cookie_name);
        let large = "x".repeat(MAX_BODY_BYTES + 1);
        let cases: [(&str, &[&str], &str, u16, &str); 22] = [
            ("GET /", &[], "", 401, "no_token"),
            ("GET /nothing", &[], "", 401, "no_token"),
            ("GET /", &[VIEWER], "", 401, "no_token"),
            ("GET /v1/status", &[&anna], "", 401, "no_token"),
            ("GET /", &[&guess], "", 401, "expired"),
            ("GET /v1/status", &["authorization: Bearer guess"], "", 401, "wrong_token"),
            ("GET /v1/status", &["authorization: Bearer old"], "", 401, "expired"),
            ("POST /login", &[FORM, OWN], "token=old", 401, "expired"),
            ("POST /v1/orders", &[JSON, VIEWER], FENCE, 403, "wrong_role"),
            ("POST /v1/orders/1/approvals", &[VIEWER], "", 403, "wrong_role"),
            ("POST /orders", &[FORM, OWN, &viewer], &order, 403, "wrong_role"),
            ("POST /orders", &[FORM, &anna], &order, 403, "cross_site"),
            ("POST /orders", &[FORM, &anna, "origin: https://here:8443"], &order, 403, "cross_site"),
            ("POST /orders", &[FORM, &anna, "sec-fetch-site: same-site"], &order, 403, "cross_site"),
            ("POST /login", &[FORM, "sec-fetch-site: cross-site"], "token=anna", 403, "cross_site"),
            ("POST /orders", &[FORM, OWN, &anna], "order=fence&about=b&reason=x&form=guess", 409, "replayed"),
            (
                "POST /v1/orders",
                &[JSON, ANNA],
                r#"{"order":"confirm","about":"b","reason":"x"}"#,
                403,
                "wrong_role",
            ),
            (
                "POST /v1/orders",
                &[JSON, ANNA],
                r#"{"order":"workload-accept-loss","about":"db","reason":"x"}"#,
                400,
                "not_valid",
            ),
            (
                "POST /v1/orders",
                &[JSON, ANNA],
                r#"{"order":"arm","reason":"x","run":["sh"]}"#,
                400,
                "not_valid",
            ),
            ("POST /v1/orders", &[JSON, ANNA], r#"{"order":"arm","reason":"a\nb"}"#, 400, "not_valid"),
            ("POST /v1/orders", &[JSON, ANNA], &large, 413, "too_large"),
            ("DELETE /v1/status", &[ANNA], "", 405, "wrong_method"),
        ];
        for (line, headers, body, status, reason) in cases {
            let before = server.refused(reason).await;
            let answer = server.ask(line, headers, body).await;
            let text = &answer.text;
            assert_eq!(
                (answer.status, server.refused(reason).await),
                (status, before + 1),
                "{line} {headers:?}: {text}"
            );
            assert!(
                !text.contains("secret-name") && text.contains("content-security-policy: default-src 'none'"),
                "{text}"
            );
            assert_eq!(text.contains("application/problem+json"), line.contains("/v1/"), "{text}");
        }
        assert_eq!(lock(&server.app.orders).iter_mut().count(), 0);

        // A form counts once, also from a browser that tells only its origin.
        let own = [FORM, &anna, "origin: https://here"];
        assert_eq!(server.ask("POST /orders", &own, &order).await.status, 303);
        assert_eq!(server.ask("POST /orders", &own, &order).await.status, 409);
        let orders = server.ask("GET /v1/orders", &[VIEWER], "").await.text;
        assert!(orders.matches("\"id\"").count() == 1 && orders.contains("no agent runs"), "{orders}");

        assert_eq!(server.ask("POST /logout", &[OWN, &viewer], "").await.status, 303);
        assert_eq!(server.ask("GET /", &[&viewer], "").await.status, 401);
        assert_eq!(server.ask("GET /", &[&anna], "").await.status, 200);
        write_tokens(&server.dir, &["viewer"]);
        assert_eq!(server.ask("GET /", &[&anna], "").await.status, 401, "the token is revoked");
    });
}

#[test]
fn logins_are_limited_and_sessions_end() {
    let dir = TempDir::new();
    write_tokens(&dir, &["anna"]);
    let open = || Authenticator::new(dir.path().join("tokens.json"), dir.path());
    let (mut access, now) = (open(), Instant::now());
    let proxy = ClientAddress([10, 0, 0, 1].into());
    let mut code =
        |token, now| access.authenticate_token(token, proxy, now).err().map(|refusal| refusal.kind.code());
    for _ in 0..MAX_AUTH_FAILURES {
        assert_eq!(code("guess", now), Some("wrong_token"));
    }
    assert_eq!((code("guess", now), code("anna", now)), (Some("too_many_logins"), None));
    assert_eq!(code("guess", now + AUTH_FAILURE_PERIOD), Some("wrong_token"));

    let (anna, now) = (access.authenticate_token("anna", proxy, now).unwrap(), SystemTime::now());
    let (cookie, length) = access.log_in(&anna, now).unwrap();
    assert_eq!(length, Duration::from_secs(3600));
    // After a restart.
    let mut access = open();
    assert_eq!(access.authenticate_session(&cookie, now + length / 2).unwrap().token, anna.token);
    assert!(access.authenticate_session(&cookie, now + length).is_err());
    let file = std::fs::read_to_string(dir.path().join("sessions.json")).unwrap();
    assert!(
        !file.contains(&cookie) && !file.contains("anna") && !file.contains("97,110,110,97"),
        "SAFE-6: {file}"
    );
    for _ in 0..16 {
        access.log_in(&anna, now + length / 2).unwrap();
    }
    assert!(
        access.authenticate_session(&cookie, now + length / 2).is_err(),
        "the oldest of too many sessions"
    );
}

#[test]
fn a_login_leads_to_the_link_that_was_asked_for_and_to_no_other_server() {
    run_async(async {
        let server = Server::with(well("edge", "a")).await;
        let form = server.ask("GET /orders/7?cluster=edge", &[], "").await.text;
        assert_eq!(between(&form, "action=\"", "\""), "../login?next=%2Forders%2F7%3Fcluster%3Dedge");
        for (next, place) in [
            ("%2Forders%2F7%3Fcluster%3Dedge", "./orders/7?cluster=edge"),
            ("//other.example/", "./other.example/"),
            ("https://other.example/", "./"),
            ("/../other", "./"),
            ("/%0D%0Ax:+y", "./"),
        ] {
            let answer = server.ask(&format!("POST /login?next={next}"), &[FORM, OWN], "token=anna").await;
            assert_eq!(between(&answer.text, "location: ", "\r\n"), place);
        }
    });
}

#[test]
fn a_hundred_slow_clients_keep_no_other_client_out() {
    run_async(async {
        let server = Server::with(well("edge", "a")).await;
        let mut silent = Vec::new();
        let mut tls = server
            .tls
            .connect(server.address.ip().into(), server.connect([127, 0, 0, 2]).await)
            .await
            .unwrap();
        tls.write_all(b"GET / HTTP/1.1\r\nhost").await.unwrap();
        for _ in 1..100 {
            silent.push(server.connect([127, 0, 0, 2]).await);
        }
        assert_eq!(server.ask("GET /v1/status", &[VIEWER], "").await.status, 200);
        assert_eq!(server.refused("too_many_connections").await, 100 - MAX_ANONYMOUS_PER_CLIENT);
        for mut stream in silent {
            assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0);
        }
        drop(tls.read_to_end(&mut Vec::new()).await);
        assert_eq!(server.refused("too_slow").await, MAX_ANONYMOUS_PER_CLIENT);
        assert_eq!(server.ask_from([127, 0, 0, 2], "GET /v1/status", &[VIEWER], "").await.status, 200);

        let (mut plain, mut answer) = (server.connect([127, 0, 0, 1]).await, String::new());
        plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        plain.read_to_string(&mut answer).await.unwrap();
        assert!(answer.ends_with("https://\n"), "{answer}");
    });
}

#[test]
fn names_and_the_texts_of_devices_stay_text() {
    run_async(async {
        let mut status = serde_json::to_string(&well("edge", "a")).unwrap();
        for name in ["db", "bmc-b", "c", "member", "healthy"] {
            status = status.replace(&format!("\"{name}\""), &format!(r#""{name}\"><x-bad>""#));
        }
        let mut status: Status = serde_json::from_str(&status).unwrap();
        status.fence_paths[0].error = Some("`<x-bad>` <x-bad>".to_owned());
        status.alarms.push("run `palisade <x-bad>`".to_owned());
        let server = Server::with(status).await;
        let anna = server.log_in("anna").await;
        for path in ["/", "/hosts/b", "/orders/new?order=fence+b", "/?cluster=%3Cx-bad%3E"] {
            let page = server.ask(&format!("GET {path}"), &[&anna], "").await.text;
            assert!(page.contains("&lt;x-bad&gt;") && !page.contains("<x-bad"), "{path}: {page}");
        }
    });
}

#[test]
fn a_certificate_and_its_key_must_belong_together() {
    let [one, other] = [0; 2].map(|_| TlsIdentity::self_signed(&["a".to_owned()]).unwrap());
    let saved =
        |text: &[u8]| format!("\u{feff}{}", String::from_utf8_lossy(text).replace('\n', "\r\n")).into_bytes();
    for (certificate, key, expected) in [
        (saved(&one.certificate), saved(&one.key), ""),
        (one.certificate.clone(), other.key.to_vec(), "the key does not belong to the certificate"),
        (one.key.to_vec(), one.key.to_vec(), "the certificate is not in PEM format"),
        (one.certificate.clone(), Vec::new(), "the key is not in PEM format, or has a passphrase"),
    ] {
        assert_eq!(TlsIdentity::import(&certificate, &key).err().unwrap_or_default(), expected);
    }
    // As `openssl pkcs12 -nodes` writes it, but with the CA first.
    let all = [b"Bag Attributes\n", &*other.certificate, &*one.key, &*one.certificate].concat();
    let given = TlsIdentity::import(&all, &all).unwrap();
    assert_eq!(fingerprint(&given.certificate), fingerprint(&one.certificate));
    assert!(
        !String::from_utf8_lossy(&given.certificate).contains("PRIVATE KEY")
            && !String::from_utf8_lossy(&given.key).contains("BEGIN CERT")
    );
    let names = ["a", "ha.example.org", "10.0.0.1", "fd00::1"].map(str::to_owned);
    assert_eq!(self_signed_names(&TlsIdentity::self_signed(&names).unwrap().certificate).unwrap(), names);
}
