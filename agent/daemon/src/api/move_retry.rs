//! Prepares an operator's move to a host on which the workload has failed too often.
//!
//! A heartbeat says that a host refuses a workload, but not why, so the engine rejects such a move. This module asks the target for its
//! reasons. If there are only earlier failures, it clears them as `palisade workload start` does, and waits until the target accepts the
//! workload. The engine then judges the move as any other, so the workload never stops for a host that still refuses it.

use std::time::Duration;

use palisade_client::move_retry::refuses_only_for_failures;
use palisade_client::order::UnresolvedOrder;
use palisade_config::OrderKind;
use palisade_core::status::{LocalWorkloadState, WorkloadStatus};
use palisade_proto::Time;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::routes::{ApiError, ApiState, ask_run_loop, read_status};
use super::{ApiCaller, ApiRequest, OperatorOrder, OrderResponse, PowerCheck, forecast};

/// The limit for the targets' statuses, and again for their next heartbeats. Both together leave time for the order before its deadline.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
const _: () = assert!(2 * STEP_TIMEOUT.as_millis() < crate::order_deadline::ANSWER_TIMEOUT.as_millis());
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Clears the failures that stand in the way of a move. Returns an outcome if the move needs no order any more.
pub(super) async fn clear_failures_for_move(
    wanted: &UnresolvedOrder,
    by: &ApiCaller,
    given: Time,
    shared: &ApiState,
) -> Result<Option<OrderResponse>, ApiError> {
    let own = read_status(shared).await?;
    let is_target =
        |host: &String| *host != own.host && (wanted.target_host.is_empty() || *host == wanted.target_host);
    let is_blocked = |state: &WorkloadStatus| {
        state.local_state == LocalWorkloadState::Running
            && state.should_run()
            && state.takeover_candidates.as_ref().is_some_and(|hosts| !hosts.iter().any(is_target))
    };
    if !own.workload_named(&wanted.subject).is_some_and(is_blocked) {
        return Ok(None);
    }
    let targets = own.view.iter().filter(|host| is_target(host));
    let search = timeout(STEP_TIMEOUT, host_with_failures(targets, &wanted.subject, shared));
    let Ok(Some(target)) = search.await else { return Ok(None) };
    // The order below must not undo a stop that another operator has given meanwhile.
    if !read_status(shared).await?.workload_named(&wanted.subject).is_some_and(is_blocked) {
        return Ok(None);
    }

    let reason = format!("try again on {target}, for a move");
    let start =
        UnresolvedOrder { kind: OrderKind::Start, target_host: String::new(), reason, ..wanted.clone() };
    let (reply, answer) = oneshot::channel();
    let order = OperatorOrder {
        action: start,
        statement: None,
        power_check: PowerCheck::default(),
        caller: by.clone(),
        received_at: given,
        reply,
    };
    if !matches!(
        ask_run_loop(shared, ApiRequest::Order(order), answer).await?,
        OrderResponse::Accepted { .. }
    ) {
        // The move is refused for the same reason, such as a lost quorum.
        return Ok(None);
    }

    let deadline = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < deadline {
        let now = read_status(shared).await?;
        let Some(state) = now.workload_named(&wanted.subject) else { break };
        // A drained host gives the workload away as soon as another host accepts it.
        if state.should_run()
            && matches!(state.local_state, LocalWorkloadState::Stopping | LocalWorkloadState::Stopped)
        {
            let message =
                format!("workload {} leaves {}, and may run on {target} again", wanted.subject, now.host);
            return Ok(Some(OrderResponse::Accepted { message }));
        }
        if !is_blocked(state) {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}

/// One of these hosts that refuses the workload only because of its failures. A host that does not answer is left out.
async fn host_with_failures(
    hosts: impl Iterator<Item = &String>,
    workload: &str,
    shared: &ApiState,
) -> Option<String> {
    let mut questions: JoinSet<_> =
        hosts.map(|host| forecast::fetch_status(host.clone(), shared.peers.clone())).collect();
    while let Some(answer) = questions.join_next().await {
        if let Ok(Some(there)) = answer
            && refuses_only_for_failures(&there, workload)
        {
            return Some(there.host);
        }
    }
    None
}
