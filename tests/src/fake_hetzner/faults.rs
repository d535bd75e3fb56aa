//! Fault injection for the fake API: the faults, and the rules that select the affected requests.

/// An injected fault that affects one request to the fake Hetzner API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InjectedApiFault {
    /// Rejects the request with this HTTP status and API error code, without executing it.
    Reject(u16, &'static str),
    /// Responds with a proxy's HTML error page and this status, without executing the request.
    ProxyErrorPage(u16),
    /// Executes the request, then breaks the connection in the middle of the response.
    LostResponse,
    /// The fake API neither executes the request nor responds.
    Hang,
    /// The fake API executes the request but never responds.
    HangAfterExecuting,
    /// The fake API holds the request until the fault injection rule is removed, so that all held requests then run
    /// concurrently.
    Hold,
}

/// A rule that injects a fault into matching requests to the fake Hetzner API.
#[derive(Debug, Clone)]
pub struct ApiFaultInjectionRule {
    /// The HTTP method to match. An empty string matches any method.
    pub method: &'static str,
    /// The URL path prefix that a fault injection rule matches, without the API version.
    pub path: &'static str,
    /// The number of matching requests to let through before the fault is injected.
    pub skip: usize,
    /// The number of matching requests to inject the fault into, after the `skip` requests that are let through.
    pub times: usize,
    /// The fault to inject.
    pub fault: InjectedApiFault,
}

impl ApiFaultInjectionRule {
    /// Returns a fault injection rule that affects the next API request of any kind.
    #[must_use]
    pub fn next_request(fault: InjectedApiFault) -> Self {
        Self { method: "", path: "", skip: 0, times: 1, fault }
    }

    /// Returns a fault injection rule that affects the next API request with this method and path prefix.
    #[must_use]
    pub fn on(method: &'static str, path: &'static str, fault: InjectedApiFault) -> Self {
        Self { method, path, ..Self::next_request(fault) }
    }

    /// Lets `skip` matching requests through before the fault applies.
    #[must_use]
    pub fn after(self, skip: usize) -> Self {
        Self { skip, ..self }
    }

    /// Injects the fault into `times` matching API requests.
    #[must_use]
    pub fn times(self, times: usize) -> Self {
        Self { times, ..self }
    }

    /// Injects the fault into every matching API request.
    #[must_use]
    pub fn always(self) -> Self {
        self.times(usize::MAX)
    }

    /// Returns whether this rule injects its fault into the request, and updates the rule's request counters.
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
