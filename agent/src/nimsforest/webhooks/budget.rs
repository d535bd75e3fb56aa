//! Limits the memory that the bodies of all requests on a node take. This module does no I/O.
//!
//! A limit on the number of requests would refuse real senders during a switchover, when all of them wait. Anyone can
//! also start uploads and never finish them, so the oldest unfinished upload makes room for new data.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The bytes that the bodies may take, and those that they do.
#[derive(Debug)]
pub(super) struct BodyBudget {
    max_bytes: usize,
    state: Mutex<BudgetState>,
}

#[derive(Debug, Default)]
struct BudgetState {
    used_bytes: usize,
    next_id: u64,
    /// The bodies, oldest first.
    bodies: BTreeMap<u64, BufferedBody>,
}

#[derive(Debug)]
struct BufferedBody {
    bytes: usize,
    /// The token that cuts the upload, or `None` once that has finished.
    cut: Option<CancellationToken>,
}

impl BodyBudget {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, state: Mutex::default() }
    }

    /// Starts the upload of a body, whose bytes count until the result is dropped.
    pub(super) fn begin_upload(&self) -> BodyReservation<'_> {
        let cut = CancellationToken::new();
        let mut state = self.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        state.bodies.insert(id, BufferedBody { bytes: 0, cut: Some(cut.clone()) });
        BodyReservation { budget: self, id, cut }
    }
}

impl BudgetState {
    fn remove(&mut self, id: u64) -> Option<BufferedBody> {
        let body = self.bodies.remove(&id)?;
        self.used_bytes -= body.bytes;
        Some(body)
    }

    /// Cuts the oldest upload that has any bytes. Returns `false` if there is none.
    fn cut_oldest_upload(&mut self) -> bool {
        let oldest = self.bodies.iter().find(|(_, body)| body.cut.is_some() && body.bytes > 0);
        let Some((&id, _)) = oldest else { return false };

        if let Some(cut) = self.remove(id).and_then(|body| body.cut) {
            cut.cancel();
        }
        true
    }
}

/// The share of one body in a [`BodyBudget`].
#[derive(Debug)]
pub(super) struct BodyReservation<'a> {
    budget: &'a BodyBudget,
    id: u64,
    cut: CancellationToken,
}

impl BodyReservation<'_> {
    /// Makes room for `bytes` more. Returns `false` if complete bodies take all of it, or if this upload has been cut.
    pub(super) fn grow(&self, bytes: usize) -> bool {
        let mut state = self.budget.state.lock();
        while state.used_bytes + bytes > self.budget.max_bytes {
            if self.cut.is_cancelled() || !state.cut_oldest_upload() {
                return false;
            }
        }

        let Some(body) = state.bodies.get_mut(&self.id) else { return false };
        body.bytes += bytes;
        state.used_bytes += bytes;
        true
    }

    /// Waits until this upload has been cut in favour of a newer one.
    pub(super) async fn wait_until_cut(&self) {
        self.cut.cancelled().await;
    }

    /// Records that the body is complete, so that it is never cut.
    pub(super) fn finish_upload(&self) {
        if let Some(body) = self.budget.state.lock().bodies.get_mut(&self.id) {
            body.cut = None;
        }
    }
}

impl Drop for BodyReservation<'_> {
    fn drop(&mut self) {
        self.budget.state.lock().remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_unfinished_upload_makes_room_for_a_new_one() {
        let budget = BodyBudget::new(30);
        let [complete, oldest, newer, newest] = [(); 4].map(|()| budget.begin_upload());
        assert!(complete.grow(10) && oldest.grow(10) && newer.grow(10));
        complete.finish_upload();

        assert!(newest.grow(10));

        assert_eq!([&complete, &oldest, &newer].map(|body| body.cut.is_cancelled()), [false, true, false]);
        assert!(!oldest.grow(1));
        assert!(!newer.cut.is_cancelled(), "an upload that was cut should cut no other");
    }

    #[test]
    fn complete_bodies_keep_their_room_until_they_are_dropped() {
        let budget = BodyBudget::new(10);
        let held = budget.begin_upload();
        assert!(held.grow(10));
        held.finish_upload();
        assert!(!budget.begin_upload().grow(1));

        drop(held);

        assert!(budget.begin_upload().grow(10));
    }
}
