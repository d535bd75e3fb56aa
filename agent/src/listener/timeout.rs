//! A stream wrapper with two timeouts. The request timeout covers receiving a request and starting its response. The
//! idle timeout applies between requests and while the client does not read the response. It also records the
//! activity by which a full port chooses the connection to evict.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::conn_limit::ConnActivity;

/// Timeouts of an HTTP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnTimeouts {
    /// Maximum time from the first byte of a request to the first byte of its response.
    pub request: Duration,
    /// Maximum time without activity while no request is pending.
    pub idle: Duration,
}

/// A stream whose reads and writes fail after a timeout.
#[derive(Debug)]
pub(super) struct TimeoutStream<S> {
    stream: S,
    timeouts: ConnTimeouts,
    /// Whether an HTTP request has started and has no response yet.
    is_request_pending: bool,
    deadline: Pin<Box<Sleep>>,
    activity: ConnActivity,
}

impl<S> TimeoutStream<S> {
    #[expect(clippy::disallowed_methods, reason = "the timer is the connection's deadline")]
    pub(super) fn new(stream: S, timeouts: ConnTimeouts, activity: ConnActivity) -> Self {
        Self {
            stream,
            timeouts,
            is_request_pending: false,
            deadline: Box::pin(sleep(timeouts.idle)),
            activity,
        }
    }

    /// Resolves to a timeout error once the current deadline has passed.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        ready!(self.deadline.as_mut().poll(cx));
        Poll::Ready(io::ErrorKind::TimedOut.into())
    }

    fn record_activity(&mut self, is_request_pending: bool) {
        if is_request_pending && self.is_request_pending {
            return;
        }
        self.is_request_pending = is_request_pending;

        let now = Instant::now();
        if is_request_pending {
            self.activity.record_request(now.into_std());
            self.deadline.as_mut().reset(now + self.timeouts.request);
        } else {
            self.activity.record_response(now.into_std());
            self.deadline.as_mut().reset(now + self.timeouts.idle);
        }
    }

    fn handle_write_result(
        &mut self,
        result: Poll<io::Result<usize>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if result.is_pending() {
            return self.poll_deadline(cx).map(Err);
        }
        self.record_activity(false);
        result
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TimeoutStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // Check the deadline first, because a client that trickles bytes may always have data to read.
        if let Poll::Ready(err) = this.poll_deadline(cx) {
            return Poll::Ready(Err(err));
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
        if buf.filled().len() > before {
            this.record_activity(true);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimeoutStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write(cx, buf);
        this.handle_write_result(result, cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        this.handle_write_result(result, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
