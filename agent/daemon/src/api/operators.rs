//! Authorises orders (operators' commands) from a caller that is not root, such as the web UI (SAFE-7).
//!
//! Such a caller presents the secret tokens of one or more operators. The role of each token must allow the
//! order, and the configuration can require two different operators for dangerous orders.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::time::SystemTime;

use hyper::StatusCode;
use palisade_client::order::operators_needed;
use palisade_client::tokens::{TokenRole, TokenStore};
use palisade_client::{NEEDS_SECOND_OPERATOR_STATUS, RestorePoint, join_with_and};
use palisade_config::OrderKind;

use super::ApiCaller;
use super::http::ApiError;
use super::orders::{OrderMode, OrderRoute};
use super::state::{ApiState, DiskArea, READ_TIMEOUT};

/// Checks the tokens in `secrets`. On success, returns `caller` with the rights of root and the names of the
/// operators.
pub(super) async fn authorize_by_tokens(
    secrets: Vec<String>,
    route: &OrderRoute,
    restore_point: Option<&RestorePoint>,
    caller: ApiCaller,
    state: &ApiState,
) -> Result<ApiCaller, ApiError> {
    let config =
        state.peers.config().ok_or_else(|| ApiError::unavailable("the agent is starting".to_owned()))?;
    let needed = match &config.cluster.signed_orders {
        Some(policy) if route.mode == OrderMode::Execute => {
            operators_needed(policy, route.kind, restore_point)
        }
        // Previewing an order changes nothing, so one operator is always enough for it.
        Some(_) | None => 1,
    };
    let tokens = read_tokens(state).await?;
    match check_operators(&tokens, &secrets, route.kind, needed, SystemTime::now()) {
        Ok(names) => Ok(ApiCaller { uid: 0, operators: Some(names.into()), ..caller }),
        Err(refusal) => {
            tracing::warn!("a command of {caller} was not carried out: {}", refusal.message);
            Err(refusal)
        }
    }
}

pub(super) async fn read_tokens(state: &ApiState) -> Result<TokenStore, ApiError> {
    let read = || TokenStore::read(palisade_client::tokens::TOKENS_FILE.as_ref());
    let tokens = state.run_disk_operation(DiskArea::Settings, READ_TIMEOUT, read).await?;
    tokens.map_err(ApiError::unavailable)
}

/// Checks that every secret belongs to a valid token that may give this kind of order, and that the tokens
/// belong to at least `needed` different operators. Returns their names joined with "and".
pub(super) fn check_operators(
    tokens: &TokenStore,
    secrets: &[String],
    kind: OrderKind,
    needed: usize,
    now: SystemTime,
) -> Result<String, ApiError> {
    if TokenRole::needed_for(kind).is_none() {
        return Err(ApiError::forbidden(format!("only root on a host may run the command `{}`", kind.name)));
    }
    let mut names: Vec<&str> = Vec::new();
    for secret in secrets {
        let token =
            tokens.authenticate(secret, now).map_err(|error| ApiError::forbidden(error.to_string()))?;
        if !token.role.can_give(kind) {
            return Err(ApiError::forbidden(format!(
                "the token of {} has the role {}, which does not permit this command",
                token.name, token.role
            )));
        }
        if !names.iter().any(|name| name.eq_ignore_ascii_case(&token.name)) {
            names.push(&token.name);
        }
    }
    if names.len() < needed {
        let status = StatusCode::from_u16(NEEDS_SECOND_OPERATOR_STATUS).unwrap_or(StatusCode::FORBIDDEN);
        return Err(ApiError::new(
            status,
            format!(
                "`{}` needs two operators, but only {} has requested it",
                kind.name,
                join_with_and(&names)
            ),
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
        let token = |name: &str, role, expires_at_unix_s| Token {
            name: name.into(),
            role,
            sha256: hash_secret(name),
            expires_at_unix_s,
        };
        let tokens = vec![
            token("anna", TokenRole::Operate, 101),
            token("bert", TokenRole::Operate, u64::MAX),
            token("admin", TokenRole::Admin, 101),
            token("viewer", TokenRole::View, 101),
            token("driller", TokenRole::Drill, 101),
            token("old", TokenRole::Operate, 100),
        ];
        let tokens = TokenStore { tokens };
        let now = palisade_os::time::from_unix_seconds(100);
        for (secrets, kind, needed, expected) in [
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
            let result = check_operators(&tokens, &secrets, kind, needed, now);
            assert_eq!(result.as_deref().map_err(|refusal| refusal.status.as_u16()), expected, "{secrets:?}");
        }
    }
}
