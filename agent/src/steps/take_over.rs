//! Step `store_import`: reports a store import that is in progress or was interrupted. A separate command performs the
//! import.

use forest_core::reason::Reason;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::disk::off_thread;
use crate::cluster::take_over::journal::JournalFile;
use crate::fault::Fault;
use crate::node::Seen;
use crate::settings::Settings;
use crate::steps::{Look, Looked, Step};

#[derive(Debug, Clone)]
pub struct TakeOverStep {
    file: JournalFile,
}

impl TakeOverStep {
    pub fn new(settings: &Settings) -> Self {
        Self { file: JournalFile::new(settings) }
    }
}

impl Step for TakeOverStep {
    fn look(&self, _seen: Seen) -> BoxFuture<'static, Looked> {
        let file = self.file.clone();
        let look = off_thread(move || match file.read()?.and_then(|journal| journal.unfinished()) {
            Some(message) => Err(Fault::new(Reason::TakingOver, message)),
            None => Ok(Look::Stands("no store import is in progress".to_owned())),
        });
        look.map(Looked::from).boxed()
    }

    fn act(&self, _seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        std::future::ready(Ok("nothing to do".to_owned())).boxed()
    }
}
