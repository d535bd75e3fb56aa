//! Reads the fields that a spec can declare from a stream's configuration, and describes how two configurations differ
//! in them. The module is pure.

use forest_core::nats::monitor::{StreamConfig, StreamOrigin};
use forest_core::spec::{Field, FieldValues, StreamKind};
use serde_json::{Value, json};

/// The field that is compared with the count that the user chose, and not with the one that the mover has set.
pub(crate) const REPLICAS_FIELD: &str = "num_replicas";

/// Returns the declarable fields of a stream's `config`, with the values that its user chose.
pub(crate) fn stream_values(kind: StreamKind, config: &StreamConfig) -> FieldValues {
    let mut json = json!(config.as_set_by_user());
    json["sources"] = config.sources.iter().map(|source| json!(without_start(source))).collect();
    FieldValues::read_from(kind.fields(), &json)
}

/// Describes each declarable field in which two configurations of a stream differ, as `max_age: 1h → 2h`.
pub(crate) fn describe_config_differences(before: &StreamConfig, after: &StreamConfig) -> Vec<String> {
    let values = [before, after].map(|config| stream_values(StreamKind::Stream, config));
    let describe = |field: &Field| {
        let [from, to] = values.each_ref().map(|values| field.format(values));
        if from == to { None } else { Some(format!("{}: {from} → {to}", field.name)) }
    };
    StreamKind::Stream.fields().iter().filter_map(describe).collect()
}

pub(crate) fn without_start(source: &StreamOrigin) -> StreamOrigin {
    let mut source = StreamOrigin { opt_start_seq: None, opt_start_time: None, ..source.clone() };
    // The server writes an omitted prefix as an empty one.
    if let Some(Value::Object(external)) = &mut source.external {
        external.retain(|_, prefix| prefix != "");
    }
    source
}
