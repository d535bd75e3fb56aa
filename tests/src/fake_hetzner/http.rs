//! The fake API's HTTP layer: authentication, fault injection and routing.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use forest_basics::wait::Poller;
use serde_json::{Value, json};

use super::faults::InjectedApiFault;
use super::world::{ApiErrorResponse, FakeHetznerProject, RecordedApiRequest};
use super::{
    FakeHetznerHandlerState, TOKEN, boxes, catalogue, keys, load_balancers, networks, servers, zones,
};

/// Interval at which a request held back by fault injection checks whether it has been released.
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A handler's result: the HTTP status and the body, which is null for 204.
pub(super) type HandlerResult = Result<(u16, Value), ApiErrorResponse>;

pub(super) fn router(shared: Arc<FakeHetznerHandlerState>) -> Router {
    Router::new().fallback(handle).with_state(shared)
}

async fn handle(
    State(shared): State<Arc<FakeHetznerHandlerState>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let path = uri.path().strip_prefix("/v1").unwrap_or_default().to_owned();
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let request = RecordedApiRequest {
        method: method.to_string(),
        path: path.clone(),
        query: uri.query().unwrap_or_default().to_owned(),
        body: body.clone(),
    };
    let (fault, within_rate_limit, authorized) = {
        let mut project = shared.project();
        let authorized =
            headers.get(header::AUTHORIZATION).is_some_and(|value| value == &format!("Bearer {TOKEN}"));
        (project.record_request(request), project.consume_rate_limit(), authorized)
    };
    if fault == Some(InjectedApiFault::Hold) {
        let is_released =
            || async { shared.project().fault_rules.iter().all(|rule| rule.fault != InjectedApiFault::Hold) };
        Poller::without_timeout(HOLD_POLL_INTERVAL).until_true(is_released).await;
    }
    let reject = |status, code: &'static str| Err((status, code, format!("refused: {code}")));
    let result = match &fault {
        Some(InjectedApiFault::Hang) => std::future::pending().await,
        Some(InjectedApiFault::ProxyErrorPage(status)) => {
            let status = StatusCode::from_u16(*status).unwrap_or_default();
            return (status, "<html><h1>a proxy's page</h1></html>").into_response();
        }
        Some(InjectedApiFault::Reject(status, code)) => reject(*status, code),
        _ if !authorized => reject(401, "unauthorized"),
        _ if !within_rate_limit => reject(429, "rate_limit_exceeded"),
        _ => dispatch(&shared, method.as_str(), &path, &parse_query(uri.query()), &body),
    };
    match fault {
        Some(InjectedApiFault::HangAfterExecuting) => std::future::pending().await,
        Some(InjectedApiFault::LostResponse) => truncated_response(),
        _ => respond(&shared.project(), result),
    }
}

fn respond(project: &FakeHetznerProject, result: HandlerResult) -> Response {
    let (status, body) = result.unwrap_or_else(|(status, code, message)| {
        (status, json!({"error": {"code": code, "message": message, "details": {}}}))
    });
    let status = StatusCode::from_u16(status).unwrap_or_default();
    let (limit, remaining) = project.rate_limit;
    let headers = [
        ("ratelimit-limit", limit.to_string()),
        ("ratelimit-remaining", remaining.to_string()),
        ("ratelimit-reset", "1795377600".to_owned()),
    ];
    match body {
        Value::Null => (status, headers).into_response(),
        body => (status, headers, axum::Json(body)).into_response(),
    }
}

/// Returns a response whose connection breaks in the middle of the body.
fn truncated_response() -> Response {
    let part = Ok(Bytes::from_static(b"{"));
    let end = Err(std::io::Error::other("injected connection loss"));
    Body::from_stream(futures::stream::iter([part, end])).into_response()
}

