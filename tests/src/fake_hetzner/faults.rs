//! Fault injection for the fake API: the faults, and the rules that select the affected requests.

/// A fault that affects one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApiFault {
    /// Rejects the request with this HTTP status and API error code, without executing it.
    Reject(u16, &'static str),
    /// Responds with a proxy's HTML error page and this status, without executing the request.
    ProxyErrorPage(u16),
    /// Executes the request, then breaks the connection in the middle of the response.
    LostResponse,
    /// Neither executes the request nor responds.
    Hang,
    /// Executes the request but never responds.
    HangAfterExecuting,
    /// Holds the request until the rule is removed, so that all held requests then run concurrently.
    Hold,
}

/// A rule that injects a fault into matching requests.
#[derive(Debug, Clone)]
pub struct FaultRule {
    /// The HTTP method to match. An empty string matches any method.
    pub method: &'static str,
    /// The path prefix to match, without the API version.
    pub path: &'static str,
    /// The number of matching requests to let through first.
    pub skip: usize,
    /// The number of matching requests to affect after that.
    pub times: usize,
    /// The fault to inject.
    pub fault: ApiFault,
}

impl FaultRule {
    /// Returns a rule that affects the next request of any kind.
    #[must_use]
    pub fn next_request(fault: ApiFault) -> Self {
        Self { method: "", path: "", skip: 0, times: 1, fault }
    }

    /// Returns a rule that affects the next request with this method and path prefix.
    #[must_use]
    pub fn on(method: &'static str, path: &'static str, fault: ApiFault) -> Self {
        Self { method, path, ..Self::next_request(fault) }
    }

    /// Lets `skip` matching requests through before the fault applies.
    #[must_use]
    pub fn after(self, skip: usize) -> Self {
        Self { skip, ..self }
    }

    /// Applies the fault to `times` requests.
    #[must_use]
    pub fn times(self, times: usize) -> Self {
        Self { times, ..self }
    }

    /// Applies the fault to every matching request.
    #[must_use]
    pub fn always(self) -> Self {
        self.times(usize::MAX)
    }

    /// Returns whether the fault applies to this request, and updates the counters.
    pub(super) fn should_inject(&mut self, method: &str, path: &str) -> bool {
        let is_match = (self.method.is_empty() || self.method == method) && path.starts_with(self.path);
        if !is_match || self.times == 0 {
            return false;
        }
        if self.skip > 0 {
            self.skip -= 1;
            return false;
        }
        self.times -= 1;
        true
    }
}
