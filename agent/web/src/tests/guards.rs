//! Tests the server's defences: authentication, rate and connection limits, HTML escaping and certificate
//! checks.

use std::time::SystemTime;

use palisade_client::order::signed::{SignableOrder, VALIDITY_MAX};
use palisade_config::OrderKind;
use palisade_os::sync::lock;
use palisade_testing::run_async;

use super::*;
use crate::access::{AUTH_FAILURE_PERIOD, Authenticator, MAX_AUTH_FAILURES};
use crate::certificate::{fingerprint, self_signed_names};
use crate::middleware::MAX_BODY_BYTES;
use crate::server::{ClientAddress, MAX_ANONYMOUS_PER_CLIENT};

const FENCE_ORDER: &str = r#"{"order":"fence","about":"b","reason":"x"}"#;

/// Checks the status code and the error counter for each kind of invalid request. Also checks that no error
/// response reveals the cluster's name, that a form can be submitted only once, and that logging out or
/// revoking the token ends a session.
#[test]
fn invalid_requests_are_refused_and_counted() {
    run_async(async {
        let server = TestServer::with_status(healthy_status("secret-name", "a")).await;
        let viewer = server.log_in("viewer").await;
        // Tokens are normalised, so this logs in with the token `anna`.
        let anna = server.log_in("+AN-NA%0D%0A").await;
        let page = server.request("GET /orders/new?order=fence+b", &[&anna], "").await.text;
        let [form_id, preview_digest] =
            ["form", "forecast"].map(|name| between(&page, &format!("name=\"{name}\" value=\""), "\""));
        let order = format!("order=fence&about=b&reason=x&form={form_id}&forecast={preview_digest}");
        let forged_cookie = format!("cookie: {}=guess", lock(&server.app.authenticator).sessions.cookie_name);
        let oversized_body = "x".repeat(MAX_BODY_BYTES + 1);
        let cases: [(&str, &[&str], &str, u16, &str); 22] = [
            ("GET /", &[], "", 401, "no_token"),
            ("GET /nothing", &[], "", 401, "no_token"),
            ("GET /", &[VIEWER_TOKEN], "", 401, "no_token"),
            ("GET /v1/status", &[&anna], "", 401, "no_token"),
            ("GET /", &[&forged_cookie], "", 401, "expired"),
            ("GET /v1/status", &["authorization: Bearer guess"], "", 401, "wrong_token"),
            ("GET /v1/status", &["authorization: Bearer old"], "", 401, "expired"),
            ("POST /login", &[FORM_CONTENT, SAME_ORIGIN], "token=old", 401, "expired"),
            ("POST /v1/orders", &[JSON_CONTENT, VIEWER_TOKEN], FENCE_ORDER, 403, "wrong_role"),
            ("POST /v1/orders/1/approvals", &[VIEWER_TOKEN], "", 403, "wrong_role"),
            ("POST /orders", &[FORM_CONTENT, SAME_ORIGIN, &viewer], &order, 403, "wrong_role"),
            ("POST /orders", &[FORM_CONTENT, &anna], &order, 403, "cross_site"),
            ("POST /orders", &[FORM_CONTENT, &anna, "origin: https://here:8443"], &order, 403, "cross_site"),
            ("POST /orders", &[FORM_CONTENT, &anna, "sec-fetch-site: same-site"], &order, 403, "cross_site"),
            ("POST /login", &[FORM_CONTENT, "sec-fetch-site: cross-site"], "token=anna", 403, "cross_site"),
            (
                "POST /orders",
                &[FORM_CONTENT, SAME_ORIGIN, &anna],
                "order=fence&about=b&reason=x&form=guess",
                409,
                "replayed",
            ),
            (
                "POST /v1/orders",
                &[JSON_CONTENT, OPERATOR_TOKEN],
                r#"{"order":"confirm","about":"b","reason":"x"}"#,
                403,
                "wrong_role",
            ),
            (
                "POST /v1/orders",
                &[JSON_CONTENT, OPERATOR_TOKEN],
                r#"{"order":"workload-accept-loss","about":"db","reason":"x"}"#,
                400,
                "not_valid",
            ),
            (
                "POST /v1/orders",
                &[JSON_CONTENT, OPERATOR_TOKEN],
                r#"{"order":"arm","reason":"x","run":["sh"]}"#,
                400,
                "not_valid",
            ),
            (
                "POST /v1/orders",
                &[JSON_CONTENT, OPERATOR_TOKEN],
                r#"{"order":"arm","reason":"a\nb"}"#,
                400,
                "not_valid",
            ),
            ("POST /v1/orders", &[JSON_CONTENT, OPERATOR_TOKEN], &oversized_body, 413, "too_large"),
            ("DELETE /v1/status", &[OPERATOR_TOKEN], "", 405, "wrong_method"),
        ];
        for (request_line, headers, body, status, reason) in cases {
            let before = server.error_count(reason).await;
            let response = server.request(request_line, headers, body).await;
            let text = &response.text;
            assert_eq!(
                (response.status, server.error_count(reason).await),
                (status, before + 1),
                "{request_line} {headers:?}: {text}"
            );
            assert!(
                !text.contains("secret-name") && text.contains("content-security-policy: default-src 'none'"),
                "{text}"
            );
            assert_eq!(text.contains("application/problem+json"), request_line.contains("/v1/"), "{text}");
        }
        assert_eq!(lock(&server.app.orders).iter_mut().count(), 0);

        // A form is accepted once, even from an older browser that sends `Origin` but not `Sec-Fetch-Site`.
        let headers_with_origin = [FORM_CONTENT, &anna, "origin: https://here"];
        assert_eq!(server.request("POST /orders", &headers_with_origin, &order).await.status, 303);
        assert_eq!(server.request("POST /orders", &headers_with_origin, &order).await.status, 409);
        let orders = server.request("GET /v1/orders", &[VIEWER_TOKEN], "").await.text;
        assert!(orders.matches("\"id\"").count() == 1 && orders.contains("no agent runs"), "{orders}");

        assert_eq!(server.request("POST /logout", &[SAME_ORIGIN, &viewer], "").await.status, 303);
        assert_eq!(server.request("GET /", &[&viewer], "").await.status, 401);
        assert_eq!(server.request("GET /", &[&anna], "").await.status, 200);
        write_tokens(&server.dir, &["viewer"]);
        assert_eq!(server.request("GET /", &[&anna], "").await.status, 401, "the token is revoked");
    });
}

