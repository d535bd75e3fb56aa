//! An application that sends payments to NimsForest. Each must pass through RIVER and HUMUS, and end as a task in
//! KV_SOIL.

use anyhow::ensure;

use super::{ProbeFailure, repeat_step};
use crate::client::BlockingJetStreamTestClient;
use crate::nimsforest::{HumusTaskCounter, PAYMENT_SUBJECT, payment_message, payments_in_soil};

/// The numbers of the acknowledged payments.
#[derive(Debug, Clone, Default)]
pub(super) struct PaymentRecord {
    acknowledged: Vec<u64>,
}

impl PaymentRecord {
    /// Checks the earlier payments and then a new one. A failure names the stream that a payment did not get out of.
    pub(super) fn check(&mut self, client: &BlockingJetStreamTestClient) -> Option<ProbeFailure> {
        // Nothing is sent while a payment is missing, because more traffic can end a fault before it is reported.
        self.find_stuck_payment(client)
            .or_else(|| ProbeFailure::from_result("RIVER", self.pay(client)))
            .or_else(|| self.find_stuck_payment(client))
    }

    fn pay(&mut self, client: &BlockingJetStreamTestClient) -> anyhow::Result<()> {
        let number = rand::random();
        client.run(async |js| js.publish(PAYMENT_SUBJECT, payment_message(number).into()).await?.await)?;
        self.acknowledged.push(number);
        Ok(())
    }

    fn find_stuck_payment(&self, client: &BlockingJetStreamTestClient) -> Option<ProbeFailure> {
        let mut missing = Vec::new();
        let err = repeat_step(|| {
            let finished = payments_in_soil(client)?;
            missing = self.acknowledged.iter().copied().filter(|number| !finished.contains(number)).collect();
            ensure!(missing.is_empty(), "the payments {missing:?} have no task in KV_SOIL");
            Ok(())
        })
        .err()?;
        let mut humus = HumusTaskCounter::default();
        let stream = if missing.is_empty() {
            "KV_SOIL"
        } else if humus.refresh(client) && !humus.missing(&missing).is_empty() {
            "RIVER"
        } else {
            "HUMUS"
        };
        ProbeFailure::from_result(stream, Err(err))
    }
}
