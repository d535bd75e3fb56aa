//! Parses YAML into an unvalidated tree of strings with their positions.
//!
//! Scalars keep their spelling, so `forest_id: 007` is the id `007` and not the number seven. Multi-line scalars are
//! kept apart, so that anything an error quotes comes from one line. Anchors and aliases are rejected for the same
//! reason: they would copy text from one line to another.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::options::{MergeKeyPolicy, NonFiniteFloatPolicy, Options};
use serde_saphyr::{Error, Location, Spanned};

use super::error::{ConfigProblem, YamlLineAndColumn};

/// Maximum length of a YAML scalar in bytes, equal to the limit for a path.
pub(super) const MAX_SCALAR_BYTES: usize = 4096;

/// Maximum number of values, lists and mappings in a YAML file. Real files have a few dozen, and each takes a hundred
/// times as much memory as its text.
const MAX_YAML_NODES: usize = 10_000;
/// Maximum nesting depth of a YAML configuration file. Real files have up to ten levels. The parser is recursive and could
/// otherwise overflow the stack.
const MAX_NESTING_DEPTH: usize = 16;

/// A YAML value and its position in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct YamlNode {
    /// The position at which the YAML value starts.
    pub position: YamlLineAndColumn,
    /// The YAML value's type and content.
    pub kind: YamlValue,
}

/// The type and content of a YAML value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum YamlValue {
    /// An empty value, `~` or `null`.
    Empty,
    /// A YAML scalar as written, with quoting resolved.
    Text(String),
    /// A YAML scalar that spans several lines, contains control characters or is long. Only a key whose schema has
    /// `x-max-bytes` accepts it, and no error quotes it.
    FreeText(String),
    /// A YAML list.
    List(Vec<YamlNode>),
    /// A YAML mapping with unique keys, in file order.
    Map(Vec<(YamlKey, YamlNode)>),
}

/// A YAML mapping key and its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct YamlKey {
    /// The position at which the YAML key starts.
    pub position: YamlLineAndColumn,
    /// The YAML key's text.
    pub name: String,
}

/// Parses one of YAML's spellings of `true` and `false`.
#[must_use]
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "true" | "True" | "TRUE" => Some(true),
        "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Parses one YAML document.
///
/// # Errors
/// Returns [`ConfigProblem`] if the text is not YAML or uses an unsupported feature.
pub fn parse(text: &str) -> Result<YamlNode, ConfigProblem> {
    parse_with_limit(text, MAX_YAML_NODES)
}

/// Like [`parse`], for a file that may have up to `max_nodes` values, lists and mappings.
///
/// # Errors
/// Fails like [`parse`].
pub fn parse_with_limit(text: &str, max_nodes: usize) -> Result<YamlNode, ConfigProblem> {
    serde_saphyr::from_str_with_options::<Spanned<ParsedYaml>>(text, parser_options(max_nodes))
        .map(|yaml| YamlNode::new(yaml, text))
        .map_err(|err| to_problem(&err, text, max_nodes))
}

fn parser_options(max_nodes: usize) -> Options {
    serde_saphyr::options! {
        with_snippet: false,
        emit_comments: false,
        merge_keys: MergeKeyPolicy::AsOrdinary,
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
        budget: serde_saphyr::budget! {
            max_anchors: 0,
            max_aliases: 0,
            max_depth: MAX_NESTING_DEPTH,
            max_nodes: max_nodes,
            max_events: 2 * max_nodes,
        },
    }
}

impl YamlNode {
    /// Returns the value at the dotted `name` below this mapping, if there is one.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<&Self> {
        name.split('.').try_fold(self, |node, part| {
            node.entries().iter().find(|(key, _)| key.name == part).map(|(_, value)| value)
        })
    }

    /// Returns the entries of a mapping. Any other value has none.
    #[must_use]
    pub fn entries(&self) -> &[(YamlKey, Self)] {
        match &self.kind {
            YamlValue::Map(entries) => entries,
            _ => &[],
        }
    }

    /// Returns the text of a scalar, or `None` for any other value.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        match &self.kind {
            YamlValue::Text(text) => Some(text),
            _ => None,
        }
    }

    fn new(yaml: Spanned<ParsedYaml>, source: &str) -> Self {
        let kind = match yaml.value {
            ParsedYaml::Null => YamlValue::Empty,
            ParsedYaml::Text(text) if source_text(&yaml.referenced, source).is_none() => {
                YamlValue::FreeText(text)
            }
            ParsedYaml::Text(text) => classify_scalar(text),
            ParsedYaml::NumberOrBool => match source_text(&yaml.referenced, source) {
                Some(text) => classify_scalar(text.to_owned()),
                None => YamlValue::Empty,
            },
            ParsedYaml::List(items) => {
                YamlValue::List(items.into_iter().map(|item| Self::new(item, source)).collect())
            }
            ParsedYaml::Map(entries) => YamlValue::Map(
                entries
                    .into_iter()
                    .map(|(key, value)| (YamlKey::new(key, source), Self::new(value, source)))
                    .collect(),
            ),
        };
        Self { position: to_position(yaml.referenced), kind }
    }
}

impl YamlKey {
    fn new(key: Spanned<String>, source: &str) -> Self {
        Self {
            position: to_position(key.referenced),
            name: source_text(&key.referenced, source).map_or_else(String::new, |_| key.value),
        }
    }
}