/// Adding the field `question` to a form must not exempt it from the single-use id or the preview check.
#[test]
fn a_form_with_a_question_is_checked_like_any_other() {
    run_async(async {
        let host_server = TestServer::with_status(healthy_status("edge", "a")).await;
        let (outbox, _sent_orders) = tokio::sync::mpsc::channel(2);
        let fleet_server = TestServer::start(ReportSource::Broker(outbox)).await;
        fleet_server.add_report(healthy_status("edge", "a"));
        let now = SystemTime::now();
        let fence = SignableOrder {
            cluster: "edge".to_owned(),
            recipient_host: "a".to_owned(),
            kind: OrderKind::Fence,
            subject: "b".to_owned(),
            duration_ms: 0,
            restore_point: None,
            question: None,
            reason: "x".to_owned(),
            nonce: "0".repeat(32),
            created_at: now,
            expires_at: now + VALIDITY_MAX,
        };
        let signed_fence: String = form_urlencoded::byte_serialize(fence.text().as_bytes()).collect();
        let cases = [
            (&fleet_server, format!("order=fence&about=b&signed={signed_fence}")),
            (&fleet_server, format!("order=plan-next&about=tidy&signed={signed_fence}")),
            (&host_server, "order=plan-undo&about=tidy".to_owned()),
            (&host_server, "order=plan-next&about=tidy".to_owned()),
            (&host_server, "order=fence&about=b".to_owned()),
        ];

        let mut statuses = Vec::new();
        for (server, fields) in &cases {
            let headers = [FORM_CONTENT, SAME_ORIGIN, &server.log_in("anna").await];
            let body = format!("{fields}&question=1.1.0");
            statuses.push(server.request("POST /orders", &headers, &body).await.status);
        }
        assert_eq!(statuses, [409; 5], "a form without an id must be refused");

        let anna = host_server.log_in("anna").await;
        let page = host_server
            .request("GET /orders/new?order=plan-undo+tidy&question=1.1.0", &[&anna], "")
            .await
            .text;
        let [form_id, preview_digest] =
            ["form", "forecast"].map(|name| between(&page, &format!("name=\"{name}\" value=\""), "\""));
        let headers = [FORM_CONTENT, SAME_ORIGIN, &anna];
        let answer = |form_id, digest| {
            format!("order=plan-undo&about=tidy&question=1.1.0&form={form_id}&forecast={digest}")
        };
        let second_page =
            host_server.request("POST /orders", &headers, &answer(form_id, "earlier")).await.text;
        assert!(second_page.contains("the consequences have changed"), "{second_page}");
        for server in [&host_server, &fleet_server] {
            assert_eq!(lock(&server.app.orders).iter_mut().count(), 0);
        }

        let valid_answer = answer(between(&second_page, "name=\"form\" value=\"", "\""), preview_digest);
        for expected_status in [303, 409] {
            assert_eq!(
                host_server.request("POST /orders", &headers, &valid_answer).await.status,
                expected_status
            );
        }
    });
}

