//! Rewrites the `INFO` lines of the ingress server for a client of the private port, and passes all else on.
//!
//! The later ones matter too, because nats.js forgets the servers that an `INFO` does not list. A message may contain such
//! a line, so the lengths of the messages are followed.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::watch;

use super::peers::PeerAddresses;

const LINE_END: &[u8] = b"\r\n";

/// The state of the server's half of one connection.
pub(super) struct InfoRewriter {
    /// The address to which the client has connected.
    local: SocketAddr,
    client: IpAddr,
    peers: watch::Receiver<PeerAddresses>,
    /// The server's latest `INFO`.
    info: Map<String, Value>,
    /// The beginning of a line whose end has not arrived.
    line: Vec<u8>,
    /// Number of bytes until the current message ends.
    message_bytes_left: usize,
}

impl InfoRewriter {
    pub(super) fn new(local: SocketAddr, client: IpAddr, peers: watch::Receiver<PeerAddresses>) -> Self {
        Self { local, client, peers, info: Map::new(), line: Vec::new(), message_bytes_left: 0 }
    }

    /// Returns what the client gets for the server's next bytes.
    pub(super) fn rewrite(&mut self, mut input: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(input.len());
        loop {
            let (message, rest) = input.split_at(self.message_bytes_left.min(input.len()));
            self.message_bytes_left -= message.len();
            output.extend_from_slice(message);

            let Some(end) = memchr::memchr(b'\n', rest) else {
                self.line.extend_from_slice(rest);
                return output;
            };
            self.line.extend_from_slice(&rest[..=end]);
            self.finish_line(&mut output);
            self.line.clear();
            input = &rest[end + 1..];
        }
    }

    fn finish_line(&mut self, output: &mut Vec<u8>) {
        if let Some(info) =
            self.line.strip_prefix(b"INFO ").and_then(|json| serde_json::from_slice(json).ok())
        {
            self.info = info;
            return self.write_info(output);
        }

        output.extend_from_slice(&self.line);
        if let Some(bytes) = message_length(&self.line) {
            self.message_bytes_left = bytes + LINE_END.len();
        } else if self.line.starts_with(b"P") && self.peers.has_changed().unwrap_or(false) {
            // Before the first `PING` or `PONG`, a client takes a second `INFO` for a failed login.
            self.write_info(output);
        }
    }

    fn write_info(&mut self, output: &mut Vec<u8>) {
        let urls = self.peers.borrow_and_update().urls_for(self.local);
        let info = &mut self.info;
        info.retain(|key, _| !key.starts_with("tls_"));
        // `auth_required` stays, because nats-py would otherwise not send its login.
        info.insert("connect_urls".to_owned(), json!(urls));
        info.insert("host".to_owned(), json!(self.local.ip()));
        info.insert("port".to_owned(), json!(self.local.port()));
        info.insert("client_ip".to_owned(), json!(self.client));
        output.extend_from_slice(format!("INFO {}\r\n", json!(info)).as_bytes());
    }
}

/// Returns the number of bytes that follow `line`, if it announces a message.
fn message_length(line: &[u8]) -> Option<usize> {
    if !line.starts_with(b"MSG ") && !line.starts_with(b"HMSG ") {
        return None;
    }
    let length = line.trim_ascii_end().rsplit(|byte| *byte == b' ').next()?;
    str::from_utf8(length).ok()?.parse().ok()
}

/// What a client reads from the ingress server.
pub(super) struct RewrittenServer<R> {
    server: R,
    rewriter: InfoRewriter,
    unread: Bytes,
}

impl<R> RewrittenServer<R> {
    pub(super) fn new(server: R, rewriter: InfoRewriter) -> Self {
        Self { server, rewriter, unread: Bytes::new() }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for RewrittenServer<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { server, rewriter, unread } = self.get_mut();
        let start = buffer.filled().len();
        while unread.is_empty() {
            ready!(Pin::new(&mut *server).poll_read(context, buffer))?;
            if buffer.filled().len() == start {
                return Poll::Ready(Ok(()));
            }
            *unread = rewriter.rewrite(&buffer.filled()[start..]).into();
            buffer.set_filled(start);
        }

        buffer.put_slice(&unread.split_to(unread.len().min(buffer.remaining())));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER_INFO: &str = "INFO {\"auth_required\":true,\"tls_required\":true} \r\n";

    fn client_info(urls: &str) -> String {
        format!(
            "INFO {{\"auth_required\":true,\"connect_urls\":[{urls}],\"host\":\"10.0.0.1\",\"port\":4225,\
             \"client_ip\":\"10.0.0.9\"}}\r\n"
        )
    }

    fn rewriter(peers: &watch::Sender<PeerAddresses>) -> InfoRewriter {
        InfoRewriter::new("10.0.0.1:4225".parse().unwrap(), "10.0.0.9".parse().unwrap(), peers.subscribe())
    }

    #[test]
    fn only_the_servers_own_info_is_rewritten_wherever_the_bytes_are_split() {
        let length = SERVER_INFO.len();
        let messages = format!(
            "MSG a 1 {length}\r\n{SERVER_INFO}\r\nMSG a 1 0\r\n\r\nHMSG a 1 reply 12 {}\r\nNATS/1.0\r\n\r\n{SERVER_INFO}\r\n",
            length + 12
        );
        let input = format!("{SERVER_INFO}{messages}{SERVER_INFO}PING\r\n");
        let info = client_info("\"10.0.0.1:4225\"");

        for size in 1..=input.len() {
            let mut rewriter = rewriter(&watch::Sender::default());
            let output: Vec<_> = input.as_bytes().chunks(size).flat_map(|it| rewriter.rewrite(it)).collect();
            assert_eq!(String::from_utf8(output).unwrap(), format!("{info}{messages}{info}PING\r\n"));
        }
    }

    #[test]
    fn client_learns_of_a_new_node_once_after_its_login() {
        let peers = watch::Sender::default();
        let mut rewriter = rewriter(&peers);
        rewriter.rewrite(SERVER_INFO.as_bytes());

        peers.send_replace(PeerAddresses(vec![vec!["10.0.0.2:4225".parse().unwrap()]]));
        let output = String::from_utf8(rewriter.rewrite(b"+OK\r\nPONG\r\nPING\r\n")).unwrap();

        assert_eq!(
            output,
            format!("+OK\r\nPONG\r\n{}PING\r\n", client_info("\"10.0.0.1:4225\",\"10.0.0.2:4225\""))
        );
    }
}