fn dispatch(
    shared: &Arc<FakeHetznerHandlerState>,
    method: &str,
    path: &str,
    query: &[(String, String)],
    body: &Value,
) -> HandlerResult {
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    let number = |text: &str| text.parse::<u64>().unwrap_or_default();
    match (method, parts.as_slice()) {
        ("GET", ["pricing"]) => Ok((200, catalogue::pricing())),
        ("GET", ["actions"]) if query.iter().all(|(key, _)| key != "id") => {
            Err((410, "deprecated_api_endpoint", "actions must be queried by id".to_owned()))
        }
        ("GET", [kind] | ["storage_boxes", kind @ "actions"]) => {
            Ok((200, list_page(&shared.project(), kind, query)))
        }
        ("GET", ["storage_boxes", id, kind @ "subaccounts"]) => {
            let box_query = [query, &[("storage_box".to_owned(), (*id).to_owned())]].concat();
            Ok((200, list_page(&shared.project(), kind, &box_query)))
        }
        ("POST", ["storage_boxes", id, "subaccounts"]) => boxes::create_subaccount(shared, number(id), body),
        ("DELETE", ["storage_boxes", id, "subaccounts", account]) => {
            boxes::delete_subaccount(shared, number(id), number(account))
        }
        ("POST", ["storage_boxes", id, "subaccounts", account, "actions", "update_access_settings"]) => {
            boxes::update_subaccount_access(&mut shared.project(), number(id), number(account), body)
        }
        ("DELETE", ["storage_boxes", id]) => boxes::delete(&mut shared.project(), number(id)),
        ("POST", ["storage_boxes"]) => boxes::create(shared, body),
        ("POST", ["storage_boxes", id, "actions", action_name]) => {
            boxes::run_action(&mut shared.project(), number(id), action_name, body)
        }
        ("POST", ["servers"]) => servers::create(shared, body),
        ("PUT", ["servers", id]) => {
            let mut project = shared.project();
            project.get("servers", number(id))?;
            project.update("servers", number(id), body.clone());
            Ok((200, json!({"server": project.get("servers", number(id))?})))
        }
        ("DELETE", ["servers", id]) => servers::delete(shared, number(id)),
        ("POST", ["servers", id, "actions", "poweroff"]) => servers::power_off(shared, number(id)),
        ("POST", ["servers", id, "actions", "poweron"]) => {
            servers::power_on(&mut shared.project(), number(id))
        }
        ("POST", ["servers", id, "actions", "rebuild"]) => servers::rebuild(shared, number(id), body),
        ("GET", ["zones", id, kind @ "rrsets"]) => {
            let zone_query = [query, &[("zone".to_owned(), (*id).to_owned())]].concat();
            Ok((200, list_page(&shared.project(), kind, &zone_query)))
        }
        ("POST", ["zones", id, "rrsets", name, kind, "actions", action]) => {
            zones::change_records(&mut shared.project(), number(id), [name, kind, action], body)
        }
        ("POST", ["load_balancers"]) => load_balancers::create(&mut shared.project(), body),
        ("POST", ["load_balancers", id, "actions", action]) => {
            load_balancers::change(&mut shared.project(), number(id), action, body)
        }
        ("DELETE", ["load_balancers", id]) => load_balancers::delete(&mut shared.project(), number(id)),
        ("POST", ["networks"]) => networks::create(&mut shared.project(), body),
        ("DELETE", ["networks", id]) => networks::delete(&mut shared.project(), number(id)),
        ("POST", ["zones"]) => zones::create(&mut shared.project(), body),
        ("DELETE", ["zones", id]) => zones::delete(&mut shared.project(), number(id)),
        ("POST", ["ssh_keys"]) => keys::create_key(&mut shared.project(), body),
        ("POST", ["firewalls"]) => keys::create_firewall(&mut shared.project(), body),
        ("POST", ["firewalls", id, "actions", action_name]) => {
            keys::firewall_action(&mut shared.project(), number(id), action_name, body)
        }
        ("POST", ["placement_groups"]) => keys::create_placement_group(&mut shared.project(), body),
        ("DELETE", [kind, id]) => keys::delete(&mut shared.project(), kind, number(id)),
        _ => Err((404, "not_found", format!("unknown endpoint {method} {path}"))),
    }
}

/// Returns one page of a resource listing of the fake Hetzner API.
fn list_page(project: &FakeHetznerProject, kind: &str, query: &[(String, String)]) -> Value {
    let number = |key: &str, default: usize| {
        let value = query.iter().find(|(k, _)| k == key).and_then(|(_, v)| v.parse().ok());
        value.unwrap_or(default).max(1)
    };
    let matching = project.select(kind, query);
    let page = number("page", 1);
    let per_page = number("per_page", 25).min(project.max_page_size);
    let last = matching.len().div_ceil(per_page).max(1);
    let next = (page < last).then_some(page + 1);
    let items: Vec<Value> = matching.iter().skip((page - 1) * per_page).take(per_page).cloned().collect();
    json!({kind: items, "meta": {"pagination": {"page": page, "per_page": per_page,
        "previous_page": (page > 1).then(|| page - 1), "next_page": next, "last_page": last,
        "total_entries": matching.len()}}})
}

fn parse_query(text: Option<&str>) -> Vec<(String, String)> {
    let url = url::Url::parse(&format!("http://x/?{}", text.unwrap_or_default()));
    url.map(|url| url.query_pairs().into_owned().collect()).unwrap_or_default()
}
