//! A stored message, independent of the format of its snapshot.

/// A message in a snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct SnapshotMessage<'a> {
    pub seq: u64,
    /// The time at which the message was stored, in nanoseconds since the Unix epoch.
    pub time_nanos: i64,
    pub subject: &'a [u8],
    /// The header block as it is sent on the wire. It is empty if the message has no headers.
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}
