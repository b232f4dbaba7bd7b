//! Tests of how requests are addressed and responses are parsed.

use serde_json::{Value, json};

use super::*;
use crate::status::{HostState, HostStatus};

fn response(status: u16, body: &Value) -> AgentResponse {
    AgentResponse { status, body: body.to_string().into_bytes() }
}

#[test]
fn a_request_for_another_host_keeps_its_own_query() {
    assert_eq!(missing_requirements(None).for_host("b").path_and_query(), "/v1/lacks?at=b");
    assert_eq!(
        missing_requirements(Some("power-down")).for_host("b").path_and_query(),
        "/v1/lacks?plan=power-down&at=b"
    );
}

#[test]
fn unknown_states_and_fields_are_preserved() {
    let host = HostStatus { state: "hibernating".into(), ..HostStatus::default() };
    let mut newer_status = json!(Status { host: "a".to_owned(), hosts: vec![host], ..Status::default() });
    newer_status["racks"] = json!(2);
    let (StatusWithVerdict { status: parsed, .. }, text) =
        cached_verdict().parse_response(&response(200, &newer_status)).unwrap();
    assert_eq!(parsed.hosts[0].state, HostState::Other("hibernating".to_owned()));
    assert_eq!(json!(parsed)["hosts"][0]["state"], "hibernating");
    assert_eq!(text, newer_status.to_string());
    assert!(matches!(
        status().for_host("b").parse_response(&response(200, &newer_status)),
        Err(AgentError::NotForwarded)
    ));
}

#[test]
fn only_a_4xx_error_rules_out_that_an_order_took_effect() {
    let request = order(OrderKind::Stop, &OrderBody::new("db", "test"));
    let rejected = OrderResponse::refused("no quorum");
    assert_eq!(request.parse_response(&response(409, &json!(rejected))).unwrap(), rejected);
    for (status, body, may_have_effect) in [
        (403, json!({ "error": "only root" }), false),
        (400, json!("no object"), false),
        (504, json!({ "error": "b has not answered" }), true),
        (200, json!({ "outcome": "queued" }), true),
    ] {
        let error = request.parse_response(&response(status, &body)).unwrap_err();
        assert_eq!(error.may_have_taken_effect(), may_have_effect, "{status}: {error}");
    }
}
