//! Lets NimsForest finish its work before an operation asks for its stop. Unlike that stop, the operation can give up.

use forest_basics::fault::Fault;
use forest_core::rpc::RestartOptions;

use super::ControlOperation;
use crate::nimsforest::drain::remote;
use crate::node::nimsforest::drain::{DrainLimits, DrainRequest};

impl ControlOperation {
    /// Drains the NimsForest on `node` for the stop that `options` describe. Its input stays paused until the returned
    /// request is dropped. There is none if `node` is this node and NimsForest does not run.
    ///
    /// # Errors
    /// Fails with `nimsforest_busy` if NimsForest does not finish its work, unless `options` allow its loss.
    pub(super) async fn drain_nimsforest(
        &mut self,
        node: &str,
        options: RestartOptions,
    ) -> Result<Option<DrainRequest>, Fault> {
        let Some(request) = self.request_drain(node) else { return Ok(None) };

        let limits = if options.is_rollback {
            DrainLimits::URGENT
        } else {
            DrainLimits::while_progressing(options.wait)
        };
        match request.wait(limits, |note| self.note(note)).await {
            Ok(()) => {}
            Err(fault) if options.accept_data_loss || options.is_rollback => {
                self.note(format!("stopping anyway: {}", fault.message));
                request.discard_work();
            }
            Err(fault) => {
                let message = format!("{}; it keeps running on {node}, and its input resumes", fault.message);
                return Err(Fault::new(fault.reason, message));
            }
        }
        Ok(Some(request))
    }

    fn request_drain(&self, node: &str) -> Option<DrainRequest> {
        let settings = &self.daemon.settings;
        if node != settings.node.as_str() {
            return Some(remote::request(settings.listen.client, node));
        }

        let nimsforest = &self.daemon.observed.borrow().nimsforest;
        Some(nimsforest.drain.request(nimsforest.runs.pid()?))
    }
}