/// Returns a YAML scalar's source text, including quotes, if it is on one line.
fn source_text<'a>(location: &Location, source: &'a str) -> Option<&'a str> {
    let start = location.span().byte_offset()?;
    let len = location.span().byte_len()?;
    let start = usize::try_from(start).ok()?;
    let end = start.checked_add(usize::try_from(len).ok()?)?;
    source.get(start..end).filter(|text| !text.contains(['\n', '\r']))
}

fn classify_scalar(text: String) -> YamlValue {
    if text.len() > MAX_SCALAR_BYTES || text.contains(char::is_control) {
        return YamlValue::FreeText(text);
    }
    YamlValue::Text(text)
}

fn to_position(location: Location) -> YamlLineAndColumn {
    YamlLineAndColumn { line: location.line().max(1), column: location.column().max(1) }
}

/// Converts a YAML parser error to a configuration problem. The parser's own message is used only if it is fixed text
/// that cannot quote the file.
fn to_problem(err: &Error, source: &str, max_nodes: usize) -> ConfigProblem {
    let position = err.location().map_or(YamlLineAndColumn::START, to_position);
    let (message, remedy) = match err {
        Error::DuplicateMappingKey { key, .. } => {
            let mut problem =
                ConfigProblem::without_key(position, "duplicate key", "remove one of the duplicate keys");
            let is_on_line =
                |key: &String| is_plain_key(key) && line_at(source, position).contains(key.as_str());
            problem.key = key.clone().filter(is_on_line).unwrap_or_default();
            return problem;
        }
        Error::ExternalMessage { msg, .. } => (
            format!("invalid YAML: {}", msg.replace('\n', " ")),
            "check the indentation, quotes and brackets on this line and the previous one",
        ),
        Error::Budget { breach: BudgetBreach::Anchors { .. } | BudgetBreach::Aliases { .. }, .. }
        | Error::UnknownAnchor { .. } => (
            "anchors (&) and aliases (*) are not supported".to_owned(),
            "write the value out, or put it in quotes",
        ),
        Error::Budget { breach: BudgetBreach::Nodes { .. } | BudgetBreach::Events { .. }, .. } => (
            format!("the file exceeds the limit of {max_nodes} keys, values, lists and mappings"),
            "remove some of them",
        ),
        Error::Budget { breach: BudgetBreach::Depth { .. }, .. } => (
            format!("the nesting exceeds the limit of {MAX_NESTING_DEPTH} levels"),
            "check the indentation and the brackets",
        ),
        Error::MultipleDocuments { .. } => {
            ("multiple YAML documents".to_owned(), "keep only one YAML document")
        }
        _ => ("unsupported YAML syntax".to_owned(), "use `key: value` lines with plain keys"),
    };
    ConfigProblem::without_key(position, message, remedy)
}

fn line_at(source: &str, position: YamlLineAndColumn) -> &str {
    let index = usize::try_from(position.line).map_or(0, |line| line.saturating_sub(1));
    source.lines().nth(index).unwrap_or_default()
}

/// Returns whether a YAML key is a plain word and therefore safe to print. Anything else may be a misplaced secret
/// value.
pub(super) fn is_plain_key(key: &str) -> bool {
    (1..=64).contains(&key.len())
        && key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'))
}

/// The YAML parser's output. Scalars parsed as numbers or booleans have no value here, and are read from the source
/// text instead.
enum ParsedYaml {
    Null,
    Text(String),
    NumberOrBool,
    List(Vec<Spanned<ParsedYaml>>),
    Map(Vec<(Spanned<String>, Spanned<ParsedYaml>)>),
}

impl<'de> Deserialize<'de> for ParsedYaml {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(YamlVisitor)
    }
}

struct YamlVisitor;

impl<'de> Visitor<'de> for YamlVisitor {
    type Value = ParsedYaml;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }
    fn visit_unit<E>(self) -> Result<ParsedYaml, E> {
        Ok(ParsedYaml::Null)
    }
    fn visit_str<E>(self, text: &str) -> Result<ParsedYaml, E> {
        Ok(ParsedYaml::Text(text.to_owned()))
    }
    fn visit_bool<E>(self, _: bool) -> Result<ParsedYaml, E> {
        Ok(ParsedYaml::NumberOrBool)
    }
    fn visit_i64<E>(self, _: i64) -> Result<ParsedYaml, E> {
        Ok(ParsedYaml::NumberOrBool)
    }
    fn visit_u64<E>(self, _: u64) -> Result<ParsedYaml, E> {
        Ok(ParsedYaml::NumberOrBool)
    }
    fn visit_i128<E>(self, _: i128) -> Result<ParsedYaml, E> {
        Ok(ParsedYaml::NumberOrBool)
    }
    fn visit_u128<E>(self, _: u128) -> Result<ParsedYaml, E> {
        Ok(ParsedYaml::NumberOrBool)
    }
    fn visit_f64<E>(self, _: f64) -> Result<ParsedYaml, E> {
        Ok(ParsedYaml::NumberOrBool)
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<ParsedYaml, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element()? {
            items.push(item);
        }
        Ok(ParsedYaml::List(items))
    }
    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<ParsedYaml, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = access.next_entry()? {
            entries.push(entry);
        }
        Ok(ParsedYaml::Map(entries))
    }
}
