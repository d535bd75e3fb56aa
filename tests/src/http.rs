//! A minimal HTTP GET client for local agents and servers, without redirects, proxies or keep-alive.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;

/// Connect and read timeout. It is far longer than a response from memory takes, so reaching it means a hang.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    /// The status code.
    pub code: u16,
    /// The status line and header lines, as sent.
    pub head: String,
    /// The body.
    pub body: String,
}

impl HttpResponse {
    /// Parses the body as JSON.
    ///
    /// # Panics
    /// Panics if the body is not JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body)
            .unwrap_or_else(|err| panic!("the response body is not JSON ({err}): {}", self.body))
    }
}

/// Sends `GET path` to `address` and returns the response.
///
/// # Errors
/// Fails if the connection fails, the server sends nothing for a minute, or the response is malformed.
pub fn get(address: SocketAddr, path: &str) -> io::Result<HttpResponse> {
    send(address, &format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n"))
}

/// Sends `POST path` with `body` to `address` and returns the response.
///
/// # Errors
/// Fails like [`get`].
pub fn post(address: SocketAddr, path: &str, body: &str) -> io::Result<HttpResponse> {
    let length = body.len();
    send(
        address,
        &format!("POST {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}"),
    )
}

fn send(address: SocketAddr, request: &str) -> io::Result<HttpResponse> {
    let mut stream = TcpStream::connect_timeout(&address, IO_TIMEOUT)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, format!("malformed HTTP response: {text}"));
    let (head, body) = text.split_once("\r\n\r\n").ok_or_else(malformed)?;
    let code = head.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or_else(malformed)?;
    Ok(HttpResponse { code, head: head.to_owned(), body: body.to_owned() })
}
