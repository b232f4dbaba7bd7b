//! Lets an operator move a workload to a host that has stopped accepting it after repeated failures.
//!
//! Such a host announces in its heartbeats that it refuses the workload, so the move would be rejected. The
//! heartbeats do not give a reason. This module therefore asks the target host. If earlier failures are the
//! only reason, this module resets the failure count with a start order, as `palisade workload start` does,
//! and waits until the target accepts the workload. The move is then checked like any other, so a workload is
//! never stopped for a host that still refuses it.

use std::time::Duration;

use palisade_client::move_retry::refuses_only_for_failures;
use palisade_client::order::UnresolvedOrder;
use palisade_config::OrderKind;
use palisade_core::status::{LocalWorkloadState, WorkloadStatus};
use palisade_proto::Time;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::http::ApiError;
use super::state::{ApiState, ask_run_loop, read_status};
use super::{ApiCaller, ApiRequest, OperatorOrder, OrderResponse, PowerCheck, forecast};

/// The timeout for each of two steps: fetching the statuses of the target hosts, and waiting until one of
/// them accepts the workload. Both steps together must leave time to execute the move before the order
/// expires.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
const _: () = assert!(2 * STEP_TIMEOUT.as_millis() < crate::order_deadline::ANSWER_TIMEOUT.as_millis());
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Clears the failures that block the move in `order`. Returns a response if the workload has already begun
/// to move as a result, and `None` if the order still has to be executed.
pub(super) async fn clear_failures_for_move(
    order: &UnresolvedOrder,
    caller: &ApiCaller,
    received_at: Time,
    state: &ApiState,
) -> Result<Option<OrderResponse>, ApiError> {
    let own_status = read_status(state).await?;
    let is_target = |host: &String| {
        *host != own_status.host && (order.target_host.is_empty() || *host == order.target_host)
    };
    let is_blocked = |workload: &WorkloadStatus| {
        workload.local_state == LocalWorkloadState::Running
            && workload.should_run()
            && workload.takeover_candidates.as_ref().is_some_and(|hosts| !hosts.iter().any(is_target))
    };
    if !own_status.workload_named(&order.subject).is_some_and(is_blocked) {
        return Ok(None);
    }
    let targets = own_status.view.iter().filter(|host| is_target(host));
    let search = timeout(STEP_TIMEOUT, find_host_blocked_by_failures(targets, &order.subject, state));
    let Ok(Some(target)) = search.await else { return Ok(None) };
    // Check the status again. Another operator may have stopped the workload in the meantime, and the start
    // order below must not undo that.
    if !read_status(state).await?.workload_named(&order.subject).is_some_and(is_blocked) {
        return Ok(None);
    }

    let reason = format!("retry on {target} for a move");
    let start =
        UnresolvedOrder { kind: OrderKind::Start, target_host: String::new(), reason, ..order.clone() };
    let (reply, answer) = oneshot::channel();
    let start_order = OperatorOrder {
        action: start,
        statement: None,
        power_check: PowerCheck::default(),
        caller: caller.clone(),
        received_at,
        reply,
    };
    let response = ask_run_loop(state, ApiRequest::Order(start_order), answer).await?;
    if !matches!(response, OrderResponse::Accepted { .. }) {
        // The move will be refused for the same reason, such as a lost quorum.
        return Ok(None);
    }

    let deadline = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < deadline {
        let status = read_status(state).await?;
        let Some(workload) = status.workload_named(&order.subject) else { break };
        // If this host is being drained, it stops the workload as soon as another host can take it. The move
        // has then already begun.
        if workload.should_run()
            && matches!(workload.local_state, LocalWorkloadState::Stopping | LocalWorkloadState::Stopped)
        {
            let message = format!(
                "workload {} is moving off {}, and may run on {target} again",
                order.subject, status.host
            );
            return Ok(Some(OrderResponse::Accepted { message }));
        }
        if !is_blocked(workload) {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}

/// Returns one of `hosts` that refuses the workload only because of its earlier failures. Hosts that do not
/// answer are skipped.
async fn find_host_blocked_by_failures(
    hosts: impl Iterator<Item = &String>,
    workload: &str,
    state: &ApiState,
) -> Option<String> {
    let mut requests: JoinSet<_> =
        hosts.map(|host| forecast::fetch_status(host.clone(), state.peers.clone())).collect();
    while let Some(answer) = requests.join_next().await {
        if let Ok(Some(status)) = answer
            && refuses_only_for_failures(&status, workload)
        {
            return Some(status.host);
        }
    }
    None
}
