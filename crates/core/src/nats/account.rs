//! The names of a forest's accounts, and of the streams in them. The module is pure.
//!
//! A stream of the default account goes by its own name, and any other by the *qualified name* `ACCOUNT/STREAM`. The
//! server allows no slash in the name of a stream, so the two cannot be confused.

/// The account of local clients, and of the users and streams at the top level of a spec.
pub const DEFAULT_ACCOUNT: &str = "default";
/// The server's own default account. It loses JetStream as soon as another account exists, so a forest that keeps its
/// streams there has no other.
pub const GLOBAL_ACCOUNT: &str = "$G";
/// The account through which servers talk to each other.
pub const SYSTEM_ACCOUNT: &str = "$SYS";

/// Returns the qualified name of `stream` in `account`.
#[must_use]
pub fn qualify(account: &str, stream: &str) -> String {
    match account {
        "" | DEFAULT_ACCOUNT | GLOBAL_ACCOUNT => stream.to_owned(),
        account => format!("{account}/{stream}"),
    }
}

/// Splits a qualified name into the account and the name that the stream has there.
#[must_use]
pub fn split_qualified(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or((DEFAULT_ACCOUNT, name))
}

/// Returns the account of the stream with the qualified `name`.
#[must_use]
pub fn account_of(name: &str) -> &str {
    split_qualified(name).0
}

/// Returns the name that the stream with the qualified `name` has in its account.
#[must_use]
pub fn unqualified(name: &str) -> &str {
    split_qualified(name).1
}

/// Returns the qualified name of `stream` in the account of the stream with the qualified name `other`.
#[must_use]
pub fn qualify_beside(other: &str, stream: &str) -> String {
    qualify(account_of(other), stream)
}
