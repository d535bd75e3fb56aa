//! The HTTP server of `morpheus open`. It listens on loopback and only reads.
//!
//! Other users of this machine, other apps on a phone and other web pages can all reach a loopback port, so the path of
//! the page is a random token. A cookie would not do, because browsers send it to every port of a host.

use std::future::IntoFuture as _;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use forest_basics::reason::Reason;
use forest_core::diagnosis::ForestReach;
use forest_core::status_page::widgets::MessageRenderer;
use jiff::Timestamp;
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::collector::PageDataReader;
use super::view::{adapt_message, build_page, forest_state};
use crate::error::CliError;
use crate::ui::Ui;

/// The running server. It stops accepting connections when it is dropped.
pub(super) struct LocalPageServer {
    /// The address of the page.
    pub(super) url: String,
    /// An address that redirects to the page once. The browser gets this one, because other users can read its arguments.
    pub(super) single_use_url: String,
    /// Dropping the set stops the server.
    _task: JoinSet<io::Result<()>>,
}

struct PageHandlerState {
    page_path: String,
    single_use_path: String,
    has_redirected: AtomicBool,
    reader: PageDataReader,
    ui: Ui,
}

impl LocalPageServer {
    /// Starts serving at `port` of 127.0.0.1, or at any free port.
    ///
    /// # Errors
    /// Fails with `port_taken` if the port cannot be bound.
    pub(super) async fn start(port: Option<u16>, reader: PageDataReader, ui: Ui) -> Result<Self, CliError> {
        let port = port.unwrap_or(0);
        let listen_error = |err: io::Error| {
            let message = format!("failed to listen on 127.0.0.1:{port}: {err}");
            CliError::new(Reason::PortTaken, message).with_next("choose another port with --port")
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;

        let state = PageHandlerState {
            page_path: random_path(),
            single_use_path: random_path(),
            has_redirected: AtomicBool::new(false),
            reader,
            ui,
        };
        let url = format!("http://{address}{}", state.page_path);
        let single_use_url = format!("http://{address}{}", state.single_use_path);

        let router = Router::new().fallback(get(respond)).with_state(Arc::new(state));
        let task = JoinSet::from_iter([axum::serve(listener, router).into_future()]);
        Ok(Self { url, single_use_url, _task: task })
    }
}

fn random_path() -> String {
    format!("/{:032x}", rand::random::<u128>())
}

async fn respond(State(state): State<Arc<PageHandlerState>>, uri: Uri) -> Response {
    // Digests are compared, so that the response time does not reveal a matching prefix.
    let requested = Sha256::digest(uri.path());
    if requested == Sha256::digest(&state.page_path) {
        let page_data = state.reader.read().await;
        // The node that a `nats` command names must be one that runs now.
        state.ui.set_forest_reach(ForestReach::of(&forest_state(&page_data)));
        let adapt = |message: &str, node: Option<&str>| adapt_message(&state.ui, message, node);
        let page = build_page(&page_data, Timestamp::now(), MessageRenderer { adapt: &adapt });
        return page.to_http_response().into_response();
    }
    if requested == Sha256::digest(&state.single_use_path)
        && !state.has_redirected.swap(true, Ordering::Relaxed)
    {
        return Redirect::to(&state.page_path).into_response();
    }
    (StatusCode::FORBIDDEN, "Open the full address that morpheus printed.\n").into_response()
}
