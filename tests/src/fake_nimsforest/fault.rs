//! Injectable faults: failures of the real NimsForest that a test cannot trigger reliably, and some generic process
//! failures.

use std::fs;
use std::path::Path;
use std::str::FromStr;

use anyhow::anyhow;

/// An injected fault that applies to one start of the fake NimsForest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InjectedNimsforestFault {
    /// The fake NimsForest exits with code 1 because its consumer is reported as bound although it has no subscriber.
    /// This occasionally happens after a crash.
    ConsumerBound,
    /// The fake NimsForest exits with code 1 because creating its first durable consumer (observer) times out.
    ObserverTimeout,
    /// The fake NimsForest exits with code 1 as if no peer were reachable.
    NoRoute,
    /// The fake NimsForest times out creating a durable consumer (observer) from `forest.yaml`, and continues without
    /// the configured components.
    HalfStart,
    /// The fake NimsForest starts its embedded nats-server, then hangs.
    Stuck,
    /// The fake NimsForest runs only its embedded nats-server, without the application. The real NimsForest never does
    /// this.
    ServerOnly,
    /// The fake NimsForest shows none of its handlers in `/stacksz`, as a build with another NATS client would.
    Opaque,
    /// The fake NimsForest exits with this code: at once, or if it comes from the file, at its release.
    Exit(u8),
    /// The fake NimsForest starts its application without waiting for its output to be read.
    Unholdable,
    /// The fake NimsForest ignores SIGTERM and SIGINT.
    IgnoreTerm,
    /// The fake NimsForest logs 100 MB as fast as it can.
    Flood,
}

impl FromStr for InjectedNimsforestFault {
    type Err = anyhow::Error;
    fn from_str(text: &str) -> anyhow::Result<Self> {
        match text {
            "consumer_bound" => Ok(Self::ConsumerBound),
            "observer_timeout" => Ok(Self::ObserverTimeout),
            "no_route" => Ok(Self::NoRoute),
            "half_start" => Ok(Self::HalfStart),
            "stuck" => Ok(Self::Stuck),
            "server_only" => Ok(Self::ServerOnly),
            "unholdable" => Ok(Self::Unholdable),
            "opaque" => Ok(Self::Opaque),
            "ignore_term" => Ok(Self::IgnoreTerm),
            "flood" => Ok(Self::Flood),
            _ => match text.strip_prefix("exit:").map(str::parse) {
                Some(Ok(code)) => Ok(Self::Exit(code)),
                _ => Err(anyhow!("unknown fault `{text}`")),
            },
        }
    }
}

/// Removes the first line of the file at `path`, if there is one, and parses it as the name of a fault to inject, or
/// `none`.
pub(super) fn pop_fault(path: &Path) -> anyhow::Result<Option<InjectedNimsforestFault>> {
    let Ok(text) = fs::read_to_string(path) else { return Ok(None) };
    let (first, rest) = text.split_once('\n').unwrap_or((&text, ""));
    fs::write(path, rest).map_err(|err| anyhow!("{}: {err}", path.display()))?;
    match first.trim() {
        "" | "none" => Ok(None),
        name => name.parse().map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fake_nimsforest_parses_injected_fault_names_and_rejects_unknown_ones() {
        assert_eq!("exit:3".parse().ok(), Some(InjectedNimsforestFault::Exit(3)));
        assert_eq!("consumer_bound".parse().ok(), Some(InjectedNimsforestFault::ConsumerBound));
        assert!(
            "exit:".parse::<InjectedNimsforestFault>().is_err()
                && "nope".parse::<InjectedNimsforestFault>().is_err()
        );
    }

    #[test]
    fn each_start_of_the_fake_nimsforest_consumes_one_line_of_the_fault_injection_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("faults");
        assert_eq!(pop_fault(&path).unwrap(), None);
        fs::write(&path, "stuck\nnone\nexit:1").unwrap();
        let faults = [(); 4].map(|()| pop_fault(&path).unwrap());
        assert_eq!(
            faults,
            [Some(InjectedNimsforestFault::Stuck), None, Some(InjectedNimsforestFault::Exit(1)), None]
        );
    }
}
