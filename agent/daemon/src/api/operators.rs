//! Orders of a caller that is not root, such as the page: the operators show their tokens (SAFE-7).

use std::time::SystemTime;

use hyper::StatusCode;
use palisade_client::order::operators_needed;
use palisade_client::tokens::{TokenRole, TokenStore};
use palisade_client::{NEEDS_SECOND_OPERATOR_STATUS, RestorePoint, join_with_and};
use palisade_config::OrderKind;

use super::ApiCaller;
use super::routes::{ApiError, ApiState, DiskArea, READ_TIMEOUT};

/// The caller as which the order is carried out. `is_given`: the caller does not only ask what the order would take away.
pub(super) async fn authorize_by_tokens(
    secrets: Vec<String>,
    verb: OrderKind,
    at: Option<&RestorePoint>,
    is_given: bool,
    caller: ApiCaller,
    shared: &ApiState,
) -> Result<ApiCaller, ApiError> {
    let unavailable = |what: String| ApiError(StatusCode::SERVICE_UNAVAILABLE, what);
    let membership = shared.peers.config().ok_or_else(|| unavailable("the agent is starting".to_owned()))?;
    let needed = membership
        .cluster
        .signed_orders
        .as_ref()
        .filter(|_| is_given)
        .map_or(1, |orders| operators_needed(orders, verb, at));
    let tokens = read_tokens(shared).await?;
    match check_operators(&tokens, &secrets, verb, needed, SystemTime::now()) {
        Ok(names) => Ok(ApiCaller { uid: 0, operators: Some(names.into()), ..caller }),
        Err(refusal) => {
            tracing::warn!("a command of {caller} was not carried out: {}", refusal.1);
            Err(refusal)
        }
    }
}

pub(super) async fn read_tokens(shared: &ApiState) -> Result<TokenStore, ApiError> {
    let read = || TokenStore::read(palisade_client::tokens::TOKENS_FILE.as_ref());
    let tokens = shared.run_disk_operation(DiskArea::Settings, READ_TIMEOUT, read).await?;
    tokens.map_err(|why| ApiError(StatusCode::SERVICE_UNAVAILABLE, why))
}

/// Which orders a token may give, and how many operators an order needs.
pub(super) fn check_operators(
    tokens: &TokenStore,
    secrets: &[String],
    verb: OrderKind,
    needed: usize,
    now: SystemTime,
) -> Result<String, ApiError> {
    let forbidden = |what: String| ApiError(StatusCode::FORBIDDEN, what);
    if TokenRole::needed_for(verb).is_none() {
        return Err(forbidden(format!("only root on a host may give the command `{}`", verb.name)));
    }
    let mut names: Vec<&str> = Vec::new();
    for secret in secrets {
        let token = tokens.authenticate(secret, now).map_err(|rejected| forbidden(rejected.to_string()))?;
        if !token.role.can_give(verb) {
            return Err(forbidden(format!(
                "the token of {} has the role {}, which may not give this command",
                token.name, token.role
            )));
        }
        if !names.iter().any(|name| name.eq_ignore_ascii_case(&token.name)) {
            names.push(&token.name);
        }
    }
    if names.len() < needed {
        let status = StatusCode::from_u16(NEEDS_SECOND_OPERATOR_STATUS).unwrap_or(StatusCode::FORBIDDEN);
        return Err(ApiError(
            status,
            format!("`{}` needs two operators, and only {} has given it", verb.name, join_with_and(&names)),
        ));
    }
    Ok(join_with_and(&names))
}

#[cfg(test)]
mod tests {

    use palisade_client::tokens::{Token, hash_secret};

    use super::*;

    #[test]
    fn safe_7_an_order_needs_valid_tokens_of_enough_operators() {
        let token = |name: &str, role, expires_s| Token {
            name: name.into(),
            role,
            sha256: hash_secret(name),
            expires_at_unix_s: expires_s,
        };
        let tokens = vec![
            token("anna", TokenRole::Operate, 101),
            token("bert", TokenRole::Operate, u64::MAX),
            token("admin", TokenRole::Admin, 101),
            token("viewer", TokenRole::View, 101),
            token("driller", TokenRole::Drill, 101),
            token("old", TokenRole::Operate, 100),
        ];
        let (tokens, now) = (TokenStore { tokens }, palisade_os::time::from_unix_seconds(100));
        for (secrets, verb, needed, expected) in [
            (&["anna"][..], OrderKind::Fence, 1, Ok("anna")),
            (&[" AN-NA\r\n"], OrderKind::Fence, 1, Ok("anna")),
            (&["anna", "bert"], OrderKind::Fence, 2, Ok("anna and bert")),
            (&["anna"], OrderKind::Fence, 2, Err(428)),
            (&["anna", "Anna"], OrderKind::Fence, 2, Err(428)),
            (&["anna", "viewer"], OrderKind::Fence, 1, Err(403)),
            (&["anna", "stranger"], OrderKind::Fence, 1, Err(403)),
            (&["driller"], OrderKind::DrillHost, 1, Ok("driller")),
            (&["driller"], OrderKind::Fence, 1, Err(403)),
            (&["driller"], OrderKind::PlanRun, 1, Err(403)),
            (&["anna"], OrderKind::Exempt, 1, Err(403)),
            (&["anna"], OrderKind::Move, 1, Ok("anna")),
            (&["old"], OrderKind::Fence, 1, Err(403)),
            (&[&*hash_secret("anna")], OrderKind::Fence, 1, Err(403)),
            (&["anna", "bert"], OrderKind::Confirm, 1, Err(403)),
            (&["admin"], OrderKind::Confirm, 1, Ok("admin")),
            (&["admin"], OrderKind::Fence, 2, Err(428)),
            (&["admin"], OrderKind::AcceptLoss, 1, Err(403)),
            (&["anna", "bert"], OrderKind::AcceptLoss, 1, Err(403)),
        ] {
            let secrets: Vec<String> = secrets.iter().map(|secret| (*secret).to_owned()).collect();
            let found = check_operators(&tokens, &secrets, verb, needed, now);
            assert_eq!(found.as_deref().map_err(|refusal| refusal.0.as_u16()), expected, "{secrets:?}");
        }
    }
}
