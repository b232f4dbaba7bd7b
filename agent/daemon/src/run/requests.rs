//! Answers the requests that the local API sends to the run loop.
//!
//! An *order* is an operator's command, such as "fence host b". The API has already checked that the caller
//! may give it. This module resolves the names in the order and passes it to the *engine*, the state machine
//! that makes the agent's decisions, which accepts or refuses it.

use std::time::SystemTime;

use palisade_client::order::UnresolvedOrder;
use palisade_core::action::OrderRequest;
use palisade_core::status::{DepartureKind, Forecast, Status};
use palisade_core::{EngineInput, record};
use palisade_proto::Time;
use tokio::sync::oneshot;

use super::reload::ReloadCause;
use super::{Agent, replicas};
use crate::api::{ApiRequest, ForecastQuery, OperatorOrder, OrderResponse, ReceivedRemoteOrder};
use crate::identity::boottime_ms;
use crate::order_deadline::check_deadline;

impl Agent {
    /// Handles a request. Sending a reply fails only if the client has disconnected, so that error is
    /// ignored.
    pub(super) fn handle_api_request(&mut self, request: ApiRequest, now: Time) {
        match request {
            ApiRequest::Status { reply } => drop(reply.send(self.status(now))),
            ApiRequest::Order(order) => {
                let response = self.handle_operator_order(&order, now);
                drop(order.reply.send(response));
            }
            ApiRequest::PreviewLosses { order, statuses, reply } => {
                drop(reply.send(self.preview_losses(order, &statuses, now)));
            }
            ApiRequest::FindExecutingHost { order, reply } => {
                drop(reply.send(self.executing_host_name(order, now)));
            }
            ApiRequest::Forecast { query, statuses, reply } => {
                let forecasts = match query {
                    ForecastQuery::EachMemberCrash => self.renew_forecast(&statuses, now),
                    ForecastQuery::Departure { host, site, departure } => {
                        let forecast = self.forecast_departure(host, site, departure, &statuses, now);
                        forecast.into_iter().collect()
                    }
                };
                drop(reply.send(forecasts));
            }
            ApiRequest::RecordEvent(event) => self.record_event(None, event),
            ApiRequest::Reload { reason, reply } => self.handle_reload_request(reason, reply),
            ApiRequest::RemoteOrder(order) => self.handle_remote_order(order, now),
        }
    }

    fn handle_operator_order(&mut self, order: &OperatorOrder, now: Time) -> OrderResponse {
        if let Err(message) = check_deadline(order.received_at, Time(boottime_ms())) {
            tracing::warn!(order = ?order.action, "an operator's command was not carried out: {message}");
            return OrderResponse::refused(message);
        }
        let mut request = match order.action.clone().into_request(&self.cluster, order.caller.to_string()) {
            Ok(request) => request,
            Err(response) => return response,
        };
        // When an operator accepts the loss of writes, the remaining data gets a random id that distinguishes
        // it from the discarded replicas. The engine has no source of randomness, so the id is generated
        // here.
        if let OrderRequest::AcceptLoss { generation_nonce, .. } = &mut request {
            match replicas::new_generation_nonce() {
                Ok(nonce) => *generation_nonce = nonce,
                Err(error) => return OrderResponse::refused(error),
            }
        }
        if let OrderRequest::ConfirmDead { host, reason, statement, .. } = &mut request {
            *statement = self.check_confirmation(*host, order, now);
            if let Some(override_note) = order.power_check.describe_override() {
                *reason = format!("{reason}; {override_note}");
            }
        }
        self.submit_order(EngineInput::Request(request), now)
    }

    /// Handles a signed order that has arrived through the MQTT broker. Even an order that has failed a check
    /// is passed to the engine, so that the refusal is recorded.
    fn handle_remote_order(&mut self, order: ReceivedRemoteOrder, now: Time) {
        let ReceivedRemoteOrder { action, ordered_by, description, signed_text, received_at, reply } = order;
        let request = action.and_then(|action| {
            check_deadline(received_at, Time(boottime_ms()))?;
            action.into_request(&self.cluster, ordered_by.clone()).map_err(OrderResponse::message)
        });
        let order = palisade_core::action::ReceivedRemoteOrder {
            request,
            signed_by: ordered_by,
            description,
            signed_text,
        };
        let response = self.submit_order(EngineInput::RemoteOrder(order), now);
        drop(reply.send(response));
    }

    fn submit_order(&mut self, order: EngineInput, now: Time) -> OrderResponse {
        match self.engine.handle(order, now) {
            Ok(message) => OrderResponse::Accepted { message },
            Err(message) => OrderResponse::refused(message),
        }
    }

    /// Starts a configuration reload. `reply` receives the result when the reload has finished, or an error
    /// at once if it cannot start.
    fn handle_reload_request(&mut self, reason: Option<String>, reply: oneshot::Sender<OrderResponse>) {
        if let Err(message) = self.begin_reload(ReloadCause::OperatorRequest) {
            drop(reply.send(OrderResponse::refused(message)));
            return;
        }
        self.reload_reply = Some(reply);
        if let Some(reason) = reason {
            self.record_event(None, Box::new(record::Configuration { outcome: reason }.into()));
        }
    }

    /// Describes the data or the redundancy that would be lost if `order` were executed.
    fn preview_losses(&mut self, order: UnresolvedOrder, statuses: &[Status], now: Time) -> Vec<String> {
        // An unknown host or workload is not an error in a preview. The operator gets that error on giving
        // the order itself.
        let Ok(request) = order.into_request(&self.cluster, String::new()) else { return Vec::new() };
        if let OrderRequest::AcceptLoss { workload, .. } = request {
            return replicas::describe_lost_writes(&self.status(now), workload, SystemTime::now());
        }
        self.engine.protection_losses(&request, Some(statuses), now)
    }

    /// Returns the other host that has to execute `order`, or `None` if this host should execute or refuse
    /// it.
    fn executing_host_name(&self, order: UnresolvedOrder, now: Time) -> Option<String> {
        let request = order.into_request(&self.cluster, String::new()).ok()?;
        let host = self.engine.executing_host(&request, now)?;
        Some(self.cluster.host(host)?.name.clone())
    }

    /// Predicts what happens if a host, or all hosts of a site, fail or leave the cluster. Returns `None` if
    /// no configured host matches.
    fn forecast_departure(
        &self,
        host_name: Option<String>,
        site: Option<String>,
        departure: DepartureKind,
        statuses: &[Status],
        now: Time,
    ) -> Option<Forecast> {
        let mut departing_hosts = Vec::new();
        for host in &self.cluster.hosts {
            if Some(&host.name) == host_name.as_ref() || (site.is_some() && host.site == site) {
                departing_hosts.push(host.id);
            }
        }
        if departing_hosts.is_empty() {
            return None;
        }
        Some(self.engine.forecast(&departing_hosts, departure, statuses, now))
    }
}
