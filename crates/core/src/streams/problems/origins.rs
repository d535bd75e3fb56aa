//! Finds the mirrors and sourcing streams that cannot read an origin.

use forest_basics::reason::Reason;

use super::StreamHealthInputs;
use super::sighting::ProblemSighting;
use crate::nats::account::{account_of, qualify, qualify_beside};
use crate::nats::monitor::{StreamDetail, StreamOriginState};
use crate::nats::subjects::subjects_overlap;
use crate::spec::FieldValues;
use crate::streams::{InventoryCompleteness, InventoryStream, StreamInventory};

/// Nanoseconds without contact after which an origin is silent. It sends a heartbeat every second.
const SILENCE_NANOS: i64 = 10_000_000_000;
/// The server's error code for a stream that does not exist.
const STREAM_NOT_FOUND: u64 = 10059;

/// Returns the problem of the first origin that `stream` cannot read, according to its leader's `report`.
pub(super) fn origin_problem(
    inventory: &StreamInventory,
    inputs: &StreamHealthInputs<'_>,
    stream: &InventoryStream,
    report: &StreamDetail,
) -> Option<ProblemSighting> {
    let account = inputs.spec.and_then(|spec| spec.account(account_of(&stream.name)));
    let imports = account.map_or(&[][..], |account| &account.imports);

    let check = |origin: &StreamOriginState| {
        let api = origin.external.as_ref().and_then(|external| external["api"].as_str());
        let exporter = api.and_then(|api| exporters(imports, format!("{api}.CONSUMER.>")).next());
        let name_in_forest = match api {
            None => Some(qualify_beside(&stream.name, &origin.name)),
            Some(_) => exporter.map(|account| qualify(account, &origin.name)),
        };
        let name = name_in_forest.as_ref().unwrap_or(&origin.name);

        let is_missing = match name_in_forest.as_ref().map(|name| inventory.stream(name)) {
            // An origin that is unavailable, or declared and missing, has a problem of its own.
            Some(Some(origin)) if origin.replication.leader.is_none() => return None,
            Some(None)
                if inventory.completeness == InventoryCompleteness::Unknown
                    || inputs.spec_key(name).is_some() =>
            {
                return None;
            }
            Some(Some(_)) => false,
            Some(None) => true,
            None => origin.error.as_ref().is_some_and(|error| error["err_code"] == STREAM_NOT_FOUND),
        };

        let unimported = exporter
            .filter(|exporter| exporters(imports, "$JS.FC.>".to_owned()).all(|account| account != *exporter));
        let (reason, detail) = match &origin.error {
            _ if is_missing => (Reason::OriginMissing, format!("there is no stream {name}")),
            Some(error) => {
                let description = error["description"].as_str().unwrap_or_default();
                (Reason::OriginFailing, format!("error {} from {name}: {description}", error["err_code"]))
            }
            None if api.is_some() && !(0..SILENCE_NANOS).contains(&origin.active) => {
                (Reason::OriginSilent, format!("{name} does not respond"))
            }
            // Without flow control, 2.12.8 stops after 2 MB and reports no error.
            None if unimported.is_some() && origin.lag > 0 => {
                (Reason::OriginFailing, format!("{name} waits for flow control"))
            }
            None => return None,
        };

        let mut sighting = ProblemSighting::new(reason, stream.name.clone(), Vec::new());
        sighting.facts.fixed = report.mirror.is_some();
        sighting.facts.missing_import_from = unimported.map(str::to_owned);
        Some(sighting.with_detail(detail))
    };

    // The server lists the sources in a random order.
    report
        .sources
        .iter()
        .chain(&report.mirror)
        .filter_map(check)
        .min_by_key(|sighting| sighting.detail.clone())
}

/// Returns the accounts to which `imports` pass some of the requests on `subjects`.
fn exporters(imports: &[FieldValues], subjects: String) -> impl Iterator<Item = &str> {
    imports.iter().filter_map(move |import| {
        let service = import.get("service")?;
        let local = import.get("to").unwrap_or(&service["subject"]).as_str()?;
        let account = service["account"].as_str()?;
        if subjects_overlap(local, &subjects) { Some(account) } else { None }
    })
}