#[test]
fn failed_logins_are_rate_limited_and_sessions_expire() {
    let dir = TempDir::new();
    write_tokens(&dir, &["anna"]);
    let start_authenticator = || Authenticator::new(dir.path().join("tokens.json"), dir.path());
    let mut authenticator = start_authenticator();
    let now = Instant::now();
    let proxy = ClientAddress([10, 0, 0, 1].into());
    let mut error_code =
        |token, now| authenticator.authenticate_token(token, proxy, now).err().map(|error| error.kind.code());
    for _ in 0..MAX_AUTH_FAILURES {
        assert_eq!(error_code("guess", now), Some("wrong_token"));
    }
    assert_eq!((error_code("guess", now), error_code("anna", now)), (Some("too_many_logins"), None));
    assert_eq!(error_code("guess", now + AUTH_FAILURE_PERIOD), Some("wrong_token"));

    let anna = authenticator.authenticate_token("anna", proxy, now).unwrap();
    let now = SystemTime::now();
    let (cookie, lifetime) = authenticator.log_in(&anna, now).unwrap();
    assert_eq!(lifetime, Duration::from_secs(3600));

    // The session survives a restart, although the file contains neither the cookie nor the token.
    let mut authenticator = start_authenticator();
    assert_eq!(authenticator.authenticate_session(&cookie, now + lifetime / 2).unwrap().token, anna.token);
    assert!(authenticator.authenticate_session(&cookie, now + lifetime).is_err());
    let file = std::fs::read_to_string(dir.path().join("sessions.json")).unwrap();
    assert!(
        !file.contains(&cookie) && !file.contains("anna") && !file.contains("97,110,110,97"),
        "SAFE-6: {file}"
    );
    for _ in 0..16 {
        authenticator.log_in(&anna, now + lifetime / 2).unwrap();
    }
    assert!(
        authenticator.authenticate_session(&cookie, now + lifetime / 2).is_err(),
        "the oldest of too many sessions"
    );
}

#[test]
fn a_login_redirects_to_the_requested_page_but_never_off_site() {
    run_async(async {
        let server = TestServer::with_status(healthy_status("edge", "a")).await;
        let form = server.request("GET /orders/7?cluster=edge", &[], "").await.text;
        assert_eq!(between(&form, "action=\"", "\""), "../login?next=%2Forders%2F7%3Fcluster%3Dedge");
        for (next, expected_location) in [
            ("%2Forders%2F7%3Fcluster%3Dedge", "./orders/7?cluster=edge"),
            ("//other.example/", "./other.example/"),
            ("https://other.example/", "./"),
            ("/../other", "./"),
            ("/%0D%0Ax:+y", "./"),
        ] {
            let response = server
                .request(&format!("POST /login?next={next}"), &[FORM_CONTENT, SAME_ORIGIN], "token=anna")
                .await;
            assert_eq!(between(&response.text, "location: ", "\r\n"), expected_location);
        }
    });
}

