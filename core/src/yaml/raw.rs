//! Parses YAML into an unvalidated tree of strings with their positions.
//!
//! Scalars keep their spelling, so `forest_id: 007` is the id `007` and not the number seven. Multi-line scalars are
//! discarded, so that anything an error quotes comes from one line. Anchors and aliases are rejected for the same
//! reason: they would copy text from one line to another.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::options::{MergeKeyPolicy, NonFiniteFloatPolicy, Options};
use serde_saphyr::{Error, Location, Spanned};

use super::error::{Place, Problem};

/// Maximum length of a scalar in bytes, equal to the limit for a path.
const MAX_TEXT: usize = 4096;

/// Maximum number of values, lists and mappings in a file. Real files have a few dozen, and each takes a hundred times
/// as much memory as its text.
const MOST_NODES: usize = 10_000;
/// Maximum nesting depth. Real files have four levels. The parser is recursive and could otherwise overflow the stack.
const DEEPEST: usize = 16;

/// A value and its position.
#[derive(Debug)]
pub struct Node {
    /// The position at which the value starts.
    pub at: Place,
    /// The value's type and content.
    pub kind: Kind,
}

/// The type and content of a value.
#[derive(Debug)]
pub enum Kind {
    /// An empty value, `~` or `null`.
    Empty,
    /// A scalar as written, with quoting resolved.
    Text(String),
    /// A scalar that spans several lines, contains control characters or is too long. Its text is discarded.
    Unplain,
    /// A list.
    List(Vec<Node>),
    /// A mapping with unique keys, in file order.
    Map(Vec<(Key, Node)>),
}

/// A mapping key and its position.
#[derive(Debug)]
pub struct Key {
    /// The position at which the key starts.
    pub at: Place,
    /// The key's text.
    pub name: String,
}

/// Parses one YAML document.
///
/// # Errors
/// Returns [`Problem`] if the text is not YAML or uses an unsupported feature.
pub fn read(text: &str) -> Result<Node, Problem> {
    serde_saphyr::from_str_with_options::<Spanned<Yaml>>(text, options())
        .map(|yaml| Node::new(yaml, text))
        .map_err(|err| problem(&err, text))
}

fn options() -> Options {
    serde_saphyr::options! {
        with_snippet: false,
        emit_comments: false,
        merge_keys: MergeKeyPolicy::AsOrdinary,
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
        budget: serde_saphyr::budget! {
            max_anchors: 0,
            max_aliases: 0,
            max_depth: DEEPEST,
            max_nodes: MOST_NODES,
            max_events: 2 * MOST_NODES,
        },
    }
}

impl Node {
    fn new(yaml: Spanned<Yaml>, source: &str) -> Self {
        let kind = match yaml.value {
            Yaml::Null => Kind::Empty,
            Yaml::Text(text) => plain(written(&yaml.referenced, source).map(|_| text)),
            Yaml::Typed => plain(written(&yaml.referenced, source).map(str::to_owned)),
            Yaml::List(items) => Kind::List(items.into_iter().map(|item| Self::new(item, source)).collect()),
            Yaml::Map(entries) => Kind::Map(
                entries
                    .into_iter()
                    .map(|(key, value)| (Key::new(key, source), Self::new(value, source)))
                    .collect(),
            ),
        };
        Self { at: place(yaml.referenced), kind }
    }
}

impl Key {
    fn new(key: Spanned<String>, source: &str) -> Self {
        Self {
            at: place(key.referenced),
            name: written(&key.referenced, source).map_or_else(String::new, |_| key.value),
        }
    }
}

/// Returns a scalar's source text, including quotes, if it is on one line.
fn written<'a>(at: &Location, source: &'a str) -> Option<&'a str> {
    let (start, len) = (at.span().byte_offset()?, at.span().byte_len()?);
    let start = usize::try_from(start).ok()?;
    let end = start.checked_add(usize::try_from(len).ok()?)?;
    source.get(start..end).filter(|text| !text.contains(['\n', '\r']))
}

fn plain(text: Option<String>) -> Kind {
    match text {
        Some(text) if text.len() <= MAX_TEXT && !text.chars().any(char::is_control) => Kind::Text(text),
        _ => Kind::Unplain,
    }
}

fn place(location: Location) -> Place {
    Place { line: location.line().max(1), column: location.column().max(1) }
}

/// Converts a parser error. The parser's own message is used only if it is fixed text that cannot quote the file.
fn problem(err: &Error, source: &str) -> Problem {
    let at = err.location().map_or(Place::START, place);
    let (what, remedy) = match err {
        Error::DuplicateMappingKey { key, .. } => {
            let mut problem =
                Problem::of_the_file(at, "duplicate key", "remove one of them");
            let stands_here = |key: &String| is_word(key) && line(source, at).contains(key.as_str());
            problem.key = key.clone().filter(stands_here).unwrap_or_default();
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
        Error::MultipleDocuments { .. } => ("multiple YAML documents".to_owned(), "keep only one"),
        _ => (
            "unsupported YAML syntax".to_owned(),
            "use `key: value` lines with plain keys",
        ),
    };
    Problem::of_the_file(at, what, remedy)
}

fn line(source: &str, at: Place) -> &str {
    let before = usize::try_from(at.line).map_or(0, |line| line.saturating_sub(1));
    source.lines().nth(before).unwrap_or_default()
}

/// Returns whether a key is a plain word and therefore safe to print. Anything else may be a misplaced secret value.
pub(super) fn is_word(key: &str) -> bool {
    (1..=64).contains(&key.len())
        && key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'))
}

/// The parser's output. Scalars parsed as numbers or booleans have no value here, and are read from the source text
/// instead.
enum Yaml {
    Null,
    Text(String),
    Typed,
    List(Vec<Spanned<Yaml>>),
    Map(Vec<(Spanned<String>, Spanned<Yaml>)>),
}

impl<'de> Deserialize<'de> for Yaml {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(YamlVisitor)
    }
}

struct YamlVisitor;

impl<'de> Visitor<'de> for YamlVisitor {
    type Value = Yaml;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }
    fn visit_unit<E>(self) -> Result<Yaml, E> {
        Ok(Yaml::Null)
    }
    fn visit_str<E>(self, text: &str) -> Result<Yaml, E> {
        Ok(Yaml::Text(text.to_owned()))
    }
    fn visit_bool<E>(self, _: bool) -> Result<Yaml, E> {
        Ok(Yaml::Typed)
    }
    fn visit_i64<E>(self, _: i64) -> Result<Yaml, E> {
        Ok(Yaml::Typed)
    }
    fn visit_u64<E>(self, _: u64) -> Result<Yaml, E> {
        Ok(Yaml::Typed)
    }
    fn visit_i128<E>(self, _: i128) -> Result<Yaml, E> {
        Ok(Yaml::Typed)
    }
    fn visit_u128<E>(self, _: u128) -> Result<Yaml, E> {
        Ok(Yaml::Typed)
    }
    fn visit_f64<E>(self, _: f64) -> Result<Yaml, E> {
        Ok(Yaml::Typed)
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Yaml, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element()? {
            items.push(item);
        }
        Ok(Yaml::List(items))
    }
    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Yaml, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = access.next_entry()? {
            entries.push(entry);
        }
        Ok(Yaml::Map(entries))
    }
}
