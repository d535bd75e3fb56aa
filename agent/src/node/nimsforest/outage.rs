//! The faults of a service that pause one of NimsForest's trees, and the warnings about them. This module does no I/O.

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::ParkCause;
use forest_core::streams::format_count;
use serde::{Deserialize, Serialize};

use crate::servers::engine::diagnose::quote_log_line;

const AI_KEY_REMEDY: &str = "check the account's credit, or export a valid key as ANTHROPIC_API_KEY, and run \
     `morpheus env FOREST ANTHROPIC_API_KEY` and `morpheus node restart FOREST`";
const BOT_TOKEN_REMEDY: &str = "export the bot's token as TELEGRAM_BOT_TOKEN, and run \
     `morpheus env FOREST TELEGRAM_BOT_TOKEN` and `morpheus node restart FOREST`";
const UNKNOWN_MODEL_REMEDY: &str = "Anthropic has retired the model, or its name is wrong; export ANTHROPIC_MODEL with a current \
     one that does not think by default, because NimsForest reads only the first block of an answer, and run \
     `morpheus env FOREST ANTHROPIC_MODEL` and `morpheus node restart FOREST`";

/// Something that NimsForest needs for its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NeededService {
    Ai,
    Telegram,
    Humus,
    /// The log, from which the agent learns each outcome.
    Log,
}

/// The way in which a service fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutageKind {
    /// It cannot be reached, times out, or limits the rate.
    Unavailable,
    /// It reports an error of its own, which a single event may cause too.
    ServerError,
    KeyRefused,
    UnknownModel,
}

/// A fault that is no event's own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Outage {
    pub service: NeededService,
    pub kind: OutageKind,
    /// NimsForest's error line without secrets, if it has logged one.
    pub error: Option<String>,
}

impl Outage {
    /// Returns the cause with which an event is parked that alone keeps getting this error.
    pub fn park_cause(&self) -> ParkCause {
        if self.service == NeededService::Humus { ParkCause::FailedWrites } else { ParkCause::ServerErrors }
    }

    fn summary(&self) -> &'static str {
        match (self.service, self.kind) {
            (NeededService::Ai, OutageKind::KeyRefused) => "the AI service refuses the key",
            (NeededService::Ai, OutageKind::UnknownModel) => "the AI service does not know the model",
            (NeededService::Ai, _) => "the AI service is unavailable",
            (NeededService::Telegram, OutageKind::KeyRefused) => "Telegram refuses the bot's token",
            (NeededService::Telegram, _) => "Telegram is unavailable",
            (NeededService::Humus, _) => "NimsForest cannot write to HUMUS",
            (NeededService::Log, _) => "the disk of NimsForest's log is full",
        }
    }

    pub fn describe(&self) -> String {
        match &self.error {
            Some(error) => format!("{}; {}", self.summary(), quote_log_line(error)),
            None => self.summary().to_owned(),
        }
    }

    /// Returns the warning for an outage during which `count` events wait.
    pub fn to_fault(&self, count: u64) -> Fault {
        let reason = match self.service {
            NeededService::Ai => Reason::NimsforestAiUnavailable,
            NeededService::Telegram => Reason::NimsforestTelegramUnavailable,
            NeededService::Humus | NeededService::Log => Reason::NimsforestCannotWrite,
        };
        let events = format!("NimsForest has {}, because", format_count(count, "waiting event"));
        let fault = Fault::new(reason, format!("{events} {}", self.describe()))
            .with_public_message(format!("{events} {}", self.summary()));

        match (self.service, self.kind) {
            (NeededService::Ai, OutageKind::KeyRefused) => fault.with_remedy(AI_KEY_REMEDY),
            (NeededService::Telegram, OutageKind::KeyRefused) => fault.with_remedy(BOT_TOKEN_REMEDY),
            (_, OutageKind::UnknownModel) => fault.with_remedy(UNKNOWN_MODEL_REMEDY),
            _ => fault,
        }
    }
}
