//! Serves HTTP/1 on one connection, with or without TLS.

use std::net::SocketAddr;

use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::AcceptedConnection;
use super::timeout::{ConnTimeouts, TimeoutStream};
use super::tls::{TLS_HANDSHAKE_BYTE, TlsAcceptorCache};

/// Maximum size of a request head, in bytes.
const MAX_REQUEST_HEAD_BYTES: usize = 16 << 10;

/// Serves `app` on `connection`. A client that starts a TLS handshake is refused unless there is a `tls` acceptor.
/// Returns the HTTP error that has ended the connection, if any.
pub async fn serve_connection(
    connection: AcceptedConnection,
    app: Router,
    tls: Option<TlsAcceptorCache>,
    timeouts: ConnTimeouts,
) -> Option<hyper::Error> {
    let AcceptedConnection { stream, peer, activity } = connection;
    let mut first_byte = [0];
    // A client that sends nothing gets the idle timeout.
    let peek_result = timeout(timeouts.idle, stream.peek(&mut first_byte)).await;
    if !matches!(peek_result, Ok(Ok(1))) {
        return None;
    }

    // The end of a response must not wait for an acknowledgement. A failure only costs that time.
    let _ = stream.set_nodelay(true);
    let stream = TimeoutStream::new(stream, timeouts, activity);

    if first_byte != [TLS_HANDSHAKE_BYTE] {
        return serve_http(stream, peer, app).await;
    }

    match tls?.accept(stream).await {
        Ok(Some(stream)) => serve_http(stream, peer, app).await,
        Ok(None) => None,
        Err(err) => {
            tracing::trace!(peer = %peer, %err, "a TLS connection failed on the health port");
            None
        }
    }
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    peer: SocketAddr,
    app: Router,
) -> Option<hyper::Error> {
    let app = TowerToHyperService::new(app);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(peer));
        app.call(request)
    });
    let mut http = http1::Builder::new();
    // Disable hyper's header timeout, because it includes idle time. The stream wrapper times the two separately.
    http.max_buf_size(MAX_REQUEST_HEAD_BYTES).header_read_timeout(None);
    let err = http.serve_connection(TokioIo::new(stream), service).await.err()?;
    tracing::trace!(peer = %peer, %err, "an HTTP connection failed");
    Some(err)
}

#[cfg(test)]
mod tests;
