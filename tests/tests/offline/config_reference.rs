//! Generates the key tables of the configuration reference, and checks the example files against the JSON schemas.

use forest_basics::yaml::{ConfigFile, ConfigKey, ConfigKeySchema};
use forest_core::node_files::agent_yaml::AgentYaml;
use forest_core::spec::ForestSpec;
use morpheus::testing::{ConfigYaml, find_schema};
use serde_json::{Value, json};

use crate::repository::{assert_generated, files, read};

#[test]
fn config_reference_tables_match_the_definitions_of_the_files() {
    let page = read("docs/reference/configuration.md");
    let page = fill_key_tables(&page, "config.yaml", &ConfigYaml::key_schema());
    let page = fill_key_tables(&page, "agent.yaml", &AgentYaml::key_schema());
    assert_generated("docs/reference/configuration.md", &page, "config_reference");
}

#[test]
fn example_config_files_match_their_schemas_unless_a_key_or_value_is_wrong() {
    for (file, name) in [("cli/config.example.yaml", "config"), ("agent/agent.example.yaml", "agent-config")]
    {
        let validator = jsonschema::validator_for(find_schema(name).unwrap().as_value()).unwrap();
        let mut example: Value = serde_saphyr::from_str(&read(file)).unwrap();
        assert_eq!(validator.validate(&example).map_err(|err| err.to_string()), Ok(()), "{file}");
        for engine in [json!({"knid": "nimsforest"}), json!({"kind": "nats"}), json!({"binary": []})] {
            example["engine"] = engine;
            assert!(!validator.is_valid(&example), "{example}");
        }
    }
}

#[test]
fn spec_reference_tables_match_the_definition_of_the_spec() {
    let page = fill_key_tables(&read("docs/reference/spec.md"), "the spec", &ForestSpec::key_schema());
    assert_generated("docs/reference/spec.md", &page, "config_reference");
}

#[test]
fn example_specs_parse_and_match_the_schema_unless_a_key_is_wrong() {
    let validator = jsonschema::validator_for(find_schema("spec").unwrap().as_value()).unwrap();
    let mut examples = files();
    examples.retain(|file| file.starts_with("examples/") && file.ends_with(".yaml"));
    // A forest.yaml is NimsForest's own configuration, and not a spec.
    examples.retain(|file| !file.ends_with("/forest.yaml"));
    assert!(!examples.is_empty());
    for file in examples {
        let exported =
            json!(ForestSpec::parse(&read(&file)).unwrap_or_else(|problem| panic!("{file}{problem}")));
        let mut example: Value = serde_saphyr::from_str(&read(&file)).unwrap();
        for spec in [&example, &exported] {
            assert_eq!(validator.validate(spec).map_err(|err| err.to_string()), Ok(()), "{file}");
        }
        example["users"] = json!({"shop": {"pubilsh": ["orders"]}});
        assert!(!validator.is_valid(&example), "{file}");
    }
}

/// Replaces the table that follows each marker `<!-- Generated keys of FILE: SECTION… -->` in a Markdown page.
///
/// A key is listed in the table whose marker names its closest section, or in the first table if no marker names one.
fn fill_key_tables(page: &str, file: &str, keys: &ConfigKeySchema) -> String {
    let marker = format!("<!-- Generated keys of {file}:");
    let mut blocks: Vec<String> = page.split("\n\n").map(str::to_owned).collect();
    let mut sections = Vec::new();
    for (index, block) in page.split("\n\n").enumerate() {
        let Some(names) = block.strip_prefix(&marker) else { continue };
        let table = index + 1;
        blocks[table] = "| Key | Type | Default | Meaning |\n| --- | --- | --- | --- |".to_owned();
        if sections.is_empty() {
            sections.push((String::new(), table));
        }
        sections
            .extend(names.trim_end_matches("-->").split_whitespace().map(|name| (format!("{name}."), table)));
    }
    // Some sections repeat the keys of another, which the page says instead.
    let repeated = ["accounts.NAME.", "streams.NAME.mirror.", "kv.NAME.mirror.", "objects.NAME.mirror."];
    for key in keys.value_keys().filter(|key| !repeated.iter().any(|prefix| key.name.starts_with(prefix))) {
        let parents = sections.iter().filter(|(prefix, _)| format!("{}.", key.name).starts_with(prefix));
        let (_, table) =
            parents.max_by_key(|(prefix, _)| prefix.len()).expect("the page should have a marker");
        blocks[*table] += &table_row(key, keys);
    }
    blocks.join("\n\n")
}

fn table_row(key: &ConfigKey, keys: &ConfigKeySchema) -> String {
    let (section, _) = key.split_name();
    let is_list = |name: &str| keys.key(name).is_some_and(|key| key.json_type() == "array");
    let is_in_list = is_list(section);
    let mut name = key.name.clone();
    for (dot, _) in key.name.rmatch_indices('.').filter(|(dot, _)| is_list(&key.name[..*dot])) {
        name.insert_str(dot, "[]");
    }
    let description = key.schema["description"].as_str().expect("every key should be documented");
    let description = description.split_whitespace().collect::<Vec<_>>().join(" ");
    let (meaning, default) = match (description.split_once(" Default: "), key.schema.get("default")) {
        (Some((meaning, default)), _) => (meaning, default.trim_end_matches('.').to_owned()),
        (None, Some(default)) => (&*description, format!("`{}`", plain_yaml(default))),
        _ if !key.is_required => (&*description, "none".to_owned()),
        _ if section.is_empty() || is_in_list => (&*description, "required".to_owned()),
        _ => (&*description, format!("required with `{section}`")),
    };
    format!("\n| `{name}` | {} | {default} | {meaning} |", type_name(key))
}

fn type_name(key: &ConfigKey) -> String {
    let allowed_values = key.allowed_values();
    let plural = |item: &Value| format!("{}s", plain_yaml(&item["type"]));
    match (key.schema["x-type"].as_str(), key.json_type()) {
        (Some(name), _) => name.to_owned(),
        _ if !allowed_values.is_empty() => format!("`{}`", allowed_values.join("` or `")),
        (None, "array") => format!("list of {}", plural(&key.schema["items"])),
        (None, "object") => format!("map of {}", plural(&key.schema["additionalProperties"])),
        (None, name) => name.to_owned(),
    }
}

/// Formats a value in YAML's flow style, without quotes.
fn plain_yaml(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(plain_yaml).collect::<Vec<_>>().join(", ")),
        _ => value.to_string(),
    }
}

#[test]
fn every_refused_server_option_is_documented_with_its_reason() {
    let page = read("docs/reference/spec.md").to_lowercase();
    for refused in forest_core::spec::REFUSED_SERVER_OPTIONS {
        let row = format!("| `{}` | {}. | {}. |", refused.names.join("`, `"), refused.reason, refused.remedy);
        assert!(page.contains(&row.to_lowercase()), "docs/reference/spec.md lacks this row: {row}");
    }
}
