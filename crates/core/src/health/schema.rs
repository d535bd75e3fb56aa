//! The JSON schema of the `checks` object, whose keys and units come from [`HealthCheckName`].

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, json};

use super::{HealthCheckName, HealthChecks, ReportedHealthCheckResult};

impl JsonSchema for HealthChecks {
    fn schema_name() -> Cow<'static, str> {
        "HealthChecks".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut checks = Map::new();
        for name in HealthCheckName::ALL {
            let value_type = if name.unit() == "ms" { "number" } else { "integer" };
            let mut result = generator.subschema_for::<ReportedHealthCheckResult>();
            let constraints = json!({
                "observedValue": {"type": [value_type, "null"]},
                "observedUnit": {"const": name.unit()},
                "peers": name == HealthCheckName::PeersReachable,
                "not_current": name == HealthCheckName::NatsJetstream,
            });
            result.insert("properties".to_owned(), constraints);
            let list = json!({"type": "array", "items": result, "minItems": 1, "maxItems": 1});
            checks.insert(name.as_str().to_owned(), list);
        }
        let keys = HealthCheckName::ALL.map(HealthCheckName::as_str);
        json_schema!({"type": "object", "properties": checks, "required": keys})
    }
}