#[test]
fn slow_connections_from_one_client_do_not_block_other_clients() {
    run_async(async {
        let server = TestServer::with_status(healthy_status("edge", "a")).await;
        let mut idle_streams = Vec::new();
        let mut tls = server
            .tls
            .connect(server.address.ip().into(), server.connect([127, 0, 0, 2]).await)
            .await
            .unwrap();
        tls.write_all(b"GET / HTTP/1.1\r\nhost").await.unwrap();
        for _ in 1..100 {
            idle_streams.push(server.connect([127, 0, 0, 2]).await);
        }
        assert_eq!(server.request("GET /v1/status", &[VIEWER_TOKEN], "").await.status, 200);
        assert_eq!(server.error_count("too_many_connections").await, 100 - MAX_ANONYMOUS_PER_CLIENT);
        for mut stream in idle_streams {
            assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0);
        }
        drop(tls.read_to_end(&mut Vec::new()).await);
        assert_eq!(server.error_count("too_slow").await, MAX_ANONYMOUS_PER_CLIENT);
        assert_eq!(
            server.request_from([127, 0, 0, 2], "GET /v1/status", &[VIEWER_TOKEN], "").await.status,
            200
        );

        // A plain HTTP request is told to use HTTPS.
        let mut plain_stream = server.connect([127, 0, 0, 1]).await;
        let mut response = String::new();
        plain_stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        plain_stream.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("https://\n"), "{response}");
    });
}

#[test]
fn names_and_device_errors_are_escaped_in_html() {
    run_async(async {
        let mut status = serde_json::to_string(&healthy_status("edge", "a")).unwrap();
        for name in ["db", "bmc-b", "c", "member", "healthy"] {
            status = status.replace(&format!("\"{name}\""), &format!(r#""{name}\"><x-bad>""#));
        }
        let mut status: Status = serde_json::from_str(&status).unwrap();
        status.fence_paths[0].error = Some("`<x-bad>` <x-bad>".to_owned());
        status.alarms.push("run `palisade <x-bad>`".to_owned());
        let server = TestServer::with_status(status).await;
        let anna = server.log_in("anna").await;
        for path in ["/", "/hosts/b", "/orders/new?order=fence+b", "/?cluster=%3Cx-bad%3E"] {
            let page = server.request(&format!("GET {path}"), &[&anna], "").await.text;
            assert!(page.contains("&lt;x-bad&gt;") && !page.contains("<x-bad"), "{path}: {page}");
        }
    });
}

#[test]
fn importing_a_certificate_requires_its_matching_key() {
    let [identity, unrelated] = [0; 2].map(|_| TlsIdentity::self_signed(&["a".to_owned()]).unwrap());
    let with_bom_and_crlf =
        |text: &[u8]| format!("\u{feff}{}", String::from_utf8_lossy(text).replace('\n', "\r\n")).into_bytes();
    for (certificate, key, expected) in [
        (with_bom_and_crlf(&identity.certificate), with_bom_and_crlf(&identity.key), ""),
        (identity.certificate.clone(), unrelated.key.to_vec(), "the key does not belong to the certificate"),
        (identity.key.to_vec(), identity.key.to_vec(), "the certificate is not in PEM format"),
        (identity.certificate.clone(), Vec::new(), "the key is not in PEM format, or has a passphrase"),
    ] {
        assert_eq!(TlsIdentity::import(&certificate, &key).err().unwrap_or_default(), expected);
    }
    // One file with everything, as `openssl pkcs12 -nodes` writes it, but with another certificate first.
    let bundle =
        [b"Bag Attributes\n", &*unrelated.certificate, &*identity.key, &*identity.certificate].concat();
    let imported = TlsIdentity::import(&bundle, &bundle).unwrap();
    assert_eq!(fingerprint(&imported.certificate), fingerprint(&identity.certificate));
    assert!(
        !String::from_utf8_lossy(&imported.certificate).contains("PRIVATE KEY")
            && !String::from_utf8_lossy(&imported.key).contains("BEGIN CERT")
    );
    let names = ["a", "ha.example.org", "10.0.0.1", "fd00::1"].map(str::to_owned);
    assert_eq!(self_signed_names(&TlsIdentity::self_signed(&names).unwrap().certificate).unwrap(), names);
}
